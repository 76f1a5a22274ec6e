"""Requests for prompt logprobs that have broken other servers, through the public routes and against transformers.

`engine/test_scoring_memory.py` has the one that runs out of memory.
"""

import base64
import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from dist_utils import wait_for
from drafts import ModelWithHead
from rank_server import cache_of, leader_client, rank_server, step_loop
from tiny_models import load_reference, logprobs, make_model
from tiny_vlms import END, PAD, START, Reference, make_vlm, picture

pytestmark = pytest.mark.e2e
IDS = random.Random(0).choices(range(1, 120), k=512)


def generate(http, ids, new=0, start=0, **fields):
    sampling = dict(max_new_tokens=new, ignore_eos=True)
    body = dict(input_ids=ids, return_logprob=True, logprob_start_len=start, sampling_params=sampling, **fields)
    return http.post("/generate", json=body).raise_for_status().json()


def values(reply, side="input"):
    return [entry[0] for entry in reply["meta_info"][f"{side}_token_logprobs"] if entry[0] is not None]


def check(model, ids, found, start=1, tolerance=2e-4):
    assert found == pytest.approx(logprobs(model, ids[:start], ids[start:]), abs=tolerance)


@pytest.mark.parametrize(("ranks", "options"), [("one_rank", {}), ("two_ranks", dict(attention_dp=2))])
def test_routed_experts_cover_the_prompt_with_and_without_a_response(request, tmp_path, ranks, options):
    model = load_reference(path := make_model("qwen3_moe", tmp_path, max_position_embeddings=4096))
    top_k = model.config.num_experts_per_tok
    sizes = dict(max_sequence_length=4096, max_tokens=4096, async_scheduling=True)
    with rank_server(request.getfixturevalue(ranks), path, return_routed_experts=True, **sizes, **options) as http:
        for ids, new, start in (
            (IDS[:40], 0, 0),
            (IDS[:40], 0, -1),
            (IDS[:1], 0, 0),
            (IDS[:40], 1, -1),
            (IDS * 7, 2, -1),
        ):
            reply = generate(http, ids, new, start, return_routed_experts=True)
            record = np.frombuffer(base64.b64decode(reply["meta_info"]["routed_experts"]), np.int32)
            with torch.no_grad():
                routers = model(torch.tensor([ids + reply["output_ids"]]), output_router_logits=True).router_logits
            expected = torch.stack(routers, 1)[:-1].topk(top_k).indices.numpy()
            differing = np.sort(record.reshape(expected.shape)) != np.sort(expected)
            assert len(reply["output_ids"]) == new and differing.sum() <= differing.size // 1000  # Some are near ties.
        assert "routed_experts" not in generate(http, IDS[:9], 1, return_routed_experts=False)["meta_info"]
        assert "routed_experts" not in generate(http, IDS[:9])["meta_info"], "scores have them only on request"


def _retract_after(rank, world, steps):
    loop = step_loop()
    last = loop.steps + steps

    def retract(*_):
        if loop.steps == last:
            loop.call("pause", mode="retract")

    loop.rank.model.embedding.register_forward_hook(retract)


class TestDense:
    @pytest.fixture(scope="class")
    def model(self, checkpoints):
        return load_reference(checkpoints["qwen3"])

    @pytest.fixture(scope="class")
    def http(self, one_rank, checkpoints):
        options = dict(max_sequence_length=512, max_tokens=64, async_scheduling=True)
        with rank_server(one_rank, checkpoints["qwen3"], **options) as http:
            yield http

    def test_kinds_of_requests_share_a_step(self, http, model):
        kinds = dict(token_ids_logprob=[3, 4]), dict(new=9, start=-1), dict(new=2, top_logprobs_num=5)
        http.post("/pause_generation", json=dict(mode="in_place"))
        with ThreadPoolExecutor(9) as pool:
            calls = [pool.submit(generate, http, IDS[n : n + 12], **kinds[n % 3]) for n in range(9)]
            wait_for(lambda: http.get("/get_load").json()[0]["num_reqs"] == 9)
            http.post("/continue_generation")
        for n, reply in enumerate(call.result() for call in calls):
            found = values(reply) + values(reply, "output")
            check(model, IDS[n : n + 12] + reply["output_ids"], found, start=12 if n % 3 == 1 else 1)

    @pytest.mark.parametrize("top_k", [5, 0, 2])
    def test_the_last_chunk_has_a_single_token(self, http, model, top_k):
        reply = generate(http, IDS[:129], 1, top_logprobs_num=top_k)
        check(model, IDS[:129], values(reply))
        tops = reply["meta_info"].get("input_top_logprobs", [None])
        assert [len(top) for top in tops[1:]] == ([top_k] * 128 if top_k else [])

    @pytest.mark.parametrize("top_k", [0, 1, 10])
    def test_an_echo_without_new_tokens(self, http, model, top_k):
        reply = http.post("/v1/completions", json=dict(prompt=IDS[:100], echo=True, logprobs=top_k, max_tokens=0))
        check(model, IDS[:100], reply.json()["choices"][0]["logprobs"]["token_logprobs"][1:])

    def test_the_top_logprobs_of_the_whole_vocabulary_add_up_to_one(self, http):
        rows = generate(http, IDS[:200], top_logprobs_num=128)["meta_info"]["input_top_logprobs"][1:]
        totals = torch.tensor([[entry[0] for entry in row] for row in rows]).logsumexp(1)
        assert totals.tolist() == pytest.approx([0] * 199, abs=1e-5)

    def test_scores_outlive_a_retraction_of_the_response(self, one_rank, http, model):
        one_rank.run(_retract_after, 10)
        with ThreadPoolExecutor(1) as pool:
            call = pool.submit(generate, http, IDS[:150], 30)
            wait_for(lambda: http.get("/health").json()["status"] == "paused")
            again = http.post("/pause_generation", json=dict(mode="retract"))
            http.post("/continue_generation")
        reply = call.result()
        assert (again.status_code, reply["meta_info"]["num_retractions"], len(reply["output_ids"])) == (200, 1, 30)
        check(model, IDS[:150] + reply["output_ids"], values(reply) + values(reply, "output"))

    @pytest.mark.parametrize("new", [0, 5])
    def test_a_prompt_fills_the_context(self, http, model, new):
        check(model, IDS, values(generate(http, IDS, new)))


def test_scores_and_the_end_of_the_context_with_mtp_drafts(one_rank, tmp_path):
    head = ModelWithHead("qwen3_5_text", tmp_path)
    options = dict(speculative_algorithm="mtp", speculative_adaptive=False, max_tokens=100, max_sequence_length=512)
    with rank_server(one_rank, head.path, **options) as http:
        prompts = [IDS[n : n + length] for n, length in enumerate((343, 91, 96, 105, 133, 120, 164, 195))]
        reply = http.post("/v1/completions", json=dict(prompt=prompts, echo=True, logprobs=1, max_tokens=1)).json()
        for ids, choice in zip(prompts, reply["choices"], strict=True):
            check(head.reference, ids, choice["logprobs"]["token_logprobs"][1:-1], tolerance=1e-3)
        for length in 500, 509, 511:
            reply = generate(http, IDS[:length], 50, -1)
            assert length + len(reply["output_ids"]) == 512
            check(head.reference, IDS[:length] + reply["output_ids"], values(reply, "output"), length, tolerance=1e-3)


@pytest.mark.parametrize("options", [{}, dict(speculative_algorithm="ngram")])
def test_a_scored_prompt_may_fill_the_cache_but_not_exceed_it(one_rank, checkpoints, options):
    path = checkpoints["qwen3"]
    with rank_server(one_rank, path, max_sequence_length=512, **cache_of(8, path), **options) as http:
        most = http.get("/v1/models").json()["data"][0]["max_model_len"]
        check(load_reference(path), IDS[:most], values(generate(http, IDS[:most])))
        body = dict(prompt=IDS[: most + 1], echo=True, logprobs=0, max_tokens=0)
        assert http.post("/v1/completions", json=body).json()["error"]["code"] == "context_length_exceeded"


def test_scored_positions_count_the_expanded_placeholders_of_an_image(one_rank, tmp_path):
    reference, image = Reference(path := make_vlm("qwen3_vl", tmp_path)), picture(32, 24)
    whole, short = [5, START, *[PAD] * 12, END, *IDS[:20]], [5, START, PAD, END, *IDS[:20]]
    with rank_server(one_rank, path, max_tokens=16) as http:
        for start in 0, 14:
            reply = generate(http, short, start=start, image_data=image)
            assert [entry[1] for entry in reply["meta_info"]["input_token_logprobs"]] == whole[start:]
            assert reference.difference(whole, [image], values(reply)) < 1e-3


def _captured(rank, world):
    return leader_client().capture()


def test_few_and_many_top_logprobs_share_a_step(one_rank, tmp_path):
    model, counts = load_reference(path := make_model("qwen3", tmp_path, vocab=512)), [3, 512, 0, 300, 256]
    sampling = dict(max_new_tokens=4, ignore_eos=True)
    prompts = [IDS[n : n + 5] for n in range(len(counts))]
    body = dict(input_ids=prompts, return_logprob=True, top_logprobs_num=counts, sampling_params=sampling)
    with rank_server(one_rank, path) as http:
        one_rank.run(_captured)
        replies = http.post("/generate", json=body).json()
        captured = {output.request_id: output.top_logprobs for output in one_rank.run(_captured)[0]}
    for ids, count, reply in zip(prompts, counts, replies, strict=True):
        with torch.no_grad():
            exact = model(torch.tensor([ids + reply["output_ids"]])).logits[0, 4:-1].log_softmax(-1)
        tops = reply["meta_info"].get("output_top_logprobs", [[]] * 4)
        assert captured[reply["meta_info"]["id"]] == tuple(tuple((i, x) for x, i, _ in top) for top in tops if top)
        for row, top in zip(exact, tops, strict=True):
            found = [entry[0] for entry in top]
            assert found == pytest.approx(row.topk(count).values.tolist(), abs=1e-4)
            assert found == pytest.approx([float(row[entry[1]]) for entry in top], abs=1e-4)
