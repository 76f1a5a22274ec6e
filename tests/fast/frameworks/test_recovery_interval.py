"""The measured interval of the recovery saves."""

import math
from types import SimpleNamespace

import pytest

from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints import recovery_interval
from trainer_hooks.frameworks.checkpoints.recovery_interval import DAY_S, SaveCosts, SaveTimer


@pytest.mark.parametrize("stall_s", [5.0, 60.0, 900.0])
@pytest.mark.parametrize("between_s", [DAY_S, 7 * DAY_S])
def test_synchronous_saves_follow_dalys_formula(stall_s, between_s):
    ratio = stall_s / (2 * between_s)
    period_s = math.sqrt(2 * stall_s * between_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - stall_s
    assert SaveCosts(30.0, stall_s).best_interval(between_s) == pytest.approx(period_s / 30.0, abs=1)


def test_an_asynchronous_save_gets_the_time_to_finish():
    assert [SaveCosts(1200.0, 10.0, write_s).best_interval(DAY_S) for write_s in (0.0, 1000.0, 5900.0)] == [1, 1, 5]


EVENTS = {
    "start": ("run_started", {}),
    "step": ("committed", {}),
    "save": ("checkpoint", {}),
    "death": ("cell_dead", {"side": "trainer"}),
    "stop": ("launch_ended", {"outcome": "stopped", "saved": 0}),
    "restart": ("launch_ended", {"outcome": "restarting", "saved": 0}),
    "loss": ("launch_ended", {"outcome": "failed", "unsaved": "no cell is left"}),
    "finish": ("run_finished", {}),
}


@pytest.mark.parametrize(
    ("story", "hours", "failures"),
    [
        ("", 0, 0),
        ("start step save stop start step finish", 5, 0),
        ("start step start step save", 3, 2),  # Both drivers were killed.
        ("start step death loss", 3, 1),
        ("start step save death restart start loss start", 5, 1),  # It was lucky. Failed starts lose no training.
        ("start step death step save restart stop", 5, 0),  # The other cell could save.
    ],
)
def test_the_failure_rate_counts_running_time_and_the_failures_that_lose_training(monkeypatch, story, hours, failures):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(recovery_interval, "time", SimpleNamespace(monotonic=lambda: clock.now))
    events = [Event(0, 3600.0 * hour, *EVENTS[word]) for hour, word in enumerate(story.split())]
    timer = SaveTimer()
    assert list(timer.counting_failures(events)) == events
    clock.now = 7200.0
    assert timer.between_failures_s == (DAY_S + 3600 * hours + 7200) / (1 + failures)


def saved_rollouts(monkeypatch, rollouts, step_s, stall_s, script_interval=None, completes=True):
    """Return the timer of a run of two roles, and the rollouts that get a recovery save. The first one compiles kernels."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(recovery_interval, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(SaveTimer, "between_failures_s", DAY_S)
    timer, saved = SaveTimer(), []
    for rollout in range(rollouts):
        clock.now += step_s(rollout) if rollout else 5000.0
        is_scripts = bool(script_interval) and (rollout + 1) % script_interval == 0
        for role in ("critic", "actor"):
            if timer.is_due(rollout) or is_scripts:
                clock.now += stall_s / 2
                timer.note_stall(rollout, stall_s / 2)
                if completes:
                    timer.note_save(role, stall_s / 2, 0.0)
                saved += [] if is_scripts else [rollout]
    assert saved[::2] == saved[1::2], "both roles save the same rollouts"
    return timer, saved[::2]


def test_the_first_save_measures_the_cost_and_steps_are_timed_without_their_saves(monkeypatch):
    timer, saved = saved_rollouts(monkeypatch, 25, lambda _: 1200.0, 900.0)
    assert timer.costs == SaveCosts(1200.0, 900.0, 0.0) and saved == [0, 10, 20]


def test_the_interval_counts_from_the_scripts_own_saves(monkeypatch):
    assert saved_rollouts(monkeypatch, 40, lambda _: 1200.0, 900.0, script_interval=15)[1] == [0, 10, 24, 39]
    assert saved_rollouts(monkeypatch, 40, lambda _: 1200.0, 900.0, script_interval=5)[1] == [0]


def test_the_interval_shrinks_as_responses_grow(monkeypatch):
    _, saved = saved_rollouts(monkeypatch, 60, lambda rollout: 300.0 if rollout < 30 else 3000.0, 60.0)
    assert saved[:3] == [0, 11, 22] and saved[-3:] == [57, 58, 59]


def test_saves_that_fail_are_tried_again_but_not_after_every_rollout(monkeypatch):
    assert saved_rollouts(monkeypatch, 25, lambda _: 1200.0, 1.0, completes=False)[1] == [0, 10, 20]


@pytest.mark.parametrize("async_save", [False, True])
def test_a_simulated_run_measures_its_times_and_predicts_its_goodput(async_save):
    from simulation import save_intervals
    from simulation.patching import simulated

    with simulated():
        run = save_intervals.simulate_interval(2, 300.0, async_save)
    expected = (1200.0, 22.0, 298.0) if async_save else (1200.0, 323.0, 0.0)
    assert (run.costs.step_s, run.costs.stall_s, run.costs.write_s) == pytest.approx(expected, abs=5)
    restart = save_intervals.START_S / DAY_S
    assert 1 - run.costs.loss(2, DAY_S) - restart == pytest.approx(run.goodput(DAY_S), abs=0.005)


def test_a_save_that_waits_for_a_long_background_write_does_not_kill_the_only_cell():
    """The write takes 45 minutes without a sign of progress, and the previous save has returned after seconds."""
    from simulation import save_intervals
    from simulation.patching import simulated

    with simulated():
        assert len(save_intervals.simulate_interval(1, 2700.0, async_save=True).checkpoints) >= 3
