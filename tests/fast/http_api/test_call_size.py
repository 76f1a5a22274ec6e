"""One call cannot take a server's memory: its size is checked before any sample is built, and its logprobs stay packed."""

import contextlib
import json
import re
import resource
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import httpx
import pytest
from chat_model import chat_tokenizer
from dist_utils import RankPool
from frontend_support import FakeEngine, served
from rank_server import rank_server
from tiny_models import make_model

from megatron_rollout.http.calls import Frontend

VOCAB, CONTEXT = 32768, 40000
#: The server's process may take so many bytes more than it has at the start.
ROOM = 3 << 29
#: A full response sorts the vocabulary 4,095 times, which takes over a minute on a free core.
CALL_LIMIT_S = 600
CHAT = dict(messages=[dict(role="user", content="a")], max_tokens=1)
FLAT = dict(return_flat_raw_top_logprobs=True, return_flat_raw_top_logprobs_b64=True)


def scored(ids, **fields):
    body = dict(input_ids=ids, sampling_params=dict(max_new_tokens=0), return_logprob=True, logprob_start_len=0)
    return body | fields


def generated(top_k, **sampling):
    return dict(input_ids=[1], return_logprob=True, top_logprobs_num=top_k, sampling_params=sampling)


#: A route, a body, and its size by the manual's table.
SIZES = {
    "prompts": ("/generate", dict(input_ids=[[5] * 3, [5] * 7], sampling_params=dict(n=2, max_new_tokens=1)), 2 * 10 * 16),
    "scores": ("/generate", scored([5] * 10, logprob_start_len=3, top_logprobs_num=5), 160 + 6 * (32 + 5 * 8)),
    "chosen": ("/generate", scored([5] * 4, token_ids_logprob=[7, 8]), 64 + 3 * (32 + 2 * 4)),
    "by position": ("/generate", scored([5, 5], token_ids_logprob_positions=[[], [7, 8, 9]]), 32 + 32 + 3 * 4),
    "responses": ("/generate", generated(3, n=2, max_new_tokens=9), 2 * (16 + 9 * 3 * 8)),
    "to the context's end": ("/generate", generated(1, max_new_tokens=None), 16 + 255 * 8),
    "stops": ("/generate", generated(0, max_new_tokens=1, stop="a", stop_token_ids=[4], logit_bias={"5": 1}), 16 + 3 * 256),
    "echo": ("/v1/completions", dict(prompt=[5] * 4, echo=True, logprobs=2, max_tokens=5), 64 + 3 * 32 + 8 * 2 * 8),
    "chat": ("/v1/chat/completions", dict(input_ids=[5], n=3, logprobs=True, top_logprobs=4, max_tokens=6), 3 * (16 + 192)),
}  # fmt: skip


@pytest.fixture(scope="module")
def fake():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url) as client:
        yield client


@pytest.mark.parametrize("name", SIZES)
def test_a_call_is_served_up_to_the_limit_and_refused_before_any_sample_beyond_it(fake, name):
    path, body, size = SIZES[name]
    with mock.patch.object(Frontend, "max_call_bytes", size):
        assert fake.post(path, json=body).status_code == 200
    with mock.patch.multiple(Frontend, max_call_bytes=size - 1, add_samples=None):
        reply = fake.post(path, json=body)
    assert reply.status_code == 400
    assert f"needs at least {size:,} bytes, and one call may take {size - 1:,}" in reply.json()["message"]


def test_the_limit_holds_what_distillation_asks_for():
    class Accepting(FakeEngine):
        architecture = mock.Mock(vocab_size=151_936, eos_token_ids=())

        def submit(self, request, on_delta=None, *, adapter=None):
            raise ValueError("accepted")

    long, response = [5] * 131_072, [5] * 17_000
    bodies = (
        scored(long, top_logprobs_num=1000),
        scored(long, top_logprobs_num=64, token_ids_logprob_positions=[list(range(4))] * len(long)),
        scored(
            response, top_logprobs_num=16, token_ids_logprob=list(range(15_000))
        ),  # The union of a student's top 16.
        generated(128, n=16, max_new_tokens=32_768),
    )
    with served(Accepting(max_context_length=len(long))) as handle:
        for body in bodies:
            assert httpx.post(f"{handle.url}/generate", json=body).json()["message"] == "accepted"


def nested(key, depth, around="[]", **fields):
    inner = around[:-1] * depth + "1" * (around != "[]") + around[-1] * depth
    return json.dumps(fields | {key: "@"}).replace('"@"', inner)


def many_ids(count):
    return '{"input_ids":[' + "1," * count + "1]}"


EVERY_TOKEN = list(range(VOCAB))
#: A route, a function that returns the body, and a pattern for the message.
OVERSIZED = {
    "reference past the context": ("/reference_logprobs", lambda: many_ids(CONTEXT), "context length"),
    "reference of 60 MiB": ("/reference_logprobs", lambda: many_ids(30 << 20), "context length"),
    "reference from 0": ("/reference_logprobs", lambda: dict(input_ids=[1, 2], start=0), "at least 1"),
    "reference without ids": ("/reference_logprobs", lambda: dict(input_ids=[]), "empty"),
    "reference nested": ("/reference_logprobs", lambda: nested("input_ids", 1000), "input_ids|nested"),
    "ids nested": ("/generate", lambda: nested("input_ids", 1000), "input_ids|nested"),
    "ids nested further": ("/generate", lambda: nested("input_ids", 100_000), "not valid JSON|nested"),
    "positions nested": (
        "/generate", lambda: nested("token_ids_logprob_positions", 1000, **scored([1, 2])), "positions|nested"
    ),
    "a schema nested": ("/v1/chat/completions", lambda: nested("json_schema", 1000, '{"items":}', **CHAT), "schema|nested"),
    "scores past the context": ("/generate", lambda: scored([1] * (CONTEXT + 1)), "context length"),
    "ids as floats": ("/reference_logprobs", lambda: dict(input_ids=[1.0] * 32768), r"input_ids\.0: .* got 1\.0\""),
    "3 million stop ids as strings": ("/generate", lambda: generated(0, stop_token_ids=["1"] * 3_000_000), "stop_token_ids"),
    "20 million empty lists": ("/generate", lambda: '{"input_ids":[' + "[]," * 20_000_000 + "[]]}", "arrays and objects"),
    "13 million strings": ("/generate", lambda: '{"text":[' + '"ab",' * 13_000_000 + '""]}', "JSON strings"),
    "one word of 8 MB": ("/tokenize", lambda: dict(prompt="a" * 8_000_000), "more than 2097152 tokens"),
    "4,097 prompts": ("/generate", lambda: scored([[1, 2]] * 4097), "4096 samples"),
    "the vocabulary for a prompt": ("/generate", lambda: scored([1] * 4097, top_logprobs_num=VOCAB, **FLAT), "of prompts"),
    "the vocabulary for a response": ("/generate", lambda: generated(VOCAB, max_new_tokens=4096), "of responses"),
    "top 128 for 512 long responses": ("/generate", lambda: generated(128, n=512, max_new_tokens=8192), "of responses"),
    "1,024 long scored samples": (
        "/generate", lambda: scored([1] * 32000, top_logprobs_num=2, sampling_params=dict(n=1024)), "for prompts"
    ),
    "1,024 prompts share 300,000 ids": (
        "/generate", lambda: scored([[1, 2]] * 1024, token_ids_logprob=[300] * 300_000), "token_ids_logprob"
    ),
    "the same with own parameters": (
        "/generate",
        lambda: scored([[1] * 10] * 1024, token_ids_logprob=EVERY_TOKEN, sampling_params=[dict(max_new_tokens=0)] * 1024),
        "token_ids_logprob",
    ),
    "1,024 samples share a bias": (
        "/generate", lambda: generated(0, n=1024, logit_bias=dict.fromkeys(EVERY_TOKEN, 1)), "logit_bias"
    ),
    "1,024 long echoes": ("/v1/completions", lambda: dict(prompt=[1] * 32000, n=1024, echo=True, logprobs=20), "of prompts"),
    "1,024 chats without a limit": (
        "/v1/chat/completions", lambda: CHAT | dict(max_tokens=None, n=1024, logprobs=True, top_logprobs=20), "of responses"
    ),
}  # fmt: skip


@pytest.fixture(scope="module")
def capped(tmp_path_factory):
    """A client of a real server whose address space is limited."""
    directory = tmp_path_factory.mktemp("model")
    make_model("qwen3", directory, vocab=VOCAB, layers=1, max_position_embeddings=CONTEXT)
    chat_tokenizer().save_pretrained(directory)
    with RankPool(1) as pool, rank_server(pool, directory, max_sequence_length=CONTEXT, max_tokens=512) as http:
        http.post("/generate", json=scored([1, 2, 3])).raise_for_status()
        (pid,) = pool.pids
        taken = 1024 * int(re.search(r"VmSize:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
        resource.prlimit(pid, resource.RLIMIT_AS, (taken + ROOM,) * 2)
        yield http


def beginning_of_reply(http, path, body, timeout=httpx.USE_CLIENT_DEFAULT):
    """Return the status and the first bytes of a reply, and check that the server is healthy during and after the call."""

    def call():
        content = body if isinstance(body, str) else json.dumps(body)
        headers = {"content-type": "application/json"}
        with http.stream("POST", path, content=content, headers=headers, timeout=timeout) as reply:
            return reply.status_code, next(reply.iter_text())

    with ThreadPoolExecutor(1) as thread:
        answer = thread.submit(call)
        while not answer.done():
            assert http.get("/health").status_code == 200
            with contextlib.suppress(TimeoutError):
                answer.result(0.1)
    assert len(http.post("/generate", json=generated(2, max_new_tokens=1)).json()["output_ids"]) == 1
    return answer.result()


@pytest.mark.e2e
@pytest.mark.parametrize("name", OVERSIZED)
def test_an_oversized_call_gets_a_400_while_the_server_stays_healthy(capped, name):
    path, body, pattern = OVERSIZED[name]
    status, text = beginning_of_reply(capped, path, body())
    assert status == 400 and re.search(pattern, text) and len(text.encode()) <= 2000, text[:300]


@pytest.mark.e2e
def test_other_extreme_bodies_leave_the_server_healthy(capped):
    assert beginning_of_reply(capped, "/reference_logprobs", many_ids(32 << 20))[0] == 413
    assert beginning_of_reply(capped, "/reference_logprobs", dict(input_ids=[1, 2], start=2**63))[0] == 200
    deep = nested("chat_template_kwargs", 1000, '{"a":}', **CHAT)
    assert beginning_of_reply(capped, "/v1/chat/completions", deep)[0] in (200, 400)


@pytest.mark.timeout(CALL_LIMIT_S + 60)
@pytest.mark.parametrize(
    "body",
    [
        pytest.param(scored([[1, 2]] * 1024), id="1,024 prompts", marks=pytest.mark.e2e),
        pytest.param(
            generated(VOCAB, max_new_tokens=1000, ignore_eos=True), id="a long response", marks=pytest.mark.e2e
        ),
        pytest.param(scored([1] * 4096, top_logprobs_num=VOCAB, **FLAT), id="a full prompt", marks=pytest.mark.slow),
        pytest.param(
            generated(VOCAB, max_new_tokens=4095, ignore_eos=True), id="a full response", marks=pytest.mark.slow
        ),
    ],
)
def test_a_call_within_the_limit_fits_into_little_more_memory(capped, body):
    status, text = beginning_of_reply(capped, "/generate", body, CALL_LIMIT_S)
    assert status == 200 and '"finish_reason":{"type":"length"' in text, text[:300]
