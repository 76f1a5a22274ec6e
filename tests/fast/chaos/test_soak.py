"""The soak test's kill schedule and its comparison of runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.cli import KILLS, curve_distance, heals, random_kills
from trainer_hooks.cells.faults import parse_fault
from trainer_hooks.events.log import EventLog, read_events


def test_random_kills_hit_both_sides_in_separate_rollouts_and_are_seeded() -> None:
    kills = random_kills(200, seed=1)
    assert kills == random_kills(200, seed=1) != random_kills(200, seed=2)
    assert len({fault.rollout for fault in kills}) == KILLS and {fault.rollout for fault in kills} <= set(range(1, 199))
    assert {(fault.side, fault.cell) for fault in kills} == {(s, c) for s in ("trainer", "rollout") for c in (0, 1)}
    assert all(parse_fault(str(fault)) == fault and fault.kills for fault in kills)
    with pytest.raises(ValueError, match=f"--soak {KILLS}: .* give {KILLS + 2} or more"):
        random_kills(KILLS, seed=1)


def test_heal_time_is_measured_from_the_death(tmp_path: Path) -> None:
    with EventLog(tmp_path / "log") as log:
        log.append("heal", cell=0, incarnation=1, source=None, version=0)
        log.append("cell_dead", side="rollout", cell=0, incarnation=1, cause="exit")
        log.append("cell_dead", side="trainer", cell=0, incarnation=1, cause="exit")
        log.append("heal", cell=0, incarnation=2, source=1, version=1)
    events = read_events(tmp_path / "log")
    assert heals(events) == [events[3].time - events[2].time]


def test_the_distance_of_two_reward_curves() -> None:
    rising = [i / 40 for i in range(40)]
    assert curve_distance(rising, rising) == 0
    assert abs(curve_distance(rising, [r + 0.2 for r in rising]) - 0.2) < 1e-9
    noisy = [r + (0.3 if i % 2 else -0.3) for i, r in enumerate(rising)]
    assert curve_distance(rising, noisy) < 0.01, "noise within a window is no difference"
