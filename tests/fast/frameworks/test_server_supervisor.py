"""The supervisor's decisions on a virtual clock: single faults first, then seeded schedules of overlapping ones."""

import pytest
from simulated_servers import START_TIMEOUT_S, ServerWorld, SimulatedServer

from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.frameworks.servers.pinger import SILENCE_S
from trainer_hooks.frameworks.slime.servers.states import ALL_MEMORY, Probe


def started(**options):
    world = ServerWorld(**options)
    assert world.update()
    world.run(1.0)
    return world


def versions(world):
    return [process.version for process in world.reachable()]


def test_a_replacement_copies_the_weights_and_only_then_gets_requests():
    world = started()
    world.processes[1].alive = False
    world.until(lambda: len(world.reachable()) == 2, 30.0)
    assert versions(world) == [1, 1]
    assert world.events() == [("cell_dead", 1), ("cell_restarted", 1)]
    assert world.supervisor.events[0].cause == "it has exited"


def test_a_removal_that_a_paused_router_has_missed_is_repeated():
    world = started()
    world.router.paused_until = world.now + 15.0
    world.processes[1].alive = False
    world.run(40.0)
    assert world.router.workers == {process.url for process in world.processes}
    assert world.router.starts == 1


def test_workers_of_others_stay_in_the_router():
    world = started()
    world.router.workers.add("http://another-job")
    world.processes[1].alive = False
    world.run(40.0)
    assert "http://another-job" in world.router.workers


@pytest.mark.parametrize("fault", [{"alive": False}, {"paused_until": float("inf")}])
def test_a_dead_or_frozen_router_is_restarted_while_requests_wait(fault):
    world = started()
    vars(world.router).update(fault)
    world.run(3.0)
    assert world.supervisor.holds_requests
    world.until(lambda: not world.supervisor.holds_requests, 140.0)
    assert world.router.starts == 2 and versions(world) == [1, 1] and world.events() == []


def test_a_pause_of_the_supervisor_itself_costs_no_router():
    world = started()
    world.now += 600.0
    world.run(10.0)
    assert world.router.starts == 1


@pytest.mark.parametrize("restarts", [True, False])
def test_a_server_that_answers_nothing_leaves_the_router(restarts):
    world = ServerWorld(restarts=restarts)
    stopped = world.processes[1]
    stopped.silent_until = float("inf")
    world.until(lambda: stopped.url not in world.router.workers, SILENCE_S + 5.0)
    assert world.now > SILENCE_S
    assert "--rollout-silence-timeout" in world.supervisor.events[0].cause


@pytest.mark.parametrize("timed_out", [True, False])
def test_only_a_failure_that_took_a_limit_to_find_counts_as_a_stall(timed_out):
    world = started()
    world.processes[1].probe = lambda _: world.later(0.3, lambda: Probe("it generates nothing", timed_out=timed_out))
    world.until(world.events, 30.0)
    assert world.supervisor.servers[1].restarts.stalls == timed_out


def test_silences_below_the_limit_and_a_pause_of_the_supervisor_cost_no_server():
    world = started()
    for _ in range(3):
        world.processes[1].silent_until = world.now + SILENCE_S - 5.0
        world.run(SILENCE_S)
    world.processes[1].silent_until = world.now + 605.0
    world.run(2.0)
    world.now += 600.0
    world.run(10.0)
    assert world.events() == []


def test_after_losing_all_servers_requests_wait_for_the_trainers_weights():
    world = started()
    for process in world.processes:
        process.alive = False
    world.until(lambda: world.supervisor.needs_trainer, 30.0)
    assert world.supervisor.holds_requests and not world.supervisor.failure and versions(world) == []
    assert world.update(same_version=True)
    world.until(lambda: len(world.reachable()) == 2, 30.0)
    assert versions(world) == [1, 1] and not world.supervisor.holds_requests


def test_a_server_with_another_version_is_replaced():
    world = started()
    stale = world.processes[0]
    stale.version = 0
    world.run(40.0)
    assert not stale.alive and versions(world) == [1, 1]
    assert world.supervisor.events[0].cause == "it holds weight version 0 instead of 1"


def test_servers_that_never_report_our_versions_are_not_judged_by_them():
    world = ServerWorld()
    world.supervisor.end_update(7)
    world.run(40.0)
    assert world.events() == []


def test_a_server_that_cannot_copy_waits_for_an_update_that_does_not_wait_for_it():
    world = started(copies=False)
    world.processes[1].alive = False
    assert world.update() and len(world.members()) == 1
    world.run(60.0)
    assert versions(world) == [2]
    assert world.update()
    world.run(2.0)
    assert versions(world) == [3, 3]


def test_an_outage_longer_than_all_restarts_is_survived():
    world = started(count=1)
    world.odds["start fails"] = 1.0
    world.processes[0].alive = False
    world.until(lambda: ("cell_given_up", 0) in world.events())
    world.odds.clear()
    assert world.update() and world.events()[-1] == ("cell_restarted", 0)


@pytest.mark.parametrize(("max_restarts", "mishap"), [(0, ""), (2, "start fails"), (1, "start hangs")])
def test_servers_that_never_come_back_end_the_wait(max_restarts, mishap):
    world = started(max_restarts=max_restarts)
    world.odds[mishap] = 1.0
    for process in world.processes:
        process.alive = False
    assert not world.update()
    assert "--max-cell-restarts" in world.supervisor.failure and not world.supervisor.holds_requests


def move_when_given_up(world, places):
    """Let the only server's starts hang, and give it the next of `places` whenever it is given up."""
    world.odds["start hangs"] = 1.0
    world.processes[0].alive = False
    server = world.supervisor.servers[0]
    for gpu in places:
        world.until(lambda: server.given_up)
        if world.supervisor.failure:
            return
        world.supervisor.follow_hardware({0: [Slot(None, gpu, "node", gpu=gpu)]})


def test_a_server_that_goes_back_and_forth_between_bad_places_ends_the_wait():
    world = started(count=1)
    move_when_given_up(world, [1, 0, 1, 0])
    assert "no rollout server came back within 600 s" in world.supervisor.failure
    assert world.events().count(("cell_given_up", 0)) == 2 and not world.supervisor.holds_requests


def test_a_server_gets_a_second_place_however_long_it_has_hung_on_the_first():
    world = started(count=1)
    for gpu in (1, 2):  # The count begins again once it has served.
        move_when_given_up(world, [gpu])
        world.odds.clear()
        world.run(1.0)
        assert world.supervisor.holds_requests and world.update()


@pytest.mark.parametrize("count", [1, 2, 5])
def test_weights_with_which_every_server_computes_nan_are_named(count):
    world = started(count=count)
    supervisor = world.supervisor
    world.computes_nan = lambda server: server.version == 2
    assert world.update()
    world.until(lambda: supervisor.needs_trainer, 60.0)
    assert not supervisor.failure and world.update(same_version=True)
    world.until(lambda: supervisor.failure, 10.0)
    assert "weight version 2" in supervisor.failure and "trainer's weights are not finite" in supervisor.failure
    world.run(30.0)
    starts = len(world.by_url)
    world.run(600.0)
    assert len(world.by_url) == starts and not supervisor.needs_trainer and not supervisor.holds_requests


def test_nan_counts_against_the_weights_also_if_a_failed_call_reveals_it():
    world = started(count=1)
    supervisor = world.supervisor
    supervisor.drop(0, "its logits are not finite", non_finite=True)
    world.until(lambda: supervisor.needs_trainer, 60.0)
    assert not supervisor.failure and world.update(same_version=True)
    supervisor.drop(0, "its logits are not finite", non_finite=True)
    assert "trainer's weights are not finite" in supervisor.failure


def test_a_server_that_keeps_computing_nan_beside_a_sound_one_does_not_discredit_the_weights():
    world = started()
    world.computes_nan = lambda server: server.number == 0
    world.until(lambda: ("cell_given_up", 0) in world.events())
    assert not world.supervisor.failure and versions(world)[-1:] == [1]


def test_servers_without_gpus_end_the_wait():
    world = started()
    world.supervisor.follow_hardware({0: None, 1: None})
    began = world.now
    assert not world.update()
    assert "has had GPUs for 300 s" in world.supervisor.failure and world.now - began < START_TIMEOUT_S + 5


def test_a_server_on_excluded_gpus_finishes_its_rollout_and_moves():
    world = started()
    spare = [Slot(None, 9, "spare", gpu=0)]
    world.supervisor.follow_hardware({1: spare})
    world.run(10.0)
    assert world.events() == []
    assert world.update(wait_for_all=True)
    assert world.supervisor.servers[1].started_on == spare and len(world.members()) == 2


def test_without_restarts_the_frameworks_own_replacement_is_adopted():
    world = ServerWorld(restarts=False)
    world.processes[1].alive = False
    world.run(5.0)
    assert world.router.workers == {world.processes[0].url} and len(world.by_url) == 2
    world.processes[1] = SimulatedServer(world, 1, joined=True)
    world.run(5.0)
    assert len(world.reachable()) == 2


def inflict(world):
    """Do one random harm."""
    number = world.random.randrange(len(world.processes))
    match world.random.choice(["server", "server", "all", "router", "pause", "node"]):
        case "server":
            world.processes[number].alive = False
        case "all":
            for process in world.processes:
                process.alive = False
        case "router":
            world.router.alive = False
        case "pause":
            world.router.paused_until = world.now + world.random.choice([3.0, 15.0, 200.0])
        case "node":
            world.processes[number].alive = False
            world.supervisor.follow_hardware({number: None})
            spare = {number: [Slot(None, number, f"node-{next(world.serial)}", gpu=number)]}
            world.later(60.0, lambda: world.supervisor.follow_hardware(spare))


def generate(world, seconds):
    """Generate for this long on some server, as the driver and its rescue thread would."""
    supervisor = world.supervisor
    deadline = world.now + 8 * START_TIMEOUT_S
    while seconds > 0:
        assert world.now < deadline and not supervisor.failure
        if supervisor.needs_trainer:
            world.set_memory({"weights"})
            assert world.update(same_version=True)
            world.set_memory(ALL_MEMORY)
        world.tick()
        assert set(versions(world)) <= {world.version}, "a request could reach other weights"
        seconds -= 0.25 * bool(world.reachable())


def train(world):
    world.set_memory(())
    if world.colocated:
        assert not any(process.alive and process.memory for process in world.processes), "it holds the trainer's GPUs"
    world.run(10.0)
    world.set_memory({"weights"})
    assert world.update(wait_for_all=world.random.random() < 0.2)
    world.set_memory(ALL_MEMORY)


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(30))
def test_overlapping_faults_never_expose_stale_weights_and_end_at_full_size(seed):
    world = started(count=1 + seed % 4, colocated=seed % 3 == 0, copies=seed % 5 > 0, max_restarts=100, seed=seed)
    world.odds = {"start fails": 0.2, "start hangs": 0.03, "copy fails": 0.3, "change is lost": 0.3}
    for _ in range(8):
        world.later(200.0 * world.random.random(), lambda: inflict(world))
    while world.now < 200.0:
        generate(world, 15.0)
        train(world)
    world.odds.clear()
    world.run(START_TIMEOUT_S + 70.0)
    train(world)
    generate(world, 10.0)
    assert world.violations == []
    assert world.router.workers == {process.url for process in world.processes}
    assert versions(world) == [world.version] * len(world.processes)
    for number in range(len(world.processes)):
        kinds = [kind for kind, whose in world.events() if whose == number]
        assert kinds == ["cell_dead", "cell_restarted"] * (len(kinds) // 2)
