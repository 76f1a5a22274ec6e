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

from megatron_rollout.ray_utils import local_pids, own_host
from trainer_hooks.cells.connectivity import largest_connected, without_cut_pairs
from trainer_hooks.cells.quorum import Ballot, Vote
from trainer_hooks.cells.supervision.health import DeathKind, death_of
from trainer_hooks.cells.supervision.restarts import RestartBudget, StartLimit


@pytest.mark.parametrize("seed", range(40))
def test_the_largest_connected_part_is_found_in_few_rounds(seed):
    rng = random.Random(seed)
    cells = range(rng.choice((3, 4, 7, 16, 64)))
    cut_off = rng.sample(cells, rng.randint(0, min(3, (len(cells) - 1) // 2)))
    side = {cell: 0 for cell in cells} | {cell: rng.choice((1, 2 + cell)) for cell in cut_off}
    rounds = []

    def connect(pairs):
        assert len({cell for pair in pairs for cell in pair}) == 2 * len(pairs)
        rounds.append(pairs)
        return [side[one] == side[other] for one, other in pairs]

    assert set(largest_connected(cells, connect)) == set(cells) - set(cut_off)
    assert len(rounds) <= 14


def test_of_two_cells_that_cannot_connect_the_first_goes_on():
    assert largest_connected("ab", lambda pairs: [False] * len(pairs)) == ["a"]


@pytest.mark.parametrize("count", [3, 4, 7])
def test_a_cut_between_any_two_cells_costs_only_the_later_one(count):
    for cut in itertools.combinations(range(count), 2):

        def connect(pairs, cut=cut):
            assert len({cell for pair in pairs for cell in pair}) == 2 * len(pairs)
            return [pair != cut for pair in pairs]

        assert without_cut_pairs(range(count), connect) == [cell for cell in range(count) if cell != cut[1]]


@pytest.mark.parametrize("works", [True, False])
def test_neither_a_sound_network_nor_an_outage_names_a_pair(works):
    assert without_cut_pairs("abcd", lambda pairs: [works] * len(pairs)) == list("abcd")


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
    assert found == [(False, 0)] * 5 + [(True, 60)] * 2 + [(False, 0)], "a lost step is no cost of a try"


def test_a_start_is_bounded_by_earlier_ones_and_gets_longer_after_a_timeout():
    limit = StartLimit(margin_s=20.0, longest_s=700.0)
    assert not limit.check(0, 699.0)
    limit.observe(60.0)
    found = [bool(limit.check(0, seconds)) for seconds in (200.0, 201.0, 400.0, 401.0, 700.0, 701.0)]
    assert found == [False, True] * 3 and limit.check(1, 201.0)


def test_a_repeated_question_gets_the_same_vote_and_delivers_no_second_decision():
    ballot = Ballot()
    ballot.end(first := Vote((0, 0)))
    ballot.end(second := Vote((0, 1)))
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
