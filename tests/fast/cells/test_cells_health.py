"""Failure detection from heartbeats and progress counters."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
import ray
import torch
from cells_threads import Threads

from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.supervision import health
from trainer_hooks.cells.supervision.health import Beat, CellTimeouts, DeathCause, DeathKind, Heartbeat, Pulse, death_of

TIMES = CellTimeouts(heartbeat_s=1, heartbeat_misses=3, progress_s=10, checkpoint_s=25)


def deaths(pulse: Pulse, turns: int, beat: Beat | None = None) -> list[tuple[int, DeathCause]]:
    """Repeat one heartbeat for `turns` seconds, and return (turn, cause) for each verdict of death."""
    judged = [(turn, pulse.judge(beat, 1.0)) for turn in range(1, turns + 1)]
    return [(turn, cause) for turn, cause in judged if cause is not None]


def test_three_missed_heartbeats_in_a_row_are_a_death() -> None:
    pulse = Pulse(TIMES)
    assert pulse.judge((5, "working", ""), 1.0) is None
    turn, cause = deaths(pulse, 5)[0]
    assert (turn, cause.kind) == (3, DeathKind.NO_HEARTBEAT)


def test_misses_that_are_not_in_a_row_do_not_add_up() -> None:
    pulse = Pulse(TIMES)
    for counter in range(20):
        assert pulse.judge((counter, "working", ""), 1.0) is None
        assert deaths(pulse, 2) == []


def test_a_cell_with_heartbeats_but_no_progress_is_declared_hung() -> None:
    stuck, waits = Pulse(TIMES), Pulse(TIMES)
    turn, cause = deaths(stuck, 15, (7, "working", "backward"))[0]
    assert (turn, cause.kind) == (11, DeathKind.HANG)
    assert cause.detail == "no progress in phase 'backward' for 10 s"
    assert deaths(waits, 15, (7, "waiting", "backward")) == [], "it waits for the other and is not the one to blame"


def test_progress_idleness_and_a_change_of_phase_reset_the_progress_deadline() -> None:
    pulse = Pulse(TIMES)
    for counter in range(5):
        assert deaths(pulse, 9, (counter, "working", "")) == []
    assert deaths(pulse, 30, (4, "idle", "")) == []
    assert deaths(pulse, 9, (4, "working", "forward")) == []
    assert deaths(pulse, 9, (4, "working", "backward")) == []
    # Time spent waiting does not count toward the progress timeout.
    assert deaths(pulse, 30, (4, "waiting", "backward")) == []
    assert deaths(pulse, 9, (4, "working", "backward")) == []


def test_a_cell_does_not_hang_while_one_of_its_stages_waits_for_another_cell() -> None:
    pulse = Pulse(CellTimeouts(heartbeat_s=1.0, progress_s=3.0))
    beat = health._of_cell([(7, "working", "train"), (7, "waiting", health.Phase.CROSS_CELL)])
    assert [pulse.judge(beat, 1.0) for _ in range(10)] == [None] * 10


def test_a_phase_can_have_its_own_deadline() -> None:
    turn, cause = deaths(Pulse(TIMES), 40, (1, "working", "checkpoint"))[0]
    assert turn == 26 and "25 s" in cause.detail


def test_a_pause_of_the_driver_does_not_count_against_the_cells() -> None:
    pulse = Pulse(TIMES)
    assert pulse.judge((1, "working", ""), 1.0) is None
    assert pulse.judge(None, 3600.0) is None, "one miss, not three thousand, and two beats' time"


def test_a_silent_process_is_found_soon() -> None:
    assert CellTimeouts().detection_s <= 2.0


def test_pure_modules_import_neither_ray_nor_torch() -> None:
    cells = ["quorum", "supervision.health", "supervision.fleet"]
    modules = [f"trainer_hooks.cells.{name}" for name in cells]
    modules += [
        "trainer_hooks.events.log",
        "trainer_hooks.audit",
        "trainer_hooks.view.dashboard",
        "megatron_rollout.driver.dispatch",
    ]
    code = f"import sys, {', '.join(modules)}; print([m for m in ('ray', 'torch') if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


def test_ranks_are_polled_in_turn_and_a_silent_one_until_it_is_declared_dead() -> None:
    asked: list[int] = []

    def rank(number: int, *, stopped: bool = False) -> Any:
        def beat() -> Future[Beat]:
            asked.append(number)
            answer: Future[Beat] = Future()
            if not stopped:
                answer.set_result((len(asked), "working", "train"))
            return answer

        return SimpleNamespace(beat=SimpleNamespace(remote=beat))

    with Threads():
        heartbeat = Heartbeat([rank(0), rank(1)], [("elsewhere", 1)] * 2, TIMES)
        assert [heartbeat.check() for _ in range(4)] == [None] * 4 and asked == [0, 1, 0, 1, 0]
        asked.clear()
        heartbeat = Heartbeat([rank(0), rank(1, stopped=True)], [("elsewhere", 1)] * 2, TIMES)
        causes = [heartbeat.check() for _ in range(4)]
    assert causes[:3] == [None] * 3 and asked == [0, 1]
    assert causes[3] is not None and causes[3].kind is DeathKind.NO_HEARTBEAT


@pytest.mark.parametrize("with_metrics", [False, True])
def test_forward_and_backward_of_a_micro_batch_are_progress(with_metrics):
    """The frameworks' models return their output, while the built-in trainer's returns the loss and metrics."""

    class Model(torch.nn.Linear):
        def forward(self, x):
            loss = super().forward(x).sum()
            return (loss, {}) if with_metrics else loss

    rank, model = CellRank(), Model(2, 1)
    rank.progress = 0
    rank.watch_model(model)
    found = model(torch.ones(2))
    assert rank.progress == 1
    (found[0] if with_metrics else found).backward()
    assert rank.progress == 2


def test_a_rank_that_reports_another_actors_death_is_alive() -> None:
    died = ray.exceptions.ActorDiedError()
    passed_on = ray.exceptions.RayTaskError("push", "", died).as_instanceof_cause()
    assert isinstance(passed_on, ray.exceptions.RayActorError)
    assert death_of(passed_on) is None
    assert death_of(died).kind is DeathKind.EXIT
