"""The last resort ends a recovery that keeps failing, and never work that is only slow or waits for GPUs."""

from types import SimpleNamespace

import pytest

from trainer_hooks.cells import recovery_deadline
from trainer_hooks.cells.recovery_deadline import RecoveryDeadline, RecoveryTimeout
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.frameworks.restart.losses import fatal_loss, loses_trainers

HOUR = 3600.0


class Work:
    """Runs attempts under a deadline of 30 minutes, on a clock of its own."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(recovery_deadline, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.deadline = RecoveryDeadline(CellTimeouts(), "the step", cells=4, can_restart=lambda: self.can_restart())
        self.can_restart = lambda: True

    def attempt(self, seconds, *, fails, failing=(), has_death=False):
        self.deadline.begin_attempt()
        self.now += seconds
        if fails:
            self.deadline.blame(failing)
            self.deadline.note_failure("the link is down", has_death=has_death)
        else:
            self.deadline.note_success()

    def fail_until_timeout(self, seconds, failing=()):
        """Return the error, and the time from the first failure until it."""
        first_failure = self.now + seconds
        with pytest.raises(RecoveryTimeout) as raised:
            for _ in range(1000):
                self.attempt(seconds, fails=True, failing=failing)
        return raised.value, self.now - first_failure


@pytest.fixture
def work(monkeypatch):
    return Work(monkeypatch)


@pytest.mark.parametrize(
    ("usual_s", "failed_s", "timeout_s"), [(60.0, 100.0, 1900.0), (HOUR, 100.0, 10900.0), (60.0, HOUR, 4 * HOUR)]
)
def test_the_timeout_is_30_minutes_or_three_times_an_attempt(work, usual_s, failed_s, timeout_s):
    work.attempt(usual_s, fails=False)
    assert work.fail_until_timeout(failed_s)[1] == timeout_s


def test_slow_attempts_and_waits_for_gpus_do_not_time_out(work):
    work.attempt(60.0, fails=False)
    for _ in range(10):
        work.attempt(10.0, fails=True)
        with work.deadline.paused():
            work.now += 5 * HOUR
    work.attempt(8 * HOUR, fails=True)
    work.attempt(24 * HOUR, fails=False)
    work.attempt(60.0, fails=False)
    assert work.fail_until_timeout(100.0)[1] == 1900.0, "a success starts the count anew"


def test_the_probes_of_a_diagnosis_do_not_use_up_the_timeout(work):
    work.attempt(45.0, fails=False)
    work.attempt(45.0, fails=True)
    for _ in range(63):
        with work.deadline.paused():
            work.now += 480.0
    assert work.fail_until_timeout(100.0)[1] == 1800.0


def test_attempts_that_cost_a_cell_are_counted_and_not_timed(work):
    work.attempt(60.0, fails=True)
    for _ in range(34):
        work.attempt(HOUR, fails=True, has_death=True)
    work.attempt(60.0, fails=True)
    with pytest.raises(RecoveryTimeout, match="the step has lost a cell in 35 attempts"):
        work.attempt(1.0, fails=True, has_death=True)
    work.attempt(60.0, fails=False)
    work.attempt(1.0, fails=True, has_death=True)


def test_a_run_that_cannot_restart_keeps_trying_for_four_hours(work, caplog):
    work.can_restart = lambda: False
    for _ in range(2):
        assert work.fail_until_timeout(100.0)[1] == 1900.0 + 4 * HOUR
        work.attempt(60.0, fails=False)
    assert "no checkpoint and cannot save one now, so it keeps trying for 14400 s" in caplog.text


def test_a_run_stops_trying_once_it_can_restart(work):
    work.can_restart = lambda: work.now > 2 * HOUR
    assert work.fail_until_timeout(100.0)[1] == 2 * HOUR


def test_the_error_names_the_failing_parties_and_leads_to_a_save_and_a_restart(work):
    work.attempt(1.0, fails=True, failing=["trainer cell 0"])
    error, _ = work.fail_until_timeout(500.0, ["trainer cell 1", "rollout server 3", "rollout server 3"])
    assert fatal_loss(error) == (
        "the step has failed 5 times in 2000 s, which exceeds --recovery-timeout. Most failures: rollout server 3: 8; "
        "trainer cell 1: 4; trainer cell 0: 1. Last error: the link is down"
    )
    assert not loses_trainers(error)
