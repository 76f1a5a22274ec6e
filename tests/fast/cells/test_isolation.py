"""The parts of the policy for faults that last: budgets, limits, and the search for a cut-off cell."""

import itertools
import os
import pickle
import random
import socket

import pytest
import ray
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from megatron_rollout.runtime.ray_utils import local_pids, own_host
from trainer_hooks.cells.connectivity import largest_connected
from trainer_hooks.cells.quorum import Ballot, Vote
from trainer_hooks.cells.supervision.health import DeathKind, death_of
from trainer_hooks.cells.supervision.restarts import RestartBudget, StartLimit


@pytest.mark.parametrize("seed", range(40))
def test_the_largest_connected_part_is_found_in_few_rounds(seed):
    rng = random.Random(seed)
    cells = range(rng.choice((3, 4, 7, 16, 64)))
    cut_off = rng.sample(cells, rng.randint(0, min(3, (len(cells) - 1) // 2)))
    side = {cell: 0 for cell in cells} | {cell: rng.choice((1, 2 + cell)) for cell in cut_off}
    failing_rounds = []

    def connect(pairs):
        assert len({cell for pair in pairs for cell in pair}) == 2 * len(pairs)
        results = [side[first] == side[second] for first, second in pairs]
        failing_rounds.append(not all(results))
        return results

    assert set(largest_connected(cells, connect)) == set(cells) - set(cut_off)
    assert sum(failing_rounds) <= 13 and len(failing_rounds) <= len(cells) + 1


def test_of_two_cells_that_cannot_connect_the_first_goes_on():
    assert largest_connected("ab", lambda pairs: [False] * len(pairs)) == ["a"]


@pytest.mark.parametrize("count", [3, 4, 7, 8, 16])
def test_a_cut_between_any_two_cells_costs_only_the_later_one(count):
    for cut in itertools.combinations(range(count), 2):

        def connect(pairs, cut=cut):
            assert len({cell for pair in pairs for cell in pair}) == 2 * len(pairs)
            return [pair != cut for pair in pairs]

        assert largest_connected(range(count), connect) == [cell for cell in range(count) if cell != cut[1]]


@pytest.mark.parametrize(("works", "kept"), [(True, "abcd"), (False, "a")])
def test_a_sound_network_costs_no_cell_and_an_outage_leaves_the_first(works, kept):
    assert largest_connected("abcd", lambda pairs: [works] * len(pairs)) == list(kept)


@pytest.mark.parametrize("seed", range(40))
def test_a_cell_that_cannot_reach_several_others_is_the_only_one_left_out(seed):
    rng = random.Random(seed)
    cells = list(range(rng.choice((3, 4, 8, 16, 64))))
    partitioned, *unreachable = rng.sample(cells, rng.randint(3, len(cells)))
    failing_rounds = []

    def connect(pairs):
        results = [partitioned not in pair or set(pair).isdisjoint(unreachable) for pair in pairs]
        failing_rounds.append(not all(results))
        return results

    assert largest_connected(cells, connect) == [cell for cell in cells if cell != partitioned]
    assert sum(failing_rounds) <= 13


@pytest.mark.parametrize("first_of_second_rack", [8, 24, 32, 40])
def test_the_larger_of_two_racks_goes_on(first_of_second_rack):
    racks = list(range(first_of_second_rack)), list(range(first_of_second_rack, 64))
    kept = largest_connected(range(64), lambda pairs: [(a in racks[0]) == (b in racks[0]) for a, b in pairs])
    assert kept == max(racks, key=len)


@pytest.mark.parametrize("rounds", range(1, 7))
def test_an_outage_of_one_cell_that_ends_during_the_search_costs_no_cell(rounds):
    outage = itertools.chain([True] * rounds, itertools.repeat(False))

    def connect(pairs):
        is_down = next(outage)
        return [not (is_down and 0 in pair) for pair in pairs]

    assert largest_connected(range(8), connect) == list(range(8))


def test_two_stalls_give_a_cell_up_and_its_next_try_is_due_after_ten_times_the_cost():
    budget = RestartBudget()

    def fail(cost_s, stalled=True):
        return budget.note_failure(0, cost_s=cost_s, stalled=stalled)

    assert [fail(1.0, False), fail(300.0), fail(300.0), fail(2.0)] == [(False, 0), (False, 1), (True, 3000), (True, 60)]
    budget.note_useful_work(0)
    assert not budget.has_failed and fail(300.0) == (False, 0)


def test_a_cell_that_crashes_now_and_then_stays_without_restarts_until_they_leave_the_window():
    budget = RestartBudget()
    found = []
    for step in (*range(7), 200):
        found.append(budget.note_failure(step, cost_s=900.0, stalled=False))
        budget.note_useful_work(step)
    assert found == [(False, 0)] * 5 + [(True, 60)] * 2 + [(False, 0)], "a lost step is no cost of an attempt"


def test_a_start_is_bounded_by_earlier_ones_and_gets_longer_after_a_timeout():
    limit = StartLimit(margin_s=20.0, longest_s=700.0)
    assert not limit.check(0, 699.0)
    limit.observe(60.0)
    found = [bool(limit.check(0, seconds)) for seconds in (200.0, 201.0, 400.0, 401.0, 700.0, 701.0)]
    assert found == [False, True] * 3 and limit.check(1, 201.0)


def test_a_repeated_question_gets_the_same_vote_and_delivers_no_second_decision():
    ballot = Ballot()
    ballot.cast(first := Vote((0, 0)))
    ballot.cast(second := Vote((0, 1)))
    assert [ballot.next(commit, 1.0, turn) for turn, commit in [(0, None), (1, True), (1, True)]] == [
        first,
        second,
        second,
    ]
    assert ballot._decisions.qsize() == 1


def test_a_broken_connection_proves_no_death():
    assert death_of(ray.exceptions.ActorUnavailableError("reset", None)) is None


def test_a_process_under_the_same_host_name_is_local_only_in_the_same_namespace():
    here, container = (pickle.loads(pickle.dumps(own_host())) for _ in range(2))
    container.namespace = here.namespace[0], here.namespace[1] + 1
    assert here == container == socket.gethostname()
    assert local_pids([(here, os.getpid()), (container, 1)]) == [os.getpid()]


@pytest.mark.slow
def test_rays_tables_tell_a_lost_node_from_a_crash():
    def cause_of_death(actor):
        try:
            ray.get(actor.beat.remote())
        except ray.exceptions.RayError as error:
            return death_of(error)

    with ray_nodes([{"num_cpus": 0}]) as cluster:
        node = add_node(cluster, num_cpus=2)
        crashed, lost = (ray.remote(num_cpus=1)(type("Rank", (), {"beat": lambda _: None})).remote() for _ in range(2))
        ray.get([crashed.beat.remote(), lost.beat.remote()])
        ray.kill(crashed)
        wait_for(lambda: cause_of_death(crashed))
        assert cause_of_death(crashed).kind is DeathKind.EXIT
        cluster.remove_node(node, allow_graceful=False)
        wait_for(lambda: cause_of_death(lost))
        assert cause_of_death(lost).kind is DeathKind.NODE_LOST
