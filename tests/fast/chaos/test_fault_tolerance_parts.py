"""Unit tests of failure handling that need no processes."""

from __future__ import annotations

import threading
import time
from typing import Any

from dist_utils import wait_for

from megatron_rollout.driver.cell import CellDead
from megatron_rollout.driver.dispatch import Dispatcher, Router
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams
from trainer_hooks.cells.supervision.health import DeathKind, death_of

# -- dispatcher ------------------------------------------------------------------------------------------------------


def test_a_kill_by_the_memory_monitor_is_reported_as_out_of_memory() -> None:
    import ray

    text = "Task was killed due to the node running low on memory.\nMemory on the node was 95.1%"
    cause = death_of(ray.exceptions.OutOfMemoryError(text))
    assert cause is not None and str(cause).startswith("out of memory: OutOfMemoryError: Task was killed")
    plain = death_of(ray.exceptions.ActorDiedError())
    assert plain is not None and plain.kind is DeathKind.EXIT
    late = death_of(TimeoutError("did not answer"))
    assert late is not None and late.kind is DeathKind.HANG
    assert death_of(ValueError("a bad batch")) is None, "it raised, and lives"


class Cell:
    """A rollout cell whose answers and death the test decides."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.got: list[str] = []
        self.answers: list[Any] = []
        self.dead = threading.Event()

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        self.got += [r.request_id for r in requests]

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Any]:
        if self.dead.wait(0.02):
            raise CellDead(f"server {self.index} died")
        items, self.answers = self.answers, []
        return items

    def abort(self, request_ids: list[str] | None = None) -> None: ...

    def answer(self) -> None:
        self.answers += [
            GenerationOutput(request_id=r, prompt_ids=(1,), output_ids=(2,), logprobs=(0.0,), finish_reason="stop")
            for r in self.got
        ]


def test_a_replacement_gets_nothing_before_its_refit_and_a_dead_cell_is_not_brought_up() -> None:
    cell, downs = Cell(0), []
    dispatcher = Dispatcher([cell], Router([0]), on_cell_down=lambda i, c: downs.append(i), may_recover=lambda: True)
    try:
        (output,) = dispatcher.submit([GenerationRequest("a", (1,), SamplingParams(max_new_tokens=1))])
        assert cell.got == ["a"]
        cell.dead.set()
        wait_for(lambda: downs == [0])
        dispatcher.cell_up(0)  # A refit finished just as the cell died.
        assert dispatcher.router.up == frozenset()
        replacement = Cell(0)
        dispatcher.attach(replacement)
        dispatcher.pump()
        assert replacement.got == [], "up, but without the weights"
        dispatcher.cell_up(0)
        assert replacement.got == ["a"]
        cell.answer()
        replacement.answer()
        assert output.result(60).finish_reason == "stop"
        time.sleep(0.1)
        assert downs == [0]
    finally:
        dispatcher.close()


def test_a_stale_cell_that_dies_is_reported_once() -> None:
    cell, downs = Cell(0), []
    dispatcher = Dispatcher([cell], Router([0]), on_cell_down=lambda i, c: downs.append(i), may_recover=lambda: True)
    try:
        dispatcher.cell_down(0, "refit failed")
        assert downs == [], "alive, but without the weights"
        cell.dead.set()
        wait_for(lambda: downs == [0])
        dispatcher.cell_died(cell, "again")
        assert downs == [0]
    finally:
        dispatcher.close()
