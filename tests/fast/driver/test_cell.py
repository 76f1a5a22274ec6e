"""The driver's cell handle: result delivery, and cleanup after a failed start."""

from __future__ import annotations

import threading
import time
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from cells_threads import Threads

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.runtime.threads import take_all
from megatron_rollout.types import CellFailed, GenerationRequest


def test_results_arrive_once_and_in_order() -> None:
    outbox, count = SimpleQueue[Any](), 200
    outputs = [GenerationRequest(str(i), (i,)).ended("abort") for i in range(count)]
    sender = threading.Thread(target=lambda: [outbox.put(output) for output in outputs])
    sender.start()
    got = []
    until = time.monotonic() + 60
    while len(got) < count and time.monotonic() < until:
        got += take_all(outbox, 5.0)
    sender.join()
    assert got == outputs and take_all(outbox, 0.0) == []


def test_collect_returns_as_soon_as_a_result_arrives() -> None:
    outbox = SimpleQueue[Any]()
    threading.Timer(0.05, outbox.put, [CellFailed("gone")]).start()
    assert take_all(outbox, 60.0) == [CellFailed("gone")]


def test_early_finish_keeps_partial_output() -> None:
    request = GenerationRequest("r", (1, 2), output_ids=(3,), logprobs=(-0.5,), weight_versions=((0, 4),))
    output = request.ended("error", error="out of memory", cell=2)
    assert (output.output_ids, output.logprobs, output.weight_versions) == ((3,), (-0.5,), ((0, 4),))
    assert (output.finish_reason, output.error, output.cell) == ("error", "out of memory", 2)


@pytest.mark.parametrize("step", ["serve_world_store", "join_world", "start_rollout"])
def test_a_cell_that_does_not_start_leaves_no_process(step: str) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise RuntimeError("no world")

    with Threads() as threads:
        cell = RolloutCell(0, threads.actors(2))
        setattr(cell.leader.worker, step, fail)
        with pytest.raises(RuntimeError, match="no world"):
            cell.start(SimpleNamespace(), timeout_s=60.0)  # type: ignore[arg-type]
        assert all(actor.worker.dead.is_set() for actor in cell.actors)
