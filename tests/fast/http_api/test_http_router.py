"""Test registration, load balancing, failures, health and authentication behind a real sglang-router.

Cells use the fake engine of frontend_support.py, and those that get killed run in their own processes. The assertions
also record router behavior that the frameworks and our adapters rely on.
"""

from __future__ import annotations

import concurrent.futures
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import httpx
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, served
from router_support import healthy, metric, sglang_router

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import build_app, serve

pytest.importorskip("sglang_router")
pytestmark = pytest.mark.timeout(180)
TOKENIZER = byte_level_tokenizer()
CELL = [sys.executable, str(Path(__file__).parents[1] / "support/frontend_support.py")]


@pytest.fixture(scope="module")
def router():
    with sglang_router() as running:
        yield running


@pytest.fixture(autouse=True)
def no_workers_left(router):
    yield
    router.clear()


@pytest.fixture
def processes():
    """Provide a function that starts cells as processes and returns [(process, URL)]. They end with the test."""
    started: list[subprocess.Popen] = []

    def start(count: int, *options: str) -> list[tuple[subprocess.Popen, str]]:
        new = [subprocess.Popen([*CELL, *options], stdout=subprocess.PIPE, text=True) for _ in range(count)]
        started.extend(new)
        urls = [process.stdout.readline().strip() for process in new]
        assert all(urls), "a cell did not start"
        return list(zip(new, urls, strict=True))

    yield start
    for process in started:
        process.kill()
        process.communicate(timeout=120)


BODY = {
    "text": "the cat", "return_logprob": True,
    "sampling_params": {"max_new_tokens": 100, "sampling_seed": 5, "temperature": 0.7, "no_stop_trim": True},
}  # fmt: skip


@pytest.mark.e2e
def test_a_reply_in_chunks_passes_through_whole(router):
    body = {"input_ids": [5] * 6000, "return_logprob": True, "logprob_start_len": 0, "top_logprobs_num": 20}
    body |= {"rid": "long", "sampling_params": {"max_new_tokens": 0}}
    with served(FakeEngine(TOKENIZER, max_context_length=8192)) as handle:
        router.add(handle.url)
        router.until(healthy(handle.url))
        direct = httpx.post(handle.url + "/generate", json=body)
        assert direct.headers["transfer-encoding"] == "chunked"
        replies = [router.client.post("/generate", json=body).json(), direct.json()]
    for reply in replies:
        assert all(reply["meta_info"].pop(name) >= 0 for name in ("e2e_latency", "queue_time", "first_token_latency"))
    assert replies[0] == replies[1]


@pytest.mark.e2e
def test_load_is_balanced_and_a_killed_worker_loses_nothing(router, processes):
    (process, one), (_, two) = processes(2, "--step-s", "0.005")
    router.add(one)
    router.add(two)
    router.until(healthy(one, two))

    def ask(index: int) -> tuple[int, int, str]:
        body = {**BODY, "sampling_params": {**BODY["sampling_params"], "sampling_seed": index}}
        answer = router.client.post("/generate", json=body)
        meta = answer.json()["meta_info"]
        assert len(meta["output_token_logprobs"]) == meta["completion_tokens"]
        return answer.status_code, meta["completion_tokens"], answer.json()["text"]

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        first = list(pool.map(ask, range(16)))
        counts = [metric(url, "megatron_rollout_samples_total") for url in (one, two)]
        assert sum(counts) == 16 and min(counts) >= 6

        answers: list[concurrent.futures.Future] = []
        while metric(one, "megatron_rollout_running_requests") < 3:
            # The requests finished before they could be observed in flight.
            if all(answer.done() for answer in answers):
                answers = [pool.submit(ask, index) for index in range(32)]
            time.sleep(0.01)
        process.kill()
        second = [answer.result(timeout=60) for answer in answers]
    assert Counter((status, tokens) for status, tokens, _ in second) == {(200, 100): 32}
    assert second[:16] == first  # Each sample has its own seed, so a rerun on another cell gives the same tokens.
    router.until(lambda health: health.get(one) is False and health.get(two) is True)


def stale_engine() -> FakeEngine:
    engine = FakeEngine(TOKENIZER)
    engine.serving, engine.state, engine.reason = False, "STALE", "weights have not landed"
    return engine


@pytest.mark.e2e
def test_a_cell_without_current_weights_gets_no_request_until_a_refit(router):
    refit = {"model_path": "m", "weight_version": "4"}
    with served(FakeEngine(TOKENIZER)) as good, served(stale_engine()) as stale:
        router.add(good.url)
        router.add(stale.url)
        router.until(healthy(good.url))
        time.sleep(2)  # Let the router probe the stale cell twice.
        assert stale.url not in router.health()  # Registration stays pending while /health returns 503.
        assert httpx.post(stale.url + "/update_weights_from_disk", json=refit).status_code == 200
        router.until(healthy(good.url, stale.url))

        stale.stop(60)
        router.until(lambda health: not health[stale.url])
        engine = stale_engine()  # Restart on the same URL, as a recovery does.
        restarted = serve(build_app(engine), bind_socket("127.0.0.1", stale.port))
        time.sleep(2)
        assert router.health()[restarted.url] is False  # The router would mark it healthy if /health returned 200.
        for _ in range(4):
            assert router.client.post("/generate", json=BODY).status_code == 200
        assert engine.submitted == []
        httpx.post(restarted.url + "/update_weights_from_disk", json=refit)
        router.until(healthy(good.url, restarted.url))
        restarted.stop(60)
        engine.close()


@pytest.mark.e2e
def test_which_fields_the_router_forwards(router):
    """The router forwards known /generate fields and the worker's token, but drops unknown and extra fields."""
    engine = FakeEngine(TOKENIZER)
    with served(engine, token="secret") as cell:
        router.add(cell.url, api_key="secret")
        router.until(healthy(cell.url))
        headers = {"authorization": "Bearer other", "x-my-header": "1"}
        # The router sends the client's token after the worker's.
        generate = router.client.post("/generate", json={**BODY, "rid": "mine", "my_field": 1}, headers=headers)
        assert generate.status_code == 200 and generate.json()["meta_info"]["id"] == "mine"
        sent = engine.submitted[-1].sampling
        assert (sent.seed, sent.temperature, sent.max_new_tokens) == (5, 0.7, 100)
        assert httpx.post(cell.url + "/generate", json=BODY).status_code == 401

        bad = {**BODY, "sampling_params": {"top_p": 1.5}}
        refused = router.client.post("/generate", json=bad)
        assert refused.status_code == 400 and "top_p must be in [0, 1], got 1.5" in refused.text

        chat = {"model": "fake-model", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 3}
        extras = {"input_ids": [5, 6], "seed": 3, "logprobs": True, "top_logprobs": None}
        choice = router.client.post("/v1/chat/completions", json={**chat, **extras}).json()["choices"][0]
        assert len(choice["logprobs"]["content"]) == len(choice["generation_token_ids"]) == 3
        assert choice["prompt_token_ids"] != [5, 6]  # The router dropped input_ids and forwarded the rest.
        assert engine.submitted[-1].sampling.seed == 3

        engine.script = TOKENIZER.encode('<tool_call>{"name": "now", "arguments": {}}</tool_call>')
        tool = {"type": "function", "function": {"name": "now", "parameters": {"type": "object", "properties": {}}}}
        answer = router.client.post("/v1/chat/completions", json={**chat, "max_tokens": 200, "tools": [tool]}).json()
        assert answer["choices"][0]["message"]["tool_calls"][0]["function"] == {"name": "now", "arguments": "{}"}

        assert router.client.get("/get_loads").json()["workers"][0]["load"] == 0
        assert router.client.post("/flush_cache").status_code == 200
        # The router forwards batches of token ids, but not batches of texts or completions of token ids.
        batch = {"input_ids": [[5, 6], [7]], "sampling_params": {"max_new_tokens": 1}}
        assert len(router.client.post("/generate", json=batch).json()) == 2
        assert router.client.post("/generate", json={"text": ["a", "b"]}).status_code == 422
        assert router.client.post("/v1/completions", json={"model": "fake-model", "prompt": [5]}).status_code == 422


def test_streams_through_the_router(router):
    with served(FakeEngine(TOKENIZER)) as cell:
        router.add(cell.url)
        router.until(healthy(cell.url))
        whole = router.client.post("/generate", json=BODY).json()
        with router.client.stream("POST", "/generate", json={**BODY, "stream": True}) as response:
            lines = [line[6:] for line in response.iter_lines() if line.startswith("data: ")]
        assert lines[-1] == "[DONE]"
        assert json.loads(lines[-2])["text"] == whole["text"]


def test_nuclei_and_chosen_token_logprobs_pass_the_router(router):
    with served(FakeEngine(TOKENIZER), settings={"return_top_p_token_ids": True}) as handle:
        router.add(handle.url)
        router.until(healthy(handle.url))

        def meta(sampling, **fields):
            body = {"input_ids": [5, 6], "return_logprob": True, "sampling_params": sampling, **fields}
            return router.client.post("/generate", json=body).raise_for_status().json()["meta_info"]

        assert "top_p_token_ids" in meta({"top_p": 0.9, "custom_params": {"return_top_p_token_ids": True}})
        scored = meta({"max_new_tokens": 0}, logprob_start_len=0, token_ids_logprob=[7], top_logprobs_num=1)
        assert scored["input_token_ids_logprobs"] == [None, [[-8, 7, None]]]
        assert scored["input_top_logprobs"] == [None, [[-1, 0, None]]]
        dropped = meta({"max_new_tokens": 0}, logprob_start_len=0, token_ids_logprob_positions=[[], [7]])
        assert "input_token_ids_logprobs" not in dropped, "the router now forwards this field; update the docs"
