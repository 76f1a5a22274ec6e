"""With the README's command, a hang is found within minutes, and nothing that is merely slow is killed."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from simulation import stalls
from simulation.defaults import DIFFERENCES, launcher_defaults
from simulation.patching import simulated
from simulation.plan import draw
from simulation.stalls import FALSE_ALARM, HANGS, LONG_HANGS, RARE_HEARTBEATS

from trainer_hooks.cells.supervision import pace, writes


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


def stall_of(hang, **options):
    stall = stalls.simulate_hang(hang, 1, **RARE_HEARTBEATS, **options)
    assert stall.violation == ""
    return stall


def kills_in(events):
    return [event for event in events if event.kind in ("cell_dead", "manager_dead")]


def test_the_schedules_differ_from_the_readmes_command_only_as_listed():
    storage = SimpleNamespace(output_dir=Path("output"), save_dir=Path("save"))
    defaults = launcher_defaults()
    different = set()
    for seed in range(200):
        args = vars(draw(seed, default_timeouts=True).args(storage))
        different |= {
            name for name in defaults.keys() & args.keys() if (args[name] or None) != (defaults[name] or None)
        }
        assert args["heartbeat_interval"] * args["heartbeat_misses"] == 60.0
        assert "use_fault_tolerance" not in args
    assert different == DIFFERENCES.keys()
    assert defaults["heartbeat_interval"] * defaults["heartbeat_misses"] == 60.0


@pytest.mark.e2e
@pytest.mark.parametrize("name", HANGS)
def test_a_hang_costs_minutes_and_one_kill(name):
    stall = stall_of(HANGS[name])
    assert stall.detection_s <= 60 * (15 if name == "save" else 6) and not stall.ends_run
    kills = kills_in(stall.events)
    assert len(kills) == (name != "stopped router")
    assert all(event["stacks"] for event in kills if event.get("side") == "trainer")


@pytest.mark.e2e
@pytest.mark.parametrize("name", LONG_HANGS)
def test_a_hang_that_may_be_slowness_keeps_the_long_limit(name):
    long_s = 1200 if "trainer" in name else 3600
    assert long_s <= stall_of(LONG_HANGS[name]).detection_s <= long_s + 120


@pytest.mark.e2e
@pytest.mark.parametrize("seconds", [100.0, 900.0])
@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("trainer rank in a micro-batch", "cell_progress_timeout"),
        ("server in an offload", "cell_progress_timeout"),
        ("save", "cell_save_timeout"),
        ("stopped rollout manager", "rollout_manager_timeout"),
    ],
)
def test_an_explicit_option_wins(name, option, seconds, monkeypatch):
    monkeypatch.setattr(stalls.Rank, "_is_warm", True)  # Its first compilation would outlast the shorter limit.
    assert seconds - 20 <= stall_of(HANGS[name], **{option: seconds}).detection_s <= seconds + 90


@pytest.mark.e2e
def test_a_false_alarm_costs_one_retry():
    stall = stall_of(FALSE_ALARM)
    decisions = [event["decision"] for event in stall.events if event.kind == "decision"]
    assert len(kills_in(stall.events)) == 1 and decisions == ["commit", "discard", "commit"]


@pytest.mark.e2e
def test_a_cell_that_nothing_would_replace_keeps_the_long_limit():
    assert stall_of(HANGS["trainer rank in a micro-batch"], max_cell_restarts=0).detection_s >= 1200


@pytest.mark.e2e
def test_a_manager_keeps_the_long_limit_if_its_death_would_end_the_run():
    assert stall_of(HANGS["stopped rollout manager"], max_run_restarts=0).detection_s >= 3600


def alarms_in(seeds):
    for seed in seeds:
        alarms, violation, _ = stalls.simulate_slowness(seed, **RARE_HEARTBEATS)
        if alarms or violation:
            yield seed, violation, alarms


@pytest.mark.e2e
def test_nothing_slow_is_killed_or_repeated():
    assert list(alarms_in(range(40))) == []


#: By name, a reason to wait that is taken out.
REVERTED = {
    "a compiler runs": (stalls.Rank, "_is_compiling", lambda rank: False),
    "all cells are slow": (pace.Pace, "_is_healthy", lambda *_: True),
    "the storage stalls": (writes, "_storage_answers", lambda directories: True),
}


@pytest.mark.e2e
@pytest.mark.parametrize("name", REVERTED)
def test_the_slow_schedules_notice_a_missing_reason_to_wait(name, monkeypatch):
    monkeypatch.setattr(*REVERTED[name])
    assert next(alarms_in(range(40)), None) is not None
