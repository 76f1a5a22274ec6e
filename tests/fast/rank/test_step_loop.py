"""The step loop with a real engine: requests from other threads, commands between steps, and error reporting."""

from __future__ import annotations

from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from dist_utils import RankPool

WAIT_S = 120.0


def _loop_case(rank: int, world: int, checkpoint: str, tp: int) -> dict[str, Any]:
    from megatron_ranks import build_rank, end, start_loop

    from megatron_rollout.types import CommandError, GenerationRequest, OtherRankFailed, SamplingParams

    rollout = build_rank(checkpoint, tp=tp)

    def fail(error: Exception) -> Any:
        raise error

    if rank == 1:  # These commands fail on one rank only.
        rollout.do_half = lambda: fail(RuntimeError("rank 1 cannot"))
        rollout.do_wrong = lambda: fail(ValueError("no such layer"))
    else:
        rollout.do_half = lambda: "leader can"
        rollout.do_wrong = lambda: fail(OtherRankFailed("somebody"))
    loop = start_loop(rollout)
    if rank:
        loop.join(WAIT_S)
        return {"ended": not loop.is_alive()}
    result: dict[str, Any] = {}
    sampling = SamplingParams(temperature=0, max_new_tokens=12)
    deltas: list[int] = []
    futures = loop.submit([GenerationRequest(f"a{i}", (1, 2, 3 + i), sampling) for i in range(6)])
    [streamed] = loop.submit([GenerationRequest("s", (4, 5), sampling)], lambda d: deltas.extend(d.output_ids))
    result["version"] = loop.call("set_weight_version", version=3).result(WAIT_S)
    outputs = [f.result(WAIT_S) for f in futures]
    result["lengths"] = {len(o.output_ids) for o in outputs}
    result["streamed"] = deltas == list(streamed.result(WAIT_S).output_ids)[: len(deltas)] and len(deltas) >= 11
    loop.call("pause").result(WAIT_S)
    [held] = loop.submit([GenerationRequest("held", (9, 9), sampling)])
    result["paused"] = not held.done()
    result["twice"] = str(loop.submit([GenerationRequest("held", (9, 9), sampling)])[0].exception(0))
    loop.abort(["held"])
    result["aborted"] = held.result(WAIT_S).finish_reason
    loop.call("resume").result(WAIT_S)
    wrong = ValueError if world > 1 else OtherRankFailed
    calls = (("no_such_command", ValueError), ("half", CommandError if world > 1 else None), ("wrong", wrong))
    for name, expected in calls:
        try:
            value = loop.call(name).result(WAIT_S)
            result[name] = value
        except Exception as error:  # The test checks the exception's type.
            result[name] = (expected is not None and isinstance(error, expected), str(error))
    last = loop.submit([GenerationRequest("last", (1,), sampling)])[0].result(WAIT_S)
    result["versions"] = last.weight_versions
    end(loop)
    result["ended"] = not loop.is_alive()
    return result


def test_step_loop_on_one_rank(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_loop_case, str(checkpoints["llama"]), 1)
    assert result["lengths"] == {12}
    assert result["streamed"] and result["paused"] and result["ended"]
    assert result["aborted"] == "abort" and result["twice"] == "request id 'held' is in flight already"
    assert result["no_such_command"][0]
    assert result["half"] == "leader can"
    assert result["versions"] == ((0, 3),)


def test_two_ranks_stay_in_lockstep(two_ranks: RankPool, checkpoints: dict[str, Path]) -> None:
    result, follower = two_ranks.run(_loop_case, str(checkpoints["llama"]), 2)
    assert result["lengths"] == {12}
    assert result["streamed"] and result["paused"] and result["ended"] and follower["ended"]
    assert result["no_such_command"][0]
    assert result["half"][0] and "rank 1" in result["half"][1] and "cannot" in result["half"][1]
    assert result["wrong"] == (True, "rank 1: ValueError: no such layer"), "the cause, and that the caller was wrong"


def _failure_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from megatron_ranks import build_rank, start_loop

    from megatron_rollout.types import EngineFailed, GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint)

    def broken() -> None:
        raise FloatingPointError("the logits are not finite")

    rollout.engine.step = broken
    loop = start_loop(rollout)
    futures = loop.submit([GenerationRequest(f"x{i}", (1,), SamplingParams(max_new_tokens=4)) for i in range(3)])
    causes = []
    for future in futures:
        error = future.exception(WAIT_S)
        causes.append((isinstance(error, EngineFailed), str(error)))
    loop.join(WAIT_S)
    late = str(loop.submit([GenerationRequest("late", (1,))])[0].exception(0))
    command = loop.call("ping").exception(WAIT_S)
    return {"causes": causes, "late": late, "command": isinstance(command, EngineFailed)}


def test_an_engine_error_fails_every_request_with_its_cause(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_failure_case, str(checkpoints["llama"]))
    assert all(right and "logits are not finite" in cause for right, cause in result["causes"])
    assert "logits are not finite" in result["late"]
    assert result["command"]


def _pause_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import threading
    import time

    from megatron_ranks import build_rank, end, start_loop

    from megatron_rollout.http.leader import LeaderClient
    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint)
    loop = start_loop(rollout)
    client = LeaderClient(loop)
    sampling = SamplingParams(max_new_tokens=100, ignore_eos=True)
    runs = threading.Event()

    def slow(delta: Any) -> None:
        """Delay the step loop, so that the pause arrives before the last token."""
        runs.set()
        time.sleep(0.1)

    running = client.submit(GenerationRequest("running", (1, 2), sampling), slow)
    assert runs.wait(WAIT_S)
    client.call("pause", mode="in_place").result(WAIT_S)
    result = {"held": client.call("flush_cache").result(WAIT_S)}
    queue_command, slipped = loop.call, []

    def call(name: str, **arguments: Any) -> Any:
        if name == "pause":  # A request arrives just before the pause.
            slipped.append(client.submit(GenerationRequest("slipped in", (3, 4), sampling)))
        return queue_command(name, **arguments)

    loop.call = call  # type: ignore[method-assign]
    client.call("pause", mode="abort").result(WAIT_S)
    result["ended"] = [future.result(WAIT_S).finish_reason for future in (running, *slipped)]
    late = client.submit(GenerationRequest("late", (5, 6), sampling))
    result["flushed"] = client.call("flush_cache").result(WAIT_S)
    client.call("resume").result(WAIT_S)
    result["late"] = late.result(WAIT_S).finish_reason
    end(loop)
    return result


def test_requests_that_come_during_a_pause_do_not_hold_the_cache(
    one_rank: RankPool, checkpoints: dict[str, Path]
) -> None:
    (result,) = one_rank.run(_pause_case, str(checkpoints["llama"]))
    assert result == {"held": False, "ended": ["abort", "abort"], "flushed": True, "late": "length"}


def test_commands_that_cannot_reach_the_followers_fail_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch.distributed as dist

    from megatron_rollout.rank.step_loop import StepLoop
    from megatron_rollout.types import EngineFailed

    def lost(loop: StepLoop) -> None:
        raise ConnectionError("a follower is gone")

    monkeypatch.setattr(StepLoop, "_share", lost)
    rank: Any = SimpleNamespace(engine=SimpleNamespace(suspended=False, has_work=False), paused=False)
    rank.cell_group = SimpleNamespace(size=lambda: 2, rank=lambda: 0)
    loop = StepLoop(rank, dist.HashStore())
    answers = [loop.call("ping"), loop.call("pause")]
    loop.start()
    for answer in answers:
        with pytest.raises(EngineFailed, match="a follower is gone"):
            answer.result(WAIT_S)


@pytest.mark.parametrize(("prompt_tokens", "counts"), [(8, [32, 8, 0]), (2**17, [4] * 10 + [0]), (2**20, [1] * 40)])
def test_a_step_takes_fewer_samples_if_their_prompts_are_long(prompt_tokens: int, counts: list[int]) -> None:
    from megatron_rollout.rank.step_loop import _Command, _take_for_a_step

    commands: SimpleQueue[_Command] = SimpleQueue()
    for _ in range(40):
        commands.put(_Command("add", {"requests": [SimpleNamespace(prompt_ids=range(prompt_tokens))]}))
    assert [len(_take_for_a_step(commands, 0.0)) for _ in counts] == counts
