"""The lifecycle of a real engine: KV cache modes with requests in flight, sleep and wake, and weight offloading."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool


def _in_flight_case(rank: int, world: int, checkpoint: str, mode: str, sleep: bool) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain
    from tiny_models import random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint, kv_cache_management_mode=mode)
    engine = rollout.engine

    def add() -> None:
        for i, prompt in enumerate(random_prompts(20)):  # This is four more than the engine's batch size.
            engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(max_new_tokens=10 + i, seed=i)))

    add()
    undisturbed = drain(engine)
    add()
    early = {}
    for _ in range(6):
        early.update({o.request_id: o for o in engine.step().finished})
    for _ in range(2):  # Every command is idempotent.
        rollout.do_suspend()
        if sleep:
            rollout.do_release_memory()
    suspended = engine.suspended
    for _ in range(2):
        rollout.updates.complete("3")
        rollout.do_resume_memory()
    outputs = early | drain(engine)
    return {
        "suspended": suspended,
        "tokens": [outputs[k].output_ids == undisturbed[k].output_ids for k in undisturbed],
        "logprobs": max(
            abs(a - b) for k, o in outputs.items() for a, b in zip(o.logprobs, undisturbed[k].logprobs, strict=True)
        ),
        "lengths": [len(outputs[str(i)].output_ids) for i in range(20)],
        "spans": sorted({o.weight_versions for o in outputs.values()}),
    }


@pytest.mark.e2e
@pytest.mark.parametrize("sleep", [False, True], ids=["refit", "sleep"])
@pytest.mark.parametrize("mode", ["persist", "offload", "recompute"])
def test_requests_in_flight_survive_a_suspend_in_every_kv_mode(
    one_rank: RankPool, checkpoints: dict[str, Path], mode: str, sleep: bool
) -> None:
    (result,) = one_rank.run(_in_flight_case, str(checkpoints["qwen3"]), mode, sleep)
    assert result["suspended"]
    assert all(result["tokens"])
    assert result["logprobs"] < 1e-4
    assert result["lengths"] == [10 + i for i in range(20)]
    assert result["spans"] == [((0, 0), (6, 3)), ((0, 3),)], "running ones change version at their 7th token"


def _left_asleep_case(rank: int, world: int, checkpoint: str, mode: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint, kv_cache_management_mode=mode)
    engine = rollout.engine

    def add(name: str) -> None:
        engine.add(GenerationRequest(name, (1, 2, 3), SamplingParams(temperature=0, max_new_tokens=8)))

    for name in ("early", "stays"):
        add(name)
    for _ in range(3):
        engine.step()
    rollout.do_release_memory()
    add("late")
    left = {o.request_id: len(o.output_ids) for o in engine.abort(["early", "late"])}
    rollout.do_resume_memory()
    return {"left": left, "finished": {name: len(o.output_ids) for name, o in drain(engine).items()}}


@pytest.mark.parametrize("mode", ["persist", "offload", "recompute"])
def test_a_request_can_be_aborted_while_the_cell_sleeps(
    one_rank: RankPool, checkpoints: dict[str, Path], mode: str
) -> None:
    (result,) = one_rank.run(_left_asleep_case, str(checkpoints["qwen3"]), mode)
    assert result == {"left": {"early": 3, "late": 0}, "finished": {"stays": 8}}


def _cache_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint, enable_prefix_caching=True, block_size_tokens=16)
    engine, prompt = rollout.engine, tuple(range(1, 70))
    cached = []
    for turn in range(3):
        if turn == 2:
            rollout.updates.refit(1, lambda: None, lambda: None)
        engine.add(GenerationRequest(str(turn), prompt, SamplingParams(temperature=0, max_new_tokens=20)))
        output = drain(engine)[str(turn)]
        cached.append(output.cached_tokens)
    # This request is preempted partway and prefilled again.
    engine.add(GenerationRequest("retracted", prompt, SamplingParams(temperature=0, max_new_tokens=20)))
    for _ in range(5):
        engine.step()
    rollout.do_pause("retract")
    rollout.do_resume()
    return {"cached": cached, "same": drain(engine)["retracted"].output_ids == output.output_ids}


def test_a_refit_drops_the_prefix_cache(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_cache_case, str(checkpoints["llama"]))
    assert result["cached"] == [0, 64, 0]
    assert result["same"]


def memory_in_use() -> int:
    """Return the resident memory of this process in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def _sleep_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import gc

    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(
        checkpoint, releasable_weights=True, kv_cache_management_mode="recompute", buffer_size_gb=0.1, max_requests=8
    )
    first = next(iter(rollout.model.parameters()))

    def tokens(name: str) -> tuple[int, ...]:
        rollout.engine.add(GenerationRequest(name, (1, 2, 3), SamplingParams(max_new_tokens=8, seed=1)))
        return drain(rollout.engine)[name].output_ids

    expected = tokens("before")
    asleep, awake, same = [], [], []
    for cycle in range(12):
        rollout.do_release_memory(("cuda_graph", "kv_cache", "weights"))  # Miles and slime use this order.
        gc.collect()
        asleep.append((memory_in_use(), first.untyped_storage().nbytes()))
        rollout.do_resume_memory(("weights",))
        rollout.do_resume_memory(("kv_cache", "cuda_graph"))
        same.append(tokens(f"after {cycle}") == expected)
        awake.append(memory_in_use())
    return {"asleep": asleep, "awake": awake, "same": same}


@pytest.mark.e2e
def test_ten_sleep_cycles_leak_no_memory(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_sleep_case, str(checkpoints["llama"]))
    assert all(result["same"])
    assert {size for _, size in result["asleep"]} == {0}, "the weights' memory is given back"
    for series in (result["awake"][2:], [total for total, _ in result["asleep"][2:]]):
        assert max(series) <= 1.02 * min(series), f"memory in use over ten cycles: {series}"


def _deferred_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint, load_weights=False)
    engine = rollout.engine
    before = (engine.built, engine.has_work, rollout.has_weights)
    try:
        engine.check(GenerationRequest("early", (1,)))
        refused = ""
    except ValueError as error:
        refused = str(error)
    rollout.do_randomize_weights(version=2)
    engine.add(GenerationRequest("a", (1, 2), SamplingParams(max_new_tokens=4)))
    output = drain(engine)["a"]
    return {"before": before, "refused": refused, "built": engine.built, "spans": output.weight_versions}


def test_an_engine_without_weights_starts_at_the_first_refit(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_deferred_case, str(checkpoints["llama"]))
    assert result["before"] == (False, False, False)
    assert "no weights yet" in result["refused"]
    assert result["built"] and result["spans"] == ((0, 2),)
