"""A request field that asks for output is answered, or gets a 400 that names it."""

import asyncio
import json
from array import array
from base64 import b64decode

import httpx
import pytest
from frontend_support import FakeEngine, served

from megatron_rollout.http.inbox import Inbox
from megatron_rollout.serve.args import make_settings, parser

SCORE = {
    "input_ids": [5, 6, 7],
    "return_logprob": True,
    "logprob_start_len": 0,
    "sampling_params": {"max_new_tokens": 0},
}
CHAT = {"messages": [{"role": "user", "content": "hi"}]}
BODIES = {
    "/generate": SCORE | {"sampling_params": {"max_new_tokens": 0, "top_k": 4}, "top_logprobs_num": 1},
    "/v1/completions": {"prompt": [5, 6, 7], "max_tokens": 1},
    "/v1/chat/completions": CHAT | {"max_tokens": 1},
}
#: For each output field of SGLang 0.5.17, slime and Miles: a request value, and the expected response key.
FIELDS = {
    "return_logprob": (True, "output_token_logprobs"),
    "top_logprobs_num": (2, "input_top_logprobs"),
    "token_ids_logprob": ([4], "input_token_ids_logprobs"),
    "token_ids_logprob_positions": ([[], [4], []], "input_token_ids_logprobs"),
    "return_sampling_mask": (True, "output_token_sampling_mask"),
    "sampling_logprobs_mode": ("selected", "output_token_sampling_logprobs"),
    "return_flat_raw_top_logprobs": (True, "input_top_logprobs_val_flat"),
    "return_flat_raw_top_logprobs_b64": (True, "input_top_logprobs_val_flat_b64"),
    "return_flat_raw_output_top_logprobs": (True, "output_top_logprobs_shape"),
    "return_flat_raw_sampling_mask": (True, "output_token_sampling_mask_flat"),
    "multi_item_delimiter_indices": ([1], "scores"),
    "prompt_logprobs": (1, "prompt_logprobs"),
} | {
    f"return_{name}": (True, name)
    for name in (
        "hidden_states", "routed_experts", "indexer_topk", "bytes", "entropy", "prompt_token_ids", "token_ids",
        "cached_tokens_details", "meta_info", "something_new",
    )
}  # fmt: skip


def settings_of(*options):
    settings = make_settings(parser().parse_args(["--model-path", "m", *options]))
    return {name: value for name, value in vars(settings).items() if name != "token"}


@pytest.fixture(scope="module")
def client():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url) as client:
        yield client


def meta(client, **fields):
    return client.post("/generate", json=SCORE | fields).raise_for_status().json()["meta_info"]


@pytest.mark.parametrize("path", BODIES)
def test_output_fields_are_answered_or_rejected_by_name(client, path):
    for field, (value, key) in FIELDS.items():
        reply = client.post(path, json=BODIES[path] | {field: value})
        if reply.status_code == 200:
            assert f'"{key}":' in reply.text or f'"{key}_b64":' in reply.text, field
        else:
            assert reply.status_code == 400 and field in reply.json()["message"].partition(", got")[0], reply.text


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"token_ids_logprob": [9999]}, "token_ids_logprob: token 9999 is outside"),
        ({"token_ids_logprob": [4], "logprob_start_len": -1}, "token_ids_logprob: needs"),
        ({"token_ids_logprob": [4], "sampling_params": {}}, "set max_new_tokens to 0"),
        ({"token_ids_logprob_positions": [[4]]}, "has 1 lists for a prompt of 3"),
        ({"token_ids_logprob": [4] * 999}, "token_ids_logprob: 999 token ids are more than the vocabulary"),
        ({"sampling_logprobs_mode": "all"}, "sampling_logprobs_mode"),
        ({"sampling_params": {"custom_params": {"return_top_p_ranks": True}}}, "return_top_p_ranks: is not"),
        ({"sampling_params": {"custom_params": {"budget": 3}}}, "custom_params.budget"),
    ],
)
def test_invalid_logprob_requests_are_rejected(client, fields, message):
    reply = client.post("/generate", json=SCORE | fields)
    assert reply.status_code == 400 and message in reply.json()["message"]


@pytest.mark.parametrize(("chosen", "expected"), [([8, 9], [[8, 9], [8, 9]]), ([[8], [9]], [[8], [9]])])
def test_token_ids_logprob_in_a_batch_is_shared_or_per_prompt(client, chosen, expected):
    replies = client.post("/generate", json=SCORE | {"input_ids": [[5, 6]] * 2, "token_ids_logprob": chosen}).json()
    assert [[entry[1] for entry in r["meta_info"]["input_token_ids_logprobs"][1]] for r in replies] == expected


def test_flat_top_logprobs(client):
    flat = meta(client, top_logprobs_num=2, return_flat_raw_top_logprobs=True)
    binary = meta(client, top_logprobs_num=2, return_flat_raw_top_logprobs=True, return_flat_raw_top_logprobs_b64=True)
    assert (flat["input_top_logprobs_shape"], flat["input_top_logprobs_null_prefix"]) == ([2, 2], 1)
    assert flat["input_top_logprobs_idx_flat"] == [0, 1, 0, 1]
    assert list(array("f", b64decode(binary["input_top_logprobs_val_flat_b64"]))) == [-1, -2, -2, -3]


@pytest.mark.parametrize("by_option", [False, True])
def test_top_p_nuclei_use_slimes_format_with_and_without_streaming(by_option):
    sampling = {
        "max_new_tokens": 9,
        "top_p": 0.9,
        "custom_params": {} if by_option else {"return_top_p_token_ids": True},
    }
    settings = settings_of(*["--enable-return-top-p-token-ids"] * by_option)
    with served(FakeEngine(step_s=0.005), settings=settings) as handle, httpx.Client(base_url=handle.url) as client:
        lines = client.post("/generate", json=SCORE | {"sampling_params": sampling, "stream": True}).text.splitlines()
        events = [json.loads(line[6:])["meta_info"] for line in lines if line.startswith("data: {")]
        assert events[-1]["completion_tokens"] == 9
        for info in (*events, meta(client, sampling_params=sampling)):
            ids, offsets = (array("i", b64decode(info[f"top_p_token_{name}"])) for name in ("ids", "offsets"))
            assert len(offsets) == info["completion_tokens"] + 1
            for i, (logprob, token, _) in enumerate(info["output_token_logprobs"]):
                assert list(ids[offsets[i] : offsets[i + 1]]) == [token, *range(token % 3)]
                assert logprob == -(token % 3) / 2
        assert "top_p_token_ids" not in meta(client, sampling_params={"max_new_tokens": 2})


def test_the_request_timeout_is_an_option():
    engine = FakeEngine()
    engine.hold = 1
    with served(engine, settings=settings_of("--request-timeout", "0.05")) as handle:
        reply = httpx.post(f"{handle.url}/generate", json={"input_ids": [5]})
    assert reply.status_code == 504 and "for 0.05 s" in reply.text
    with pytest.raises(ValueError, match="must be a positive number"):
        settings_of("--request-timeout", "0")


def test_streamed_tokens_do_not_wake_a_pausing_consumer():
    async def scenario():
        inbox = Inbox()
        taken = asyncio.create_task(inbox.take(pause_s=3600))
        for token in range(100):
            inbox.put(token, urgent=False)
            await asyncio.sleep(0)
        assert not taken.done()
        inbox.put("end", urgent=True)
        assert await taken == [*range(100), "end"]

    asyncio.run(scenario())
