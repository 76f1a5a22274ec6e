"""The verdicts that follow from a run's record of places, with drawn crashes and single cases."""

import random
import subprocess
import sys

import pytest

from trainer_hooks.ledger import Ledger
from trainer_hooks.log import Event

HOUR = 3600.0
OWNER = "actor", 0


def place(node):
    return frozenset({(node, 0)})


def entry(time, node, outcome, cell=0):
    fields = dict(side="trainer", cell=cell, gpus=f"GPU 0 of {node}", places=[[node, 0]], outcome=outcome)
    return Event(0, time, "place", fields)


def crashes(node, times, cell=0):
    return [entry(time, node, outcome, cell) for time in times for outcome in ("failed", "serving")]


def named_after_a_day(hours_between, rng, quiet_hours=0.0):
    """Crash at random, move after the sixth crash, and return whether each place is named."""
    ledger = Ledger([entry(0.0, "0", "serving")])
    now, node, count = quiet_hours * HOUR, 0, 0
    end = now + 24 * HOUR
    while (now := now + HOUR * rng.expovariate(1 / hours_between[node])) < end:
        ledger.see(entry(now, str(node), "failed"))
        if (count := count + 1) > 5 and node < 2:
            node, count = node + 1, 0
        ledger.see(entry(now, str(node), "serving"))
    ledger.now = end
    return [one <= node and ledger.verdict(OWNER, place(str(one))) is not None for one in range(3)]


@pytest.mark.parametrize(
    ("hours_between", "quiet_hours", "shares"),
    [
        ([0.5, 100, 100], 0, [1, 0, 0]),
        ([0.5, 0.5, 100], 0, [0, 0, 0]),
        ([0.5, 0.5, 0.5], 0, [0, 0, 0]),
        ([3, 3, 3], 0, [0, 0, 0]),
        ([0.5, 0.5, 0.5], 240, [0, 0, 0]),
    ],
    ids=[
        "one bad node",
        "failures that follow and then end",
        "software",
        "rare crashes",
        "software that begins to fail late",
    ],
)
def test_bad_nodes_are_named_and_software_gets_none_named(hours_between, quiet_hours, shares):
    days = [named_after_a_day(hours_between, random.Random(seed), quiet_hours) for seed in range(300)]
    found = [sum(column) / len(days) for column in zip(*days, strict=True)]
    assert all(share >= 0.9 if expected else share <= 0.01 for share, expected in zip(found, shares, strict=True)), (
        found
    )


def test_a_verdict_is_withdrawn_when_the_failures_follow_the_cell():
    ledger = Ledger([entry(0, "a", "serving"), *crashes("a", range(300, 2100, 300)), entry(1800, "a", "abandoned")])
    ledger.see(entry(1900, "b", "serving"))
    assert ledger.verdict(OWNER, place("a")) is None and ledger.tried_in_vain(OWNER) == [place("a")]
    ledger.now = 3 * HOUR
    evidence = "6 failure(s) in 0.5 h of service there, against 0 failure(s) in 2.5 h of service on GPU 0 of b"
    assert ledger.verdict(OWNER, place("a")).evidence == evidence and ledger.tried_in_vain(OWNER) == []
    for event in crashes("b", range(11_000, 20_000, 300)):
        ledger.see(event)
    assert ledger.verdict(OWNER, place("a")) is None


@pytest.mark.parametrize("on_third", [0, 1, 6])
def test_failures_that_have_followed_a_cell_name_no_place_once_they_end(on_third):
    ledger = Ledger()
    for at, (node, count) in enumerate(zip("abc", (6, 6, on_third), strict=True)):
        began = at * 1800
        for event in (entry(began, node, "serving"), *crashes(node, range(began + 300, began + 2100, 300)[:count])):
            ledger.see(event)
        if node != "c":
            ledger.see(entry(began + 1800, node, "abandoned"))
    ledger.now = 1000 * HOUR
    assert ledger.revisions(OWNER)[0] == []


def test_a_burst_of_failures_that_ends_with_a_move_names_no_place():
    ledger = Ledger([entry(0, "a", "serving"), *crashes("a", range(60, 420, 60)), entry(360, "a", "abandoned")])
    ledger.see(entry(400, "b", "serving"))
    ledger.now = 1000 * HOUR
    assert ledger.verdict(OWNER, place("a")) is None and ledger.sort_key(place("a")) > ledger.sort_key(place("b"))


def test_one_late_failure_on_the_next_place_leaves_a_verdict():
    ledger = Ledger([entry(0, "a", "serving"), *crashes("a", range(300, 2100, 300)), entry(1800, "a", "abandoned")])
    for event in (entry(1900, "b", "serving"), *crashes("b", [9 * HOUR])):
        ledger.see(event)
    assert [verdict.gpus for verdict in ledger.revisions(OWNER)[0]] == [place("a")]


def test_a_verdict_by_chance_only_orders_the_places():
    named = dict(side="trainer", cell=0, gpus="", cause="", chance=0.0, places=[["a", 0]])
    ledger = Ledger([Event(0, 0.0, "gpus_excluded", named)])
    assert ledger.proved == set() and ledger.is_free(place("a"))
    assert ledger.sort_key(place("a")) > ledger.sort_key(place("unknown"))


def test_cells_that_fail_together_on_one_node_are_no_outage():
    def neighbor(event):
        return Event(0, event.time, "place", event.fields | dict(cell=1, places=[["a", 1]]))

    own = [entry(0, "a", "serving"), *crashes("a", range(300, 2100, 300)), entry(1800, "a", "abandoned")]
    ledger = Ledger([*sorted([*own, *map(neighbor, own)], key=lambda event: event.time), entry(1900, "b", "serving")])
    ledger.now = 100 * HOUR
    assert ledger.verdict(OWNER, place("a")).gpus == place("a")


def test_a_return_to_a_place_keeps_its_verdict():
    ledger = Ledger([entry(0, "a", "serving"), *crashes("a", range(300, 2100, 300)), entry(1900, "b", "serving")])
    ledger.see(entry(1900, "a", "stopped"))
    for event in (entry(9 * HOUR, "b", "stopped"), entry(9 * HOUR, "a", "serving")):
        ledger.see(event)
    assert [verdict.gpus for verdict in ledger.revisions(OWNER)[0]] == [place("a")]


def test_an_exclusion_is_listed_until_all_its_gpus_are_cleared():
    named = dict(side="trainer", cell=0, gpus="", cause="", chance=0.0, places=[["a", 0], ["b", 0]])
    ledger = Ledger([Event(0, 0.0, "gpus_excluded", named), entry(1, "a", "cleared")])
    assert len(ledger.exclusions) == 1 and ledger.revisions(OWNER) == ([], place("b"))
    ledger.see(entry(2, "b", "cleared"))
    assert ledger.exclusions == []


def test_failures_that_other_cells_share_are_no_evidence():
    times = range(300, 2100, 300)
    events = [entry(0, "a", "serving"), entry(0, "z", "serving", 1), *crashes("a", times), *crashes("z", times, 1)]
    ledger = Ledger([*sorted(events, key=lambda event: event.time), entry(1900, "b", "serving")])
    ledger.now = 100 * HOUR
    assert ledger.verdict(OWNER, place("a")) is None


@pytest.mark.parametrize(("of_other_cell", "is_named"), [(1, True), (4, False)])
def test_a_place_is_not_named_for_hours_in_which_the_other_cells_failed_in_turn(of_other_cell, is_named):
    own = [entry(0, "a", "serving"), *crashes("a", range(600, 4200, 600)), entry(3600, "a", "abandoned")]
    other = [entry(0, "z", "serving", 1), *crashes("z", range(900, 3600, 600)[:of_other_cell], 1)]
    ledger = Ledger([*sorted(own + other, key=lambda event: event.time), entry(3700, "b", "serving")])
    ledger.now = 100 * HOUR
    assert (ledger.verdict(OWNER, place("a")) is not None) == is_named


def test_failed_starts_are_counted_in_tries_instead_of_time():
    ledger = Ledger([*(entry(time, "a", "failed") for time in range(6)), entry(9, "b", "serving")])
    ledger.now = 100 * HOUR
    assert ledger.verdict(OWNER, place("a")) is None, "an outage may have ended with the move"
    for hour in range(100, 114):
        ledger.see(entry(hour * HOUR, "b", "stopped"))
        ledger.see(entry(hour * HOUR, "b", "serving"))
    assert "6 failed start(s) or link(s) there" in ledger.verdict(OWNER, place("a")).evidence


@pytest.mark.parametrize(("on_spare", "is_doubtful"), [(["serving"], True), (["failed", "serving"], False)])
def test_a_place_without_starts_ranks_last_unless_an_outage_explains_that(on_spare, is_doubtful):
    ledger = Ledger([entry(0, "a", "failed"), entry(1, "a", "abandoned"), *(entry(2, "b", one) for one in on_spare)])
    assert (
        ledger.sort_key(place("a"))[0] == is_doubtful and ledger.is_free(place("a")) and not ledger.is_free(place("b"))
    )


def test_the_time_between_two_drivers_is_no_service_and_earlier_exclusions_are_proofs():
    earlier_release = dict(side="trainer", cell=1, gpus="", cause="", places=[["z", 0]])
    events = [entry(0, "a", "serving"), *crashes("a", [HOUR]), Event(0, 2 * HOUR, "gpus_excluded", earlier_release)]
    ledger = Ledger([*events, Event(0, 9 * HOUR, "run_started", {})])
    assert ledger.describe() == ["GPU 0 of a, under actor cell 0: 1 failure(s) in 2.0 h of service"]
    assert ledger.proved == place("z")


@pytest.mark.e2e
def test_the_ledger_and_the_retries_need_neither_ray_nor_torch():
    check = "import sys, trainer_hooks.ledger, trainer_hooks.cells.retries\n"
    check += "assert not {'ray', 'torch', 'slime', 'miles'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", check], check=True)


def test_a_place_may_work_again_once_another_cell_has_started_there():
    ledger = Ledger([entry(0, "a", "serving", cell=1), entry(10, "a", "failed"), entry(20, "b", "serving", cell=2)])
    assert not ledger.may_work_now(OWNER, place("a"))
    for event in crashes("a", [30], cell=1):
        ledger.see(event)
    assert ledger.may_work_now(OWNER, place("a"))
    ledger.see(entry(40, "a", "failed"))
    assert not ledger.may_work_now(OWNER, place("a"))
