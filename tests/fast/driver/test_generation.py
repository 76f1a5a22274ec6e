"""`MegatronGeneration` over real rollout cells (Ray actors with megatron-core engines), by Python and by HTTP."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import torch
from dist_utils import alive, listeners, wait_for
from generation_support import WAIT_S, actor, batch, config, local_ray, model_with_tokenizer, response
from openai import BadRequestError, OpenAI
from router_support import healthy, metric, sglang_router
from tiny_models import greedy, load_reference, logprobs, random_prompts
from transformers import TopKLogitsWarper, TopPLogitsWarper

from megatron_rollout.driver.dispatch import StaticRouter
from megatron_rollout.generation import CellState, GenerationFailed, IllegalState, State
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.nemo_rl.batches import aborted_rows
from megatron_rollout.runtime.ray_utils import get
from megatron_rollout.types import GenerationRequest, SamplingParams

CELLS = 4
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return model_with_tokenizer(tmp_path_factory.mktemp("generation") / "tiny")


@pytest.fixture(scope="module")
def ray_here() -> Iterator[None]:
    with local_ray(num_cpus=CELLS + 1):
        yield


@pytest.fixture(scope="module")
def generation(checkpoint: Path, ray_here: None) -> Iterator[MegatronGeneration]:
    made = MegatronGeneration(
        config(num_rollout_cells=CELLS),
        cluster=actor,
        hf_checkpoint=str(checkpoint),
        sampling=SamplingParams(max_new_tokens=12, ignore_eos=True),
    )
    yield made
    made.shutdown()


@pytest.fixture(scope="module")
def reference(checkpoint: Path) -> Any:
    return load_reference(checkpoint)


def test_on_one_node_everything_listens_on_loopback(generation: MegatronGeneration) -> None:
    """Stores and gloo have no authentication."""
    pids = [os.getpid(), *(pid for cell in generation.cells.values() for pid in cell.pids)]
    found = {pid: {address for address, _ in listeners(pid)} for pid in pids}
    assert len(pids) == 1 + CELLS and set().union(*found.values()) == {"127.0.0.1"}, found


# -- batches ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [0, 2, 5])
def test_rows_come_in_input_order(generation: MegatronGeneration, reference: Any, count: int) -> None:
    prompts = random_prompts(count)
    output = generation.generate(batch(prompts, teacher_log_probs=[[0.5]] * count), greedy=True)
    assert output["output_ids"].shape[0] == output["logprobs"].shape[0] == count
    assert (output["output_ids"].dtype, output["logprobs"].dtype) == (torch.long, torch.float32)
    assert output["teacher_log_probs"] == [[0.5]] * count
    for row, prompt in enumerate(prompts):
        expected = greedy(reference, prompt, 12)
        assert output["output_ids"][row, : len(prompt)].tolist() == prompt
        assert response(output, row) == expected
        scores = output["logprobs"][row]
        got = scores[len(prompt) : len(prompt) + 12]
        assert torch.allclose(got, torch.tensor(logprobs(reference, prompt, expected)), atol=1e-4)
        assert scores[: len(prompt)].abs().sum() == 0 and scores[len(prompt) + 12 :].abs().sum() == 0
    assert output["truncated"].tolist() == [True] * count
    assert output["weight_versions"] == [[(0, 0)]] * count


def test_bad_batches_and_parameters_are_rejected(generation: MegatronGeneration) -> None:
    padded_left = batch([[0, 0, 5, 6]])
    padded_left["input_lengths"] = torch.tensor([2])
    with pytest.raises(ValueError, match="sample 0: input_ids must be right-padded with 0"):
        generation.generate(padded_left)
    with pytest.raises(ValueError, match="temperature must be a finite number >= 0, got -0.5"):
        generation.generate(batch([[1]], temperature=[-0.5]))
    with pytest.raises(GenerationFailed, match=r"sample 1 .* on server \d: .*256 tokens, but the prompt has 257"):
        generation.generate(batch([[1], [1] * 257]))
    full = generation.generate(batch([[1] * 256]))
    assert (response(full, 0).__len__(), full["truncated"].tolist()) == (1, [True])
    strict, generation.config = generation.config, replace(generation.config, max_failed_fraction=0.5)
    try:
        output = generation.generate(batch([[1], [1] * 257]))
    finally:
        generation.config = strict
    assert output["finish_reasons"] == ["length", "error"]


def test_samples_of_one_prompt_differ_and_a_seed_repeats_on_any_cell(generation: MegatronGeneration) -> None:
    same = batch([[5, 6, 7]] * 8)
    first = generation.generate(same)
    assert len({tuple(response(first, row)) for row in range(8)}) == 8
    again = generation.generate({**batch([[5, 6, 7]] * 8), "seeds": first["seeds"][::-1]})
    assert [response(again, r) for r in range(8)] == [response(first, r) for r in reversed(range(8))]


def test_static_assignment_is_bitwise_reproducible(generation: MegatronGeneration) -> None:
    """`--deterministic` assigns samples to fixed cells, which admit their whole share before the first step."""
    adaptive, generation.dispatcher.router = generation.dispatcher.router, StaticRouter(range(CELLS))
    requests = [
        GenerationRequest(f"d{i}", tuple(p), SamplingParams(max_new_tokens=16, seed=i))
        for i, p in enumerate(random_prompts(14))
    ]
    try:
        first, second = generation.run(requests), generation.run(requests)
    finally:
        generation.dispatcher.router = adaptive
    assert [(o.output_ids, o.logprobs, o.cell) for o in first] == [(o.output_ids, o.logprobs, o.cell) for o in second]
    assert [o.cell for o in first] == [i % CELLS for i in range(14)]


@contextmanager
def slowed(pid: int) -> Iterator[None]:
    """Pause process `pid` after every 10 ms of its CPU time, regardless of the machine's load."""
    stop = threading.Event()

    def computed() -> list[str]:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]

    def hold() -> None:
        while not stop.is_set():
            os.kill(pid, signal.SIGSTOP)
            stop.wait(0.2)
            os.kill(pid, signal.SIGCONT)
            before = computed()
            while before == computed() and not stop.wait(0.005):
                pass

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_a_slow_cell_receives_fewer_requests(generation: MegatronGeneration) -> None:
    prompts = random_prompts(80)
    with slowed(generation.cells[1].pids[0]):
        output = generation.generate(batch(prompts))
    done = Counter(output["gen_leader_worker_idx"])
    assert sum(done.values()) == 80 and set(done) == set(range(CELLS))
    assert done[1] < 80 // CELLS, f"a static split would give it {80 // CELLS}: {done}"


# -- one by one, aborts, resuming -------------------------------------------------------------------------------------


def beats(generation: MegatronGeneration) -> list[tuple[int, str, str]]:
    """Return (step loop iterations, activity, phase) of each leader."""
    return get([cell.leader.beat.remote() for cell in generation.cells.values()], WAIT_S)


def idle(generation: MegatronGeneration) -> bool:
    return all(activity == "idle" for _, activity, _ in beats(generation))


def test_rows_arrive_one_by_one_and_closing_aborts_the_rest(generation: MegatronGeneration) -> None:
    prompts = random_prompts(9)

    async def all_rows() -> dict[int, dict[str, Any]]:
        return {row: output async for row, output in generation.generate_async(batch(prompts), greedy=True)}

    rows = asyncio.run(all_rows())
    whole = generation.generate(batch(prompts), greedy=True)
    assert sorted(rows) == list(range(9))
    assert all(response(rows[i], 0) == response(whole, i) for i in rows)

    async def first_only() -> int:
        budgets = [4] + [200] * 30
        stream = generation.generate_async(batch([[3, 4]] * 31, max_new_tokens=budgets))
        row, _ = await anext(stream)
        await stream.aclose()
        return row

    assert asyncio.run(first_only()) == 0
    wait_for(lambda: idle(generation))


def interrupted(generation: MegatronGeneration, data: dict[str, Any], stop: Any, go_on: Any) -> dict[str, Any]:
    """Run `generate(data)`, calling `stop` during it and `go_on` while samples remain."""
    for _ in range(10):
        outputs: list[dict[str, Any]] = []
        worker = threading.Thread(target=lambda kept=outputs: kept.append(generation.generate(data)))
        before = sum(turns for turns, _, _ in beats(generation))
        worker.start()
        while worker.is_alive() and sum(turns for turns, _, _ in beats(generation)) < before + 3 * CELLS:
            time.sleep(0.001)
        stop()
        caught = not outputs
        go_on()
        worker.join(WAIT_S)
        if caught:
            return outputs[0]
    raise AssertionError("the engines were always done before")


def test_aborted_samples_resume_from_partial_output(generation: MegatronGeneration) -> None:
    data = batch(random_prompts(18), max_new_tokens=[100] * 18)
    whole = generation.generate(data)
    data["seeds"] = whole["seeds"]
    for _ in range(5):  # Retry, because the last sample may finish just before the abort.
        part = interrupted(generation, data, generation.abort_generation, lambda: None)
        rows, rest = aborted_rows(data, part)
        if rows:
            break
    assert rows
    generation.call_all("set_weight_version", version=1)
    for cell in generation.cells.values():
        generation.refitted(cell, 1)
    finished = generation.generate(rest)
    for place, row in enumerate(rows):
        had = int(part["generation_lengths"][row])
        assert response(finished, place) == response(whole, row), "the same noise, and the budget that was left"
        assert int(finished["generation_lengths"][place]) == 100
        expected = [(0, 0), (had, 1)] if had else [(0, 1)]
        assert finished["weight_versions"][place] == expected
        end = int(finished["unpadded_sequence_lengths"][place])
        assert torch.allclose(finished["logprobs"][place, :end], whole["logprobs"][row, :end], atol=1e-4)


# -- life cycle -------------------------------------------------------------------------------------------------------


def test_suspend_and_resume_with_requests_in_flight(generation: MegatronGeneration) -> None:
    data = batch(random_prompts(18), max_new_tokens=[60] * 18)
    whole = generation.generate(data)

    def suspend() -> None:
        for _ in range(2):
            generation.suspend_for_refit()
        assert set(generation.states.values()) == {CellState(State.SUSPENDED, 1)}
        with pytest.raises(IllegalState, match="server 0 is SUSPENDED: generate is not allowed"):
            generation.generate(batch([[1]]))

    def resume() -> None:
        for _ in range(2):
            generation.resume_after_refit()

    output = interrupted(generation, {**data, "seeds": whole["seeds"]}, suspend, resume)
    assert [response(output, r) for r in range(18)] == [response(whole, r) for r in range(18)]
    assert generation.prepare_for_generation() and generation.finish_generation()
    assert generation.invalidate_kv_cache() is False
    assert not generation.blocks_training() and not generation.wake_carries_weight_updates()
    assert set(generation.states.values()) == {CellState(State.AWAKE, 1)}


def test_workers_and_liveness(generation: MegatronGeneration) -> None:
    import ray

    assert len(generation.worker_group.workers) == generation.worker_group.dp_size == CELLS
    assert ray.get(generation.shard_liveness_ref(3), timeout=WAIT_S) is True
    with pytest.raises(IndexError, match="shard 4 is outside 0..3"):
        generation.shard_liveness_ref(4)
    generation.start_gpu_profiling()
    generation.stop_gpu_profiling()


# -- HTTP -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def client(generation: MegatronGeneration) -> OpenAI:
    assert len(generation.dp_openai_server_base_urls) == CELLS
    return OpenAI(base_url=generation.dp_openai_server_base_urls[2], api_key="none", timeout=WAIT_S, max_retries=0)


@pytest.mark.parametrize(("top_k", "top_p"), [(3, 1.0), (1, 1.0), (-1, 0.9), (20, 0.5)])
def test_logprobs_come_after_top_k_and_top_p(
    generation: MegatronGeneration, client: OpenAI, reference: Any, top_k: int, top_p: float
) -> None:
    prompt, sampling = [5, 9, 30], dict(temperature=0.7, top_p=top_p)
    output = generation.generate(batch([prompt], **sampling, top_k=top_k))
    model, extra = client.models.list().data[0].id, {"top_k": top_k, "ignore_eos": True}
    (served,) = client.completions.create(model=model, prompt=prompt, **sampling, logprobs=0, extra_body=extra).choices
    for tokens, found in (
        (response(output, 0), output["logprobs"][0, len(prompt) :].tolist()),
        (served.generation_token_ids, served.logprobs.token_logprobs),  # type: ignore[attr-defined]
    ):
        logits = reference(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1] / 0.7
        if top_k > 0:
            logits = TopKLogitsWarper(top_k)(None, logits)
        expected = TopPLogitsWarper(top_p)(None, logits).log_softmax(-1)[range(len(tokens)), tokens]
        assert len(found) >= 12 and found == pytest.approx(expected.tolist(), abs=1e-4)


def test_the_openai_client_talks_to_a_real_cell(client: OpenAI, reference: Any) -> None:
    model = client.models.list().data[0].id
    ids = [5, 9, 30, 31]
    scored = client.completions.create(model=model, prompt=ids, max_tokens=0, echo=True, logprobs=1).choices[0]
    expected = logprobs(reference, ids[:1], ids[1:])
    assert scored.logprobs.token_logprobs[0] is None
    assert scored.logprobs.token_logprobs[1:] == pytest.approx(expected, abs=1e-4)
    assert scored.generation_token_ids == []  # type: ignore[attr-defined]

    def drawn(seed: int) -> str:
        return client.completions.create(model=model, prompt=ids, max_tokens=20, seed=seed).choices[0].text

    assert drawn(7) == drawn(7) != drawn(8)
    greedy_ids = greedy(reference, ids, 6)
    answer = client.completions.create(
        model=model, prompt=ids, max_tokens=6, temperature=0, extra_body={"ignore_eos": True}
    )
    assert answer.choices[0].generation_token_ids == greedy_ids  # type: ignore[attr-defined]
    chat = dict(model=model, messages=[{"role": "user", "content": "the cat"}], max_tokens=8, seed=3, n=2)
    whole = client.chat.completions.create(**chat, logprobs=True, top_logprobs=2)  # type: ignore[call-overload]
    assert len({c.message.content for c in whole.choices}) == 2
    for choice in whole.choices:
        assert len(choice.logprobs.content) == len(choice.generation_token_ids) == len(choice.generation_log_probs)
        assert all(len(entry.top_logprobs) == 2 for entry in choice.logprobs.content)
    pieces = ["", ""]
    for chunk in client.chat.completions.create(**chat, stream=True):  # type: ignore[call-overload]
        for choice in chunk.choices:
            pieces[choice.index] += choice.delta.content or ""
    assert pieces == [choice.message.content for choice in whole.choices]
    with pytest.raises(BadRequestError, match="length is 256 tokens, but the prompt has 257"):
        client.completions.create(model=model, prompt=[1] * 257, max_tokens=1)


def test_a_stop_string_trims_the_text_but_not_the_tokens(client: OpenAI) -> None:
    model = client.models.list().data[0].id
    free = client.completions.create(model=model, prompt=[5, 9], max_tokens=40, seed=1, extra_body={"ignore_eos": True})
    text = free.choices[0].text
    stop = next(c for c in text[3:] if c.isascii() and c.isprintable())
    cut = client.completions.create(
        model=model, prompt=[5, 9], max_tokens=40, seed=1, stop=[stop], extra_body={"ignore_eos": True}
    ).choices[0]
    assert cut.text == text[: text.index(stop)] and cut.finish_reason == "stop"
    tokens = cut.generation_token_ids  # type: ignore[attr-defined]
    assert tokens == free.choices[0].generation_token_ids[: len(tokens)]  # type: ignore[attr-defined]
    assert len(tokens) == len(cut.generation_log_probs)  # type: ignore[attr-defined]


def test_the_sglang_api_and_captured_tokens(generation: MegatronGeneration) -> None:
    with pytest.raises(RuntimeError, match="call setup_token_capture before"):
        generation.set_rollout_weight_version(2)
    generation.setup_token_capture()
    generation.set_rollout_weight_version(2)
    url = generation.dp_openai_server_base_urls[1].removesuffix("/v1")
    with httpx.Client(base_url=url, timeout=WAIT_S, trust_env=False) as http:
        body = {"input_ids": [[5, 6], [7, 8, 9]], "sampling_params": {"max_new_tokens": 5, "ignore_eos": True}}
        answers = http.post("/generate", json={**body, "return_logprob": True}).raise_for_status().json()
        assert [a["meta_info"]["completion_tokens"] for a in answers] == [5, 5]
        assert [a["meta_info"]["weight_version"] for a in answers] == ["2", "2"]
        for answer in answers:
            assert [entry[1] for entry in answer["meta_info"]["output_token_logprobs"]] == answer["output_ids"]
        assert http.get("/health_generate").json()["weight_version"] == 2
        assert http.get("/server_info").json()["cell"] == 1
        assert "megatron_rollout_serving 1.0" in http.get("/metrics").text
        generation.refit_failed(generation.cells[1], "made up", version=3)
        while (health := http.get("/health")).status_code == 200:
            time.sleep(0.02)
        assert health.status_code == 503 and "the weights have version 2, the run is at 3" in health.text
        assert generation.live_cells == [0, 2, 3]
        generation.call_all("set_weight_version", version=3)
        generation.call_all("set_weight_version", cells=[1], version=3)
        for cell in generation.cells.values():
            generation.refitted(cell, 3)
        assert http.get("/health").status_code == 200 and generation.live_cells == [0, 1, 2, 3]
    captured = generation.captured_tokens()
    assert sorted(list(o.output_ids) for o in captured) == sorted(a["output_ids"] for a in answers)
    assert {(o.cell, o.weight_versions) for o in captured} == {(1, ((0, 2),))}
    assert generation.captured_tokens() == []


def test_captured_tokens_have_the_top_logprobs_that_their_request_asked_for(generation: MegatronGeneration) -> None:
    generation.setup_token_capture(top_logprobs=0)
    url = generation.dp_openai_server_base_urls[0].removesuffix("/v1")
    body = {"input_ids": [5, 6], "sampling_params": {"max_new_tokens": 4, "ignore_eos": True}, "return_logprob": True}
    with httpx.Client(base_url=url, timeout=WAIT_S, trust_env=False) as http:
        answer, _ = (http.post("/generate", json=body | {"top_logprobs_num": count}).json() for count in (3, 0))
    without, asked = sorted(generation.captured_tokens(), key=lambda output: len(output.top_logprobs))
    sent = [[(token, logprob) for logprob, token, _ in top] for top in answer["meta_info"]["output_top_logprobs"]]
    np.testing.assert_allclose(asked.top_logprobs, sent, atol=1e-6)
    assert np.shape(sent) == (4, 3, 2) and without.top_logprobs == ()


# -- cell failures and shutdown ---------------------------------------------------------------------------------------


def test_real_cells_behind_an_sglang_router(generation: MegatronGeneration) -> None:
    pytest.importorskip("sglang_router")
    urls = [url.removesuffix("/v1") for url in generation.dp_openai_server_base_urls]

    def ask(seed: int) -> tuple[int, list[int]]:
        sampling = {"max_new_tokens": 100, "ignore_eos": True, "sampling_seed": seed}
        answer = router.client.post(
            "/generate", json={"input_ids": [5, 6, 7], "sampling_params": sampling}, timeout=WAIT_S
        )
        return answer.status_code, answer.json().get("output_ids", [])

    with sglang_router() as router, ThreadPoolExecutor(32) as pool:
        for url in urls:
            router.add(url)
        router.until(healthy(*urls))
        first = list(pool.map(ask, range(32)))
        assert all(metric(url, "megatron_rollout_samples_total") >= 6 for url in urls)
        again: list[Future[tuple[int, list[int]]]] = []
        while metric(urls[3], "megatron_rollout_running_requests") < 1:
            if all(answer.done() for answer in again):  # The requests finished before they could be observed in flight.
                again = [pool.submit(ask, seed) for seed in range(32)]
            time.sleep(0.002)
        os.kill(generation.cells[3].pids[0], signal.SIGKILL)
        assert [answer.result(WAIT_S) for answer in again] == first
        assert all(status == 200 and len(ids) == 100 for status, ids in first)
    wait_for(lambda: generation.live_cells == [0, 1, 2])


def test_samples_of_a_killed_cell_are_regenerated(generation: MegatronGeneration, reference: Any) -> None:
    prompts, seen = random_prompts(60), {}
    others = [cell for cell in generation.live_cells if cell != 0]
    requests = [
        GenerationRequest(f"k{i}", tuple(p), SamplingParams(temperature=0, max_new_tokens=24, ignore_eos=True))
        for i, p in enumerate(prompts)
    ]

    def arrived(output: Any) -> None:
        assert output.request_id not in seen
        seen[output.request_id] = list(output.output_ids)
        if len(seen) == 6:
            os.kill(generation.cells[0].pids[0], signal.SIGKILL)

    outputs = generation.dispatcher.submit(requests)
    for output in outputs:
        output.add_done_callback(lambda done: arrived(done.result()))
    assert not wait(outputs, WAIT_S).not_done
    assert [list(outputs[i].result().output_ids) for i in range(5)] == [greedy(reference, p, 24) for p in prompts[:5]]
    assert generation.live_cells == others
    assert len(generation.dp_openai_server_base_urls) == len(others)
    assert generation.states[0] == CellState(State.DEAD)


def test_shutdown_kills_all_processes_and_rejects_later_calls(generation: MegatronGeneration) -> None:
    pids = [pid for cell in generation.cells.values() for pid in cell.pids]
    assert generation.shutdown() and generation.shutdown()
    assert pids and not any(alive(pid) for pid in pids)
    with pytest.raises(IllegalState, match="SHUT_DOWN"):
        generation.generate(batch([[1]]))
