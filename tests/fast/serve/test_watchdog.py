"""The watchdog's limits on a virtual clock, and the signal that begins a drain."""

import signal
import subprocess
import sys

import pytest

from megatron_rollout.rank.progress import HEARTBEAT_S, Activity, Progress
from megatron_rollout.serve.args import WATCHDOG_S
from megatron_rollout.serve.serving import first_sigterm
from megatron_rollout.serve.watchdog import Watchdog

IDLE, STEP, COMPILING, COMMAND = Activity
HOUR = 3600


def seconds_until_kill(watchdog, *activities, most=HOUR, turn=1):
    """Let each rank report its activity once per second, and return when the watchdog fires, or None."""
    for second in range(1, most + 1):
        for rank, activity in enumerate(activities):
            watchdog.hear(rank, Progress(turn, activity))
        if watchdog.check(1.0):
            return second
    return None


@pytest.mark.parametrize("activities", [(STEP, STEP), (IDLE, IDLE), (COMMAND, IDLE), (COMMAND, STEP)])
def test_by_default_five_minutes_are_safe_and_a_hang_is_noticed_within_six(activities):
    assert 310 < seconds_until_kill(Watchdog(range(2), WATCHDOG_S), *activities) <= 355


def test_a_compiler_gets_twenty_minutes():
    assert seconds_until_kill(Watchdog(range(2), WATCHDOG_S), COMPILING, STEP) == 1201


def test_a_rank_that_has_never_reported_is_noticed():
    assert seconds_until_kill(Watchdog(range(1), 10)) == 10 + HEARTBEAT_S + 1


def test_commands_do_not_count_and_the_next_step_has_its_whole_limit():
    watchdog = Watchdog(range(2), 10)
    assert seconds_until_kill(watchdog, COMMAND, COMMAND) is None
    assert seconds_until_kill(watchdog, STEP, STEP) == 11


def test_pipeline_stages_may_compile_one_after_another_within_a_step():
    watchdog = Watchdog(range(3), 10)
    for activities in [(COMPILING, STEP, STEP), (STEP, COMPILING, STEP), (STEP, STEP, COMPILING)]:
        assert seconds_until_kill(watchdog, *activities, most=300) is None
    assert seconds_until_kill(watchdog, STEP, STEP, STEP) == 11


@pytest.mark.parametrize(("activity", "turn_s"), [(STEP, 9), (IDLE, int(HEARTBEAT_S) + 1)])
def test_slow_steps_and_long_pauses_do_not_add_up(activity, turn_s):
    watchdog = Watchdog(range(1), 10)
    for turn in range(100):
        assert seconds_until_kill(watchdog, activity, most=turn_s, turn=turn) is None


def test_a_longer_timeout_also_applies_to_compilers():
    assert seconds_until_kill(Watchdog(range(1), 1800), COMPILING) == 1801


def test_a_pause_of_the_whole_node_kills_nothing():
    watchdog = Watchdog(range(1), 10)
    watchdog.hear(0, Progress(1, STEP))
    assert not watchdog.check(HOUR)


@pytest.mark.parametrize("catch", [True, False])
def test_only_the_first_sigterm_asks_for_a_drain(catch):
    ends = []
    before = signal.signal(signal.SIGTERM, lambda *_: ends.append(True))
    try:
        with first_sigterm(catch=catch) as stop:
            signal.raise_signal(signal.SIGTERM)
            assert (stop.is_set(), len(ends)) == (catch, not catch)
            signal.raise_signal(signal.SIGTERM)
            assert len(ends) == 2 - catch
    finally:
        signal.signal(signal.SIGTERM, before)


def test_stacks_are_offered_by_a_python_that_lacks_memfd_create():
    program = """
import os, signal
vars(os).pop("memfd_create", None)
from megatron_rollout.runtime.stacks import offer_stacks
file = offer_stacks()
signal.raise_signal(signal.SIGUSR2)
path = f"/proc/self/fd/{file.descriptor}"
print(os.get_inheritable(file.descriptor), os.readlink(path), open(path).read())
"""
    said = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120)
    assert said.startswith("False /memfd:stacks") and "line 6 in <module>" in said
