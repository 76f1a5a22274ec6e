"""The order of places, and the exclusions, that follow from a run's events."""

import subprocess
import sys

import pytest

from trainer_hooks.events.ledger import Ledger
from trainer_hooks.events.log import Event

HOUR = 3600.0
OWNER = "actor", 0


def place(node):
    return frozenset({(node, 0)})


def entry(time, node, outcome, cell=0):
    fields = dict(side="trainer", cell=cell, gpus=f"GPU 0 of {node}", places=[[node, 0]], outcome=outcome)
    return Event(0, time, "place", fields)


def crashes(node, times, cell=0):
    return [entry(time, node, outcome, cell) for time in times for outcome in ("failed", "serving")]


def test_places_are_ordered_by_their_failures_per_hour_and_none_is_excluded_for_them():
    ledger = Ledger()
    for at, (node, count) in enumerate({"a": 2, "b": 6, "c": 0}.items()):
        times = [at * HOUR + 300 * (crash + 1) for crash in range(count)]
        for event in (
            entry(at * HOUR, node, "serving"),
            *crashes(node, times),
            entry((at + 1) * HOUR, node, "abandoned"),
        ):
            ledger.see(event)
    assert sorted("abc", key=lambda node: ledger.sort_key(place(node))) == ["c", "a", "b"]
    assert all(ledger.is_free(place(node)) and not ledger.avoids(place(node)) for node in "abc")
    assert ledger.describe() == [
        f"GPU 0 of {node}, under trainer cell 0: {count} failure{'s' * (count != 1)} in 1.0 h of service"
        for node, count in (("b", 6), ("a", 2), ("c", 0))
    ]
    ledger.now = 25.5 * HOUR
    assert ledger.left_lately(OWNER) == [place("b"), place("c")]


def test_a_guess_of_an_earlier_release_excludes_nothing():
    named = dict(side="trainer", cell=0, gpus="", cause="", chance=0.0, places=[["a", 0]])
    ledger = Ledger([Event(0, 0.0, "gpus_excluded", named)])
    assert ledger.excluded_gpus == set() and ledger.is_free(place("a"))


def test_an_exclusion_is_listed_until_all_its_gpus_are_cleared():
    named = dict(side="trainer", cell=0, gpus="", cause="", places=[["a", 0], ["b", 0]])
    ledger = Ledger([Event(0, 0.0, "gpus_excluded", named), entry(1, "a", "cleared")])
    assert len(ledger.exclusions) == 1 and ledger.excluded_gpus == place("b")
    ledger.see(entry(2, "b", "cleared"))
    assert ledger.exclusions == []


def test_the_same_gpus_have_one_line_although_each_ray_cluster_gives_their_node_another_id():
    events = [entry(0, "a", "serving"), *crashes("a", [3600]), Event(0, 3600, "run_started", {})]
    for time, outcome in ((3600, "serving"), (7200, "failed")):
        events.append(Event(0, time, "place", {**entry(time, "a", outcome).fields, "places": [["a again", 0]]}))
    assert Ledger(events).describe() == ["GPU 0 of a, under trainer cell 0: 2 failures in 2.0 h of service"]


def test_failed_starts_are_listed_apart_from_deaths():
    ledger = Ledger([entry(time, "a", "failed") for time in range(6)])
    assert ledger.describe()[0].endswith("0 failures in 0.0 h of service, and 6 failed attempts to start or connect")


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
    assert ledger.describe() == ["GPU 0 of a, under trainer cell 0: 1 failure in 2.0 h of service"]
    assert ledger.excluded_gpus == place("z")


@pytest.mark.e2e
def test_the_ledger_and_the_retries_need_neither_ray_nor_torch():
    check = "import sys, trainer_hooks.events.ledger, trainer_hooks.cells.retries\n"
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
