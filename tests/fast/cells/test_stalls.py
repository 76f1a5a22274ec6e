"""With the README's command, a hang is found within minutes, and nothing that is merely slow is killed."""

import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from simulation import hangs, healthy, slowness, timed
from simulation.defaults import DIFFERENCES, launcher_defaults
from simulation.hangs import FALSE_ALARM, HANGS, LONG_HANGS
from simulation.patching import simulated
from simulation.plan import draw
from simulation.timed import SLOWER_HEARTBEATS

from trainer_hooks.cells.supervision import pace, save_watch
from trainer_hooks.cells.supervision.health import Pulse
from trainer_hooks.frameworks.options.timeouts import cell_timeouts, command_limit


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


def stall_of(hang, **options):
    stall = hangs.simulate_hang(hang, 1, **SLOWER_HEARTBEATS, **options)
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
    assert stall.detection_s <= 60 * (15 if "save" in name else 6) and not stall.ends_run
    kills = kills_in(stall.events)
    assert len(kills) == (name != "stopped router")
    assert all(event["stacks"] for event in kills if event.get("side") == "trainer")


@pytest.mark.e2e
@pytest.mark.parametrize("name", LONG_HANGS)
def test_a_hang_that_may_be_slowness_keeps_the_long_limit(name):
    long_s = 1200 if "trainer" in name else 1500 if "manager" in name else 3600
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
    monkeypatch.setattr(timed.Rank, "_is_warm", True)  # Its first compilation would outlast the shorter limit.
    assert seconds - 20 <= stall_of((HANGS | LONG_HANGS)[name], **{option: seconds}).detection_s <= seconds + 90


@pytest.mark.e2e
def test_the_only_cell_gets_ten_minutes_if_it_stops_in_a_save():
    assert 600 <= stall_of(hangs.Hang("stopped save", "request", cells=1)).detection_s <= 720  # Its peer writes on.


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("rollout", "save_s", "seconds", "limit_s"),
    [(1, 20, None, 600), (1, 150, None, None), (1, 500, None, 3600), (0, 30, None, 3600), (1, 150, 900.0, 900)],
)
def test_the_only_cell_gets_ten_times_its_slowest_save_while_the_storage_answers(
    rollout, save_s, seconds, limit_s, monkeypatch
):
    plan = hangs.timed_plan
    monkeypatch.setattr(hangs, "timed_plan", lambda *given, **named: replace(plan(*given, **named), save_s=save_s))
    stall = stall_of(hangs.Hang("save", "request", rollout, cells=1), cell_save_timeout=seconds)
    limit_s = limit_s or 10 * next(event["seconds"] for event in stall.events if event.kind == "checkpoint")
    assert limit_s - 20 <= stall.detection_s - save_s <= limit_s + 120  # The other rank still writes its shard.


@pytest.mark.e2e
def test_a_false_alarm_costs_one_retry():
    stall = stall_of(FALSE_ALARM)
    discards = [str(event["votes"]) for event in stall.events if event.get("decision") == "discard"]
    retries = [votes for votes in discards if "starting over" not in votes]  # That is for the replacement's sake.
    assert len(kills_in(stall.events)) == len(retries) == 1 and not stall.ends_run


def test_what_nothing_would_replace_keeps_the_long_limit():
    args = SimpleNamespace(**launcher_defaults() | {"max_cell_restarts": 0})
    timeouts = cell_timeouts(args)
    assert timeouts.progress_margin_s == timeouts.save_margin_s == command_limit(args).margin_s == math.inf
    assert command_limit(SimpleNamespace(**launcher_defaults(), rollout_external=True)).margin_s == math.inf


def test_no_margin_follows_the_cross_cell_timeout():
    usual, halved = (SimpleNamespace(**launcher_defaults() | {"cross_cell_timeout": seconds}) for seconds in (120, 60))
    assert replace(cell_timeouts(halved), collective_s=120) == cell_timeouts(usual)
    assert command_limit(halved).margin_s == command_limit(usual).margin_s


@pytest.mark.e2e
@pytest.mark.parametrize("name", healthy.CASES)
def test_a_healthy_run_that_is_slow_in_an_odd_way_loses_nothing(name):
    alarms, violation, counts = healthy.simulate_case(case := healthy.CASES[name])
    assert (alarms, violation, counts["compilations"]) == ([], "", len(case.compilations))


@pytest.mark.e2e
def test_a_save_that_shows_nothing_for_far_longer_than_the_earlier_ones_costs_one_cell():
    alarms, violation, _ = healthy.simulate_case(healthy.LATE_SLOW_SAVE)
    assert ([alarm["cause"] for alarm in alarms], violation) == (["stalled_save"], "")


def alarms_in(seeds):
    for seed in seeds:
        alarms, violation, _ = slowness.simulate_slowness(seed, **SLOWER_HEARTBEATS)
        if alarms or violation:
            yield seed, violation, alarms


@pytest.mark.e2e
def test_nothing_slow_is_killed_or_repeated():
    assert list(alarms_in(range(40))) == []


#: By name, a reason to wait that is taken out.
REVERTED = {
    "a compiler runs late": (timed.Rank, "_is_compiling", lambda rank: rank._compiles and not rank._is_warm),
    "all cells are slow": (pace.HangTimeouts, "_is_healthy", lambda *_: True),
    "a save keeps the GIL": (Pulse, "is_saving", property(lambda _: False, lambda *_: None)),
    "the storage stalls": (save_watch, "_storage_answers", lambda directories: True),
}


@pytest.mark.e2e
@pytest.mark.parametrize("name", REVERTED)
def test_the_slow_schedules_notice_a_missing_reason_to_wait(name, monkeypatch):
    monkeypatch.setattr(*REVERTED[name])
    assert next(alarms_in(range(40)), None) is not None
