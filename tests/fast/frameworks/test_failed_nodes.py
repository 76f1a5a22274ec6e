"""Which nodes a restart avoids.

`cells/test_restarts.py` has whole runs, and `tests/hosts/whole_runs/test_restarts.py` real Ray.
"""

import random
from types import SimpleNamespace

import pytest
import ray

from trainer_hooks import run_base
from trainer_hooks.events.log import Event, EventLog
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.restart.failed_nodes import failed_nodes, nodes_to_avoid, suspects_of
from trainer_hooks.frameworks.restart.failed_start import note_failed_start

DAY = 24 * 3600.0
CELL = dict(side="trainer", cell=0, incarnation=1, gpus="")


def entry_for(word):
    if word.startswith("+"):
        return "place", dict(CELL, outcome="serving", places=[[node, 0] for node in word[1:]])
    return ("committed", {}) if word == "!" else ("nodes_suspected", {"nodes": list(word)})


def ranking(*launches, now=1.0, first=()):
    """Each launch is a string with one word per event. "!" commits a step, "+ab" serves on two nodes, and "ab" fails."""
    entries = list(first)
    for launch in launches:
        entries += [("run_started", {}), *map(entry_for, launch.split())]
    return "".join(failed_nodes([Event(seq, 1.0, *entry) for seq, entry in enumerate(entries)], now))


@pytest.mark.parametrize(
    ("launches", "expected"),
    [
        (["b b a"], "ba"),
        (["a", "b"], "ba"),
        (["a", "a", "b"], "ab"),
        (["a a a a a a", "b"], "ba"),  # The retries of one outage do not outweigh the failure that ended the run.
        (["abcd c"], "cabd"),
        (["ab", "bc"], "bca"),  # The node that is in every failed cell stands out.
    ],
)
def test_nodes_are_ranked_by_the_launches_in_which_they_have_failed(launches, expected):
    assert ranking(*launches) == expected


@pytest.mark.parametrize(
    ("launches", "expected"),
    [
        (["a b", "+a !"], "b"),
        (["a", "+a"], "a"),  # It has started, but has not trained.
        (["a", "+a", "+b !"], "a"),
        (["+a a +a !"], "a"),  # Only a later launch clears it.
        (["a", "a", "b", "+ac a !"], "ab"),  # It has failed again before the step.
        (["a", "a", "b", "b", "+a ! a"], "ba"),
    ],
)
def test_a_nodes_failures_are_forgotten_once_a_later_launch_has_committed_a_step_on_it(launches, expected):
    assert ranking(*launches) == expected


def test_a_step_does_not_clear_a_confirmed_fault():
    assert ranking("a", "+ax !", first=[("gpus_excluded", dict(CELL, cause="", places=[["x", 3]]))]) == "x"


def test_only_a_confirmed_fault_is_remembered_after_a_day_and_until_it_is_lifted():
    excluded = ("gpus_excluded", dict(CELL, cause="", places=[["x", 3]]))
    assert ranking("a", "a", first=[excluded]) == "xa"
    assert ranking("a", "a", first=[excluded], now=2 + DAY) == "x"
    assert ranking("a", first=[excluded, ("cell_resumed", dict(CELL, places=[["x", 3]]))]) == "a"


@pytest.mark.parametrize(("outcome", "expected"), [("failed", "a"), ("unreachable", "a"), ("stopped", "")])
def test_the_ledgers_entries_count_too(outcome, expected):
    assert ranking(first=[("place", dict(CELL, outcome=outcome, places=[["a", 0], ["a", 1]]))]) == expected


def test_the_end_of_a_failed_launch_names_no_node():
    assert ranking("a", first=[("launch_ended", dict(outcome="failed", cause="KeyError: 'label'"))]) == "a"


def test_a_start_over_remembers_the_failures_in_the_logs_that_it_has_set_aside(tmp_path):
    for name, node in (("events.jsonl.1", "a"), ("events.jsonl.2", "b"), ("events.jsonl", "c")):
        with EventLog(tmp_path / name) as log:
            log.append("nodes_suspected", nodes=[node])
    assert sorted(suspects_of(SimpleNamespace(output_dir=tmp_path))) == ["a", "b", "c"]


def test_a_failed_start_counts_against_the_innermost_actors_node(tmp_path, monkeypatch):
    manager, server = "a" * 32, "b" * 32
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray._private.state, "actors", lambda actor: {"Address": {"NodeID": f"node {actor[0]}"}})
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.setattr(run_base, "StoreServer", lambda host: None)
    monkeypatch.setattr(Run, "current", None)
    args = SimpleNamespace(output_dir=str(tmp_path))
    error = RuntimeError(f"ray::RolloutManager.__init__() (actor_id={manager})\nray::Server.init() (actor_id={server})")
    with Run(args.output_dir, 1, False, ()).log:
        note_failed_start(args, error)
    assert suspects_of(args) == ["node b"]


def test_the_rest_of_nodes_that_another_job_uses_replaces_no_node():
    gpus = dict.fromkeys("abc", 8)
    assert nodes_to_avoid("a", gpus, dict(a=8, b=4, c=4), needed=8) == []
    assert nodes_to_avoid("a", gpus, dict(a=8, b=4, c=0), needed=4) == ["a"]


def test_the_worst_nodes_are_avoided_as_long_as_the_others_can_carry_the_run():
    rng = random.Random(0)
    for _ in range(300):
        gpus = dict.fromkeys("abcdefgh"[: rng.randint(1, 8)], 8)
        free = {node: rng.choice((8, 8, 8, 3, 0)) for node in gpus}
        suspects = rng.sample([node for node in gpus if free[node] == 8], k=min(3, list(free.values()).count(8)))
        needed = 8 * rng.randint(1, 6)
        spare_nodes = max(0, list(free.values()).count(8) - needed // 8)
        assert nodes_to_avoid(["lost", *suspects], gpus, free, needed) == suspects[:spare_nodes]
