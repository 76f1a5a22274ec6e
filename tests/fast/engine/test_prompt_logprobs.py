"""Prompt logprobs and nuclei of a real engine, over HTTP, against transformers."""

import contextlib
from unittest import mock

import httpx
import pytest

PROMPT = list(range(3, 120, 11))


@contextlib.contextmanager
def _server(loop, **settings):
    """Yield a function that posts a body and returns the answer."""
    from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    handle = serve(build_app(LeaderClient(loop), FrontendSettings(**settings)), bind_socket("127.0.0.1"))
    try:
        with httpx.Client(base_url=handle.url, timeout=60) as client:
            yield lambda path, method="POST", **body: client.request(method, path, json=body).raise_for_status().json()
    finally:
        handle.stop()


def _check(loop, checkpoint):
    import torch
    from tiny_models import load_reference

    logits = load_reference(checkpoint)(torch.tensor([PROMPT])).logits[0].detach()
    exact = logits.log_softmax(-1)  # Row i predicts position i + 1.

    def table(ids, start=0, logprobs=exact):
        rows = [[[pytest.approx(float(logprobs[i, t]), abs=1e-4), t, None] for t in row] for i, row in enumerate(ids)]
        return [None, *rows[start:]]

    def score(post, start=0, **fields):
        fields.setdefault("sampling_params", {"max_new_tokens": 0, "temperature": 0.6})
        return post("/generate", input_ids=PROMPT, return_logprob=True, logprob_start_len=start, **fields)["meta_info"]

    own, best = [[token] for token in PROMPT[1:]], exact[:-1].topk(4).indices.tolist()
    chosen = [[]] * 5 + [[9], [], [7, 8, 3], [1], [2, 2], [5]]
    with _server(loop) as post:
        for start in (0, 3, len(PROMPT) - 1):
            meta = score(post, start, top_logprobs_num=4, token_ids_logprob=[9, 2])
            assert meta["input_top_logprobs"] == table(best, start)
            assert [[entry] for entry in meta["input_token_logprobs"][1:]] == table(own, start)[1:]
            assert meta["input_token_ids_logprobs"] == table([[9, 2]] * len(own), start)
            meta = score(post, start, token_ids_logprob_positions=chosen)
            assert meta["input_token_ids_logprobs"] == table(chosen[1:], start)

        echo = post("/v1/completions", prompt=PROMPT, max_tokens=0, echo=True, logprobs=2, temperature=0)
        tops = echo["choices"][0]["logprobs"]["top_logprobs"][1:]
        assert [max(top, key=top.get).strip() for top in tops] == [f"t{row[0]}" for row in best]

        meta = score(post, return_sampling_mask=True, sampling_params={"max_new_tokens": 1, "top_k": 3})
        kept, token = logits[-1].topk(3), meta["output_token_logprobs"][0][1]
        assert sorted(meta["output_token_sampling_mask"][0]) == sorted(kept.indices.tolist())
        renormalized = float(logits[-1, token] - kept.values.logsumexp(0))
        assert meta["output_token_sampling_logprobs"] == [pytest.approx(renormalized, abs=1e-4)]
    with _server(loop, scale_prompt_logprobs=True) as post:
        assert score(post, top_logprobs_num=4)["input_top_logprobs"] == table(best, 0, (logits / 0.6).log_softmax(-1))


def _cell(rank, world, check, checkpoint, options):
    from megatron_ranks import build_rank, end, start_loop
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({f"t{i}": i for i in range(128)}, unk_token="t0"))
    rollout = build_rank(checkpoint, tokenizer=PreTrainedTokenizerFast(tokenizer_object=words), **options)
    with mock.patch("megatron_rollout.engine.prompt_logprobs._POSITIONS", 4):
        loop = start_loop(rollout)
        if rank > 0:
            return loop.join(120)
        try:
            check(loop, checkpoint)
        finally:
            end(loop)


@pytest.mark.e2e
@pytest.mark.parametrize("layout", [{"tp": 2, "sequence_parallel": True}, {"pp": 2}], ids=["tp", "pp"])
def test_prompt_logprobs_match_transformers(two_ranks, checkpoints, layout):
    two_ranks.run(_cell, _check, str(checkpoints["qwen3"]), layout)


def _chat_without_limit(loop, checkpoint):
    with _server(loop) as post:
        answer = post("/v1/chat/completions", input_ids=PROMPT)
        [card] = post("/v1/models", method="GET")["data"]
    assert answer["choices"][0]["finish_reason"] == "length"
    assert answer["usage"]["total_tokens"] == card["max_model_len"] == loop.rank.engine.max_request_tokens < 512


@pytest.mark.e2e
def test_a_chat_without_max_tokens_fits_a_small_kv_cache(one_rank, checkpoints):
    options = dict(max_sequence_length=512, buffer_size_gb=5e-5, max_requests=2)
    one_rank.run(_cell, _chat_without_limit, str(checkpoints["qwen3"]), options)
