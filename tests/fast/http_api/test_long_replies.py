"""Long replies are encoded in pieces, which add up to the same JSON and leave room for other work."""

import asyncio
import base64
import json
import math
import pickle
import random
import struct
from array import array
from concurrent.futures import Future
from types import SimpleNamespace

import httpx
import numpy as np
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, served

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.engine.routed_experts import Int32Bytes, RoutedExperts, _Page
from megatron_rollout.http import encoding
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.encoding import Base64, GrowingRows, Pacer, Rows, json_pieces
from megatron_rollout.types import GenerationOutput, RolloutSpec

TOKENIZER = byte_level_tokenizer()
TOKENS = 12_000
IDS = tuple(3 + i * 7 % 300 for i in range(TOKENS))
LOGPROBS = tuple(-i / 8 for i in range(TOKENS))
EXPERTS = np.random.default_rng(0).integers(0, 256, (2 + TOKENS - 1, 8, 4), np.uint8)


def random_content(rng, depth):
    """Return a value with postponed parts, and the same as plain JSON."""
    kind = rng.choice(["text", "bytes", "rows", "rows", "object"] if depth else ["text", "bytes"])
    if kind == "text":
        return (rng.choice([None, 1.5, "", 'a\0"b']),) * 2
    if kind == "bytes":
        parts = [rng.randbytes(rng.randrange(40)) for _ in range(rng.randrange(4))]
        return Base64(parts), base64.b64encode(b"".join(parts)).decode()
    items = [random_content(rng, depth - 1) for _ in range(rng.choice([0, 1, 2, 20]))]
    postponed, plain = [item[0] for item in items], [item[1] for item in items]
    if kind == "rows":
        return Rows(postponed), plain
    return dict(zip("abc", postponed, strict=False)), dict(zip("abc", plain, strict=False))


def test_the_pieces_add_up_to_the_plain_json(monkeypatch):
    monkeypatch.setattr(encoding, "_BINARY_BYTES", 12)
    monkeypatch.setattr(encoding, "_ROWS_BYTES", 64)
    for seed in range(200):
        content, expected = random_content(random.Random(seed), 3)
        assert json.loads(b"".join(json_pieces(content))) == expected, seed


def test_a_growing_array_encodes_each_item_once(monkeypatch):
    monkeypatch.setattr(encoding, "_BINARY_BYTES", 12)
    rows, made = GrowingRows(), []
    for length in (0, 0, 1, 1, 40, 41):
        rows.grow(length, lambda start, length=length: (made.append(i) or [i] for i in range(start, length)))
        assert json.loads(b"".join(json_pieces({"a": rows}))) == {"a": [[i] for i in range(length)]}
    assert made == list(range(41))


@pytest.mark.parametrize("preempted", [False, True])
def test_exported_experts_act_as_int32_bytes_also_after_their_blocks_are_reused(preempted):
    table = RoutedExperts(5, 2, layers=2, top_k=2, num_experts=512)
    table.record(np.array([6, 7, 0, 1, 4, 5]), np.arange(300, 324).reshape(6, 2, 2))
    sample = SimpleNamespace(tokens=[0] * 7, blocks=[3, 0, 2, 1], started=True, routing=None)
    if preempted:
        table.save(sample)
    experts, expected = table.export(sample), array("i", range(300, 324)).tobytes()
    for value in (1, 2):
        table.record(np.array([0, 7]), np.full((2, 2, 2), value))
    assert (len(experts), bytes(experts), experts) == (96, expected, expected)
    assert all(experts[start:stop] == expected[start:stop] for start in range(99) for stop in range(99))
    assert type(copy := pickle.loads(pickle.dumps(experts))) is bytes and copy == expected


def test_other_work_runs_while_replies_are_encoded(monkeypatch):
    monkeypatch.setattr(encoding, "_SLICE_S", 0.0)
    made = []

    async def main():
        pacer = Pacer()
        rows = (Rows(made.append(i) or i for i in range(100_000)) for _ in range(2))
        replies = asyncio.gather(*(pacer.reply(one, 1.0) for one in rows))
        seen = [0]
        while not replies.done():
            await asyncio.sleep(0)
            seen.append(len(made))
        return np.diff(seen).max()

    assert asyncio.run(main()) < 10_000 and len(made) == 200_000


@pytest.mark.parametrize(("running", "rests"), [(1, True), (0, False)])
def test_replies_rest_only_while_the_engine_has_requests(monkeypatch, running, rests):
    status = SimpleNamespace(running_requests=running, waiting_requests=0, stepped_at=math.inf)
    client = SimpleNamespace(tokenizer=TOKENIZER, spec=RolloutSpec("model", EngineConfig()), status=lambda: status)
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(encoding, "_SLICE_S", 1e-9)
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(0))
    asyncio.run(Frontend(client, FrontendSettings()).reply(Rows(range(1000))))
    assert pauses and any(pauses) == rests


def test_a_reply_is_encoded_no_further_once_its_client_has_left():
    made = []

    async def receive():
        return {"type": "http.disconnect"}

    async def send(message):
        pass

    async def main():
        response = await Pacer().reply(Rows(made.append(None) or "a" * 1000 for _ in range(200_000)), 1.0)
        await response({}, receive, send)

    asyncio.run(main())
    assert 1000 < len(made) < 100_000


class LongAnswers(FakeEngine):
    def submit(self, request, on_delta=None, *, adapter=None):
        tops = tuple(struct.pack("if", token, -0.5) for token in IDS) if request.sampling.top_logprobs else ()
        output = GenerationOutput(
            request.request_id, request.prompt_ids, IDS, LOGPROBS, "length", packed_top_logprobs=tops
        )
        pages = np.split(EXPERTS.ravel(), range(2048, EXPERTS.size, 2048))
        future = Future()
        future.set_result(
            GenerationOutput(**vars(output) | {"routed_experts": Int32Bytes(list(map(_Page, pages)), EXPERTS.size)})
        )
        return future


@pytest.fixture(scope="module")
def client():
    engine = LongAnswers(TOKENIZER, max_context_length=2 * TOKENS, return_routed_experts=True)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        yield client


def check_meta_info(meta, start=0):
    assert [tuple(entry[:2]) for entry in meta["output_token_logprobs"]] == list(zip(LOGPROBS, IDS, strict=True))
    assert base64.b64decode(meta["routed_experts"]) == EXPERTS[start:].astype(np.int32).tobytes()


@pytest.mark.parametrize("stream", [False, True])
def test_a_long_reply_of_generate_is_whole(client, stream):
    body = {"input_ids": [5, 6], "return_logprob": True, "routed_experts_start_len": 1, "stream": stream}
    response = client.post("/generate", json=body)
    assert response.headers["transfer-encoding"] == "chunked"
    reply = json.loads(response.text.removeprefix("data: ").removesuffix("data: [DONE]\n\n"))
    assert reply["text"] == TOKENIZER.decode(IDS)
    check_meta_info(reply["meta_info"], start=1)


def test_long_replies_of_the_openai_routes_are_whole(client):
    body = {"input_ids": [5, 6], "n": 2, "logprobs": True, "top_logprobs": 1, "return_meta_info": True}
    first, second = client.post("/v1/chat/completions", json=body).json()["choices"]
    assert first["logprobs"] == second["logprobs"]
    assert [(one["token_id"], one["top_logprobs"][0]["token_id"]) for one in first["logprobs"]["content"]] == [
        (i, i) for i in IDS
    ]
    check_meta_info(second["meta_info"])
    (choice,) = client.post("/v1/completions", json={"prompt": [5, 6], "logprobs": 1}).json()["choices"]
    assert {len(column) for column in choice["logprobs"].values()} == {TOKENS}
    assert choice["logprobs"]["text_offset"][-1] == len(TOKENIZER.decode(IDS[:-1]))


def test_a_short_reply_has_a_content_length(client):
    response = client.post("/v1/completions", json={"prompt": [5, 6]})
    assert int(response.headers["content-length"]) == len(response.content)
