"""Seeds, stop strings, broken weights, structured output and sampling masks, on a real engine with drafts."""

import json
import re
import shutil
from array import array
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal

import openai
import pydantic
import pytest
import torch
from chat_model import END_THINK, EOS, THINK, Reference, chat_tokenizer, make_chat_model
from dist_utils import wait_for
from rank_server import rank_server
from safetensors.torch import load_file, save_file

pytestmark = pytest.mark.e2e

TOKENIZER = chat_tokenizer()
PROMPT = TOKENIZER.encode("the cat sat")
MESSAGES = [{"role": "user", "content": "hi"}]


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return make_chat_model(tmp_path_factory.mktemp("chat"))


@pytest.fixture(scope="module")
def reference(checkpoint):
    return Reference(checkpoint)


@pytest.fixture(scope="module")
def http(one_rank, checkpoint):
    options = dict(speculative_algorithm="ngram", speculative_adaptive=False, async_scheduling=True, max_requests=4)
    with rank_server(one_rank, checkpoint, {"separate_reasoning": True}, max_sequence_length=400, **options) as client:
        yield client


@pytest.fixture(scope="module")
def chat(http):
    with openai.OpenAI(base_url=f"{http.base_url}/v1", api_key="none", max_retries=0) as client:
        yield client.chat.completions


def post(http, ids=PROMPT, fields=(), **params):
    body = {"input_ids": ids, "sampling_params": params, "return_logprob": True, **dict(fields)}
    return http.post("/generate", json=body)


def generate(http, ids=PROMPT, fields=(), **params):
    reply = post(http, ids, fields, **params)
    assert reply.status_code == 200, reply.text
    return reply.json()


def logprobs_of(reply):
    return [entry[0] for entry in reply["meta_info"]["output_token_logprobs"]]


def changed(checkpoint, directory, name, change):
    shutil.copytree(checkpoint, directory)
    weights = load_file(Path(checkpoint, "model.safetensors"))
    change(weights[name])
    save_file(weights, directory / "model.safetensors", metadata={"format": "pt"})
    return str(directory)


def load(http, path):
    http.post("/update_weights_from_disk", json={"model_path": path}).raise_for_status()


# -- random numbers ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("fields", "params"), [({}, {"sampling_seed": 5}), ({"rid": "task-7"}, {})])
def test_the_turns_of_an_episode_draw_independent_numbers(http, fields, params):
    ids = list(PROMPT)
    for _ in range(24):
        ids += generate(http, ids, fields, max_new_tokens=1, temperature=50, **params)["output_ids"]
    assert len(set(ids[len(PROMPT) :])) > 14


def test_a_partial_rollout_continues_as_if_it_had_not_been_cut(http):
    whole = generate(http, max_new_tokens=20, sampling_seed=5, ignore_eos=True)["output_ids"]
    rest = generate(http, PROMPT + whole[:8], max_new_tokens=12, sampling_seed=5, ignore_eos=True)["output_ids"]
    assert rest == whole[8:]


def test_a_rid_does_not_influence_sampling(http):
    replies = [generate(http, fields={"rid": "task-7"}, max_new_tokens=12, ignore_eos=True) for _ in range(4)]
    assert len({tuple(reply["output_ids"]) for reply in replies}) == 4


# -- the end of a response --------------------------------------------------------------------------------------------


def test_a_stop_string_waits_for_min_new_tokens(http):
    bias = {str(token): 30 for token in TOKENIZER.encode("ab")}
    params = dict(min_new_tokens=30, max_new_tokens=60, logit_bias=bias, temperature=3, sampling_seed=1)
    text = generate(http, **params)["text"]
    reply = generate(http, stop=text[:2], **params)
    assert (
        reply["text"] == text[: text.index(text[:2], 28)] and len(reply["output_ids"]) == len(reply["text"]) + 2 >= 30
    )


def test_drafts_after_the_end_do_not_count_as_accepted(http):
    params = dict(regex="abcdefghijklmnop", temperature=0)
    ids = generate(http, **params)["output_ids"]  # From now on, the drafts are right.
    for end in range(4, 9):
        meta = generate(http, stop_token_ids=[ids[end]], **params)["meta_info"]
        assert meta["spec_accepted_drafts"] > 0
        assert 1 + meta["spec_verify_ct"] + meta["spec_accepted_drafts"] == meta["completion_tokens"] == end + 1


# -- weights ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "value"),
    [("model.layers.0.self_attn.v_proj.weight", torch.nan), ("lm_head.weight", torch.inf)],
)
def test_weights_that_are_not_finite_fail_every_sample_and_leave_no_trace(
    http, checkpoint, reference, tmp_path, name, value
):
    load(http, changed(checkpoint, tmp_path / "broken", name, lambda weight: weight[3].fill_(value)))
    try:
        prompts = [list(range(length)) for length in (70, 5, 33, 47)]
        replies = [
            post(http, prompts, **params) for params in ({}, {"temperature": 0}, {"top_p": 0.9}, {"regex": "a+"})
        ]
        replies.append(post(http, fields={"logprob_start_len": 0}, max_new_tokens=0))
        replies.append(post(http, fields={"logprob_start_len": 0}))
        for reply in replies:
            assert reply.status_code == 500 and "are not finite; the weights hold NaN" in reply.text, reply.text
    finally:
        load(http, checkpoint)
    for prompt, reply in zip(prompts, generate(http, prompts, max_new_tokens=6), strict=True):
        reference.check(prompt, reply["output_ids"], logprobs_of(reply))


def test_a_failing_sample_does_not_disturb_the_others(http, checkpoint, reference, tmp_path):
    load(http, changed(checkpoint, tmp_path / "broken", "model.embed_tokens.weight", lambda w: w[7].fill_(torch.nan)))
    try:
        params = dict(max_new_tokens=100, ignore_eos=True, logit_bias={"7": -100}, sampling_seed=0)
        http.post("/pause_generation", json={"mode": "in_place"}).raise_for_status()
        with ThreadPoolExecutor(2) as threads:
            good, bad = threads.submit(generate, http, **params), threads.submit(post, http, [5, 7, 5])
            wait_for(lambda: http.get("/get_load").json()[0]["num_reqs"] == 2)
            http.post("/continue_generation", json={}).raise_for_status()
        assert bad.result().status_code == 500
        reference.check(PROMPT, good.result()["output_ids"], logprobs_of(good.result()))
    finally:
        load(http, checkpoint)


def _scored_late(rank, world, checkpoint, other):
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint, max_requests=1)
    for name in ("running", "waiting"):
        params = SamplingParams(max_new_tokens=5, prompt_logprobs=True, ignore_eos=True)
        rollout.engine.add(GenerationRequest(name, tuple(PROMPT), params))
    rollout.engine.step()
    rollout.do_update_weights_from_disk(other, weight_version=1)
    return drain(rollout.engine)


def test_a_prompt_is_scored_by_the_weights_of_its_first_token(one_rank, checkpoint, tmp_path):
    paths = [checkpoint, changed(checkpoint, tmp_path / "other", "lm_head.weight", lambda weight: weight.mul_(2))]
    [outputs] = one_rank.run(_scored_late, *paths)
    for version, name in enumerate(("running", "waiting")):
        assert outputs[name].weight_versions[0] == (0, version)
        Reference(paths[version]).check(PROMPT[:1], PROMPT[1:], outputs[name].prompt_logprobs[1:])


# -- structured output ------------------------------------------------------------------------------------------------


class Weather(pydantic.BaseModel, extra="forbid"):  # A random model may never finish an additional property.
    city: Literal["Łódź", "Oslo"]
    days: int = pydantic.Field(ge=1, le=9)


#: Without it, a random model would mostly write whitespace.
TERSE = {str(token): -20 for token in TOKENIZER.encode(" \t\r\n")}


def test_a_grammar_constrains_the_tokens_but_not_their_logprobs(http, reference):
    for reply in generate(http, regex=r"[0-9]{3}-é", n=3, temperature=0.7):
        assert re.fullmatch(r"[0-9]{3}-é", reply["text"]) and reply["meta_info"]["finish_reason"]["matched"] == EOS
        reference.check(PROMPT, reply["output_ids"], logprobs_of(reply), 0.7)
    schema = Weather.model_json_schema()
    Weather.model_validate_json(generate(http, json_schema=json.dumps(schema), logit_bias=TERSE)["text"])
    assert generate(http, ebnf='root ::= "yes" | "no"')["text"] in ("yes", "no")
    for fields in ({"guided_choice": ["a b"]}, {"structured_outputs": {"regex": "a b"}}, {"guided_regex": "a b"}):
        assert http.post("/v1/completions", json={"prompt": "x"} | fields).json()["choices"][0]["text"] == "a b"


def test_the_openai_client_parses_an_answer_after_reasoning(chat):
    extra = {"enable_thinking": True, "thinking_token_budget": 7}
    options = dict(model="m", messages=MESSAGES, response_format=Weather, seed=0, extra_body=extra)
    choice = chat.parse(logit_bias=TERSE | {str(END_THINK): -100, str(EOS): 20}, **options).choices[0]
    assert isinstance(choice.message.parsed, Weather) and choice.message.reasoning_content
    assert choice.generation_token_ids.index(END_THINK) == 7
    with chat.stream(logit_bias=TERSE | {str(END_THINK): -100, str(EOS): 20}, **options) as events:
        assert events.get_final_completion().choices[0].message.parsed == choice.message.parsed


def test_a_model_may_think_before_a_grammar_unless_its_thought_is_closed(chat):
    bias = {str(THINK): 100, str(END_THINK): 50, str(EOS): 20}
    options = dict(model="m", messages=MESSAGES, response_format={"type": "json_object"}, max_tokens=3, logit_bias=bias)
    assert chat.create(**options).choices[0].generation_token_ids[0] == THINK
    assert chat.create(**options, reasoning_effort="none").choices[0].message.content.startswith("{")


@pytest.mark.parametrize("choice", ["required", {"type": "function", "function": {"name": "Weather"}}])
def test_tool_choice_forces_a_valid_call(chat, choice):
    tools = [openai.pydantic_function_tool(Weather)] + [{"function": {"name": "now"}}] * (choice != "required")
    options = dict(tools=tools, tool_choice=choice, parallel_tool_calls=False, logit_bias=TERSE | {str(THINK): -100})
    for one in chat.create(model="m", messages=MESSAGES, n=3, **options).choices:
        [call] = one.message.tool_calls
        assert (one.finish_reason, call.function.name) == ("tool_calls", "Weather")
        Weather.model_validate_json(call.function.arguments)


def test_a_bad_grammar_or_bias_names_its_field(http, chat):
    schema = {"name": "x", "schema": {"uniqueItems": True}}
    with pytest.raises(openai.BadRequestError, match="response_format: .*uniqueItems"):
        chat.create(model="m", messages=MESSAGES, response_format={"type": "json_schema", "json_schema": schema})
    assert "logit_bias token id 999 is outside the vocabulary" in post(http, logit_bias={"999": 1}).text


def test_a_grammar_that_cannot_continue_fails_only_its_call(http):
    reply = post(http, ebnf='start: /[ab]/ /[cd]/ dead\ndead: dead "x"')
    assert reply.status_code == 500 and "the grammar allows no next token" in reply.text, reply.text
    assert generate(http, regex="ok")["text"] == "ok"


# -- the distribution that was sampled --------------------------------------------------------------------------------


def unpacked(meta, name, typecode=None):
    if typecode is None:
        typecode, name = {"int32": "i", "float32": "f"}[meta[f"{name}_b64_dtype"]], f"{name}_b64"
    return array(typecode, b64decode(meta[name])).tolist()


@pytest.mark.parametrize("route", ["/generate", "/v1/chat/completions"])
@pytest.mark.parametrize(("top_k", "min_p"), [(12, 0.0), (60, 0.0), (60, 1e-9)])
def test_top_p_is_a_share_of_the_whole_distribution_unless_min_p_is_set(http, reference, route, top_k, min_p):
    """That is what SGLang's kernels do. A trainer masks its logits with the nuclei, so they must be the sampled ones."""
    params = {"top_k": top_k, "top_p": 0.2, "min_p": min_p, "max_new_tokens": 6, "ignore_eos": True, "sampling_seed": 1}
    asked = {
        "return_sampling_mask": True,
        "return_logprob": route == "/generate",
        "return_meta_info": route != "/generate",
    }
    body = {"input_ids": PROMPT, "sampling_params": params} | {name: True for name, value in asked.items() if value}
    reply = http.post(route, json=body).raise_for_status().json()
    meta = reply.get("choices", [reply])[0]["meta_info"]
    output = [entry[1] for entry in meta["output_token_logprobs"]]
    for i, logits in enumerate(reference.logits(PROMPT, output)):
        likeliest, ids = logits.softmax(-1).topk(top_k)
        whole, within = (int((x.cumsum(0) - x < 0.2).sum()) for x in (likeliest, likeliest / likeliest.sum()))
        kept = ids[: within if min_p else whole].tolist()
        assert within < whole and sorted(meta["output_token_sampling_mask"][i]) == sorted(kept)
        expected = logits[output[i]] - logits[kept].logsumexp(0)
        assert meta["output_token_sampling_logprobs"][i] == pytest.approx(float(expected), abs=1e-4)


def test_nucleus_logprobs_include_penalties_and_biases(http, reference):
    custom = {"return_top_p_token_ids": True, "return_top_p_log_probs": True}
    bias = {"40": 4.0, "41": 4.0}
    reply = generate(http, top_p=0.9, presence_penalty=1.5, logit_bias=bias, max_new_tokens=12, custom_params=custom)
    meta, output = reply["meta_info"], reply["output_ids"]
    ids, offsets = unpacked(meta, "top_p_token_ids", "i"), unpacked(meta, "top_p_token_offsets", "i")
    for i, logits in enumerate(reference.logits(PROMPT, output)):
        logits[list(set(output[:i]))] -= 1.5
        logits[[40, 41]] += 4
        row = slice(offsets[i], offsets[i + 1])
        expected = logits[ids[row]].log_softmax(-1).tolist()
        assert unpacked(meta, "top_p_log_probs", "f")[row] == pytest.approx(expected, abs=1e-4)
        assert logprobs_of(reply)[i] == pytest.approx(expected[ids[row].index(output[i])], abs=1e-4)


@pytest.mark.parametrize("mode", ["selected", "support"])
def test_sampling_masks_are_the_same_in_every_form(http, reference, mode):
    asked = {"return_sampling_mask": True, "sampling_logprobs_mode": mode}
    body = {"input_ids": PROMPT, "max_tokens": 5, "top_k": 3, "seed": 1, "ignore_eos": True, "temperature": 0.7}
    choice = http.post("/v1/chat/completions", json=body | asked).json()["choices"][0]
    masks, logprobs = (choice["meta_info"][f"output_token_sampling_{name}"] for name in ("mask", "logprobs"))
    output = choice["generation_token_ids"]
    for token, mask, found, logits in zip(output, masks, logprobs, reference.logits(PROMPT, output), strict=True):
        expected = (logits[mask] / 0.7).log_softmax(-1).tolist()
        assert mask == sorted(logits.topk(3).indices.tolist())
        assert found == pytest.approx(expected if mode == "support" else expected[mask.index(token)], abs=1e-4)
    asked |= {"return_flat_raw_sampling_mask": True}
    flat = http.post("/v1/chat/completions", json=body | asked).json()["choices"][0]["meta_info"]
    params = dict(max_new_tokens=5, top_k=3, sampling_seed=1, ignore_eos=True, temperature=0.7)
    lists = generate(http, fields=asked, **params)["meta_info"]
    for name, expected in {
        "mask_flat": sum(masks, []),
        "mask_lengths": [3] * 5,
        "mask_row_lengths": [3] * 5,
        "logprobs_flat": sum(logprobs, []) if mode == "support" else logprobs,
    }.items():
        name = f"output_token_sampling_{name}"
        assert unpacked(flat, name) == pytest.approx(expected, abs=1e-4) == lists[name]


def test_flat_top_logprobs_of_a_chat_may_exceed_openais_limit(http, reference):
    body = {"input_ids": PROMPT, "max_tokens": 4, "ignore_eos": True, "logprobs": True, "top_logprobs": 32}
    choice = http.post("/v1/chat/completions", json=body | {"return_flat_raw_output_top_logprobs": True}).json()[
        "choices"
    ][0]
    meta, top = choice["meta_info"], reference.logits(PROMPT, choice["generation_token_ids"]).log_softmax(-1).topk(32)
    assert (meta["output_top_logprobs_shape"], meta["output_top_logprobs_null_prefix"]) == ([4, 32], 0)
    assert unpacked(meta, "output_top_logprobs_idx_flat")[::32] == top.indices[:, 0].tolist()
    assert unpacked(meta, "output_top_logprobs_val_flat") == pytest.approx(top.values.flatten().tolist(), abs=1e-4)


def test_a_server_for_score_centering_answers_in_slimes_format(one_rank, checkpoint, reference):
    settings = {"score_centering": True, "return_top_p_token_ids": True}
    with rank_server(one_rank, checkpoint, settings) as http:
        reply = generate(http, fields={"top_logprobs_num": 3}, max_new_tokens=4, ignore_eos=True)
        nuclei = generate(http, top_p=0.5, max_new_tokens=1)["meta_info"]
    meta, top = reply["meta_info"], reference.logits(PROMPT, reply["output_ids"]).log_softmax(-1).topk(3)
    assert meta["output_topk_shape"] == [4, 3] and "output_top_logprobs" not in meta
    assert unpacked(meta, "output_topk_token_ids", "i") == top.indices.flatten().tolist()
    assert unpacked(meta, "output_topk_log_probs", "f") == pytest.approx(top.values.flatten().tolist(), abs=1e-4)
    assert torch.tensor(unpacked(nuclei, "top_p_log_probs", "f")).exp().sum() == pytest.approx(1)
