"""With users' times and no operator, a run outlives what another rule resolves, and every stall stays bounded."""

import math

import pytest
from simulation import ranks
from simulation.patching import simulated
from simulation.plan import Fault
from simulation.user_plans import HOUR, MINUTE, draw_user_plan, user_plan
from simulation.user_runs import UserWorld, play

from trainer_hooks.cells.recovery_deadline import RecoveryDeadline
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.restart import failed_nodes

pytestmark = pytest.mark.e2e

TIMES = dict(step_s=5 * MINUTE, generate_s=20 * MINUTE, start_s=5 * MINUTE)


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


def fault(kind, rollout, *, phase="train", delay_s=0.0, duration_s=math.inf, target=0.99):
    return Fault(kind, phase, rollout, delay_s, duration_s, target)


def run(*faults, **layout):
    return play(0, user_plan(*faults, **TIMES | layout))


def assert_outlives(result):
    assert (result["violation"], result["ending"], result["restarts"]) == ("", "", 0)


def test_no_rule_is_broken():
    results = [play(seed, draw_user_plan(seed)) for seed in range(12)]
    assert {result["seed"]: result["violation"] for result in results if result["violation"]} == {}


def test_an_end_hides_no_violation(monkeypatch):
    """The run has no restarts, and its last checkpoint is damaged when it ends."""
    may_end_with = UserWorld._may_end_with

    def end_and_damage(world, error):
        next(world.storage.save_dir.glob(f"iter_{world.storage.newest:07d}/*.distcp")).unlink()
        return may_end_with(world, error)

    monkeypatch.setattr(UserWorld, "_may_end_with", end_and_damage)
    result = run(fault("kill", 2), hours=2, cells=1, max_run_restarts=0)
    assert result["ends_needlessly"] and "was complete and is destroyed" in result["violation"]


@pytest.mark.parametrize("function", [(resume, "set_aside"), (failed_nodes, "place_beside")], ids=["launch", "start"])
def test_a_crash_of_the_launcher_is_a_violation(monkeypatch, function):
    monkeypatch.setattr(*function, lambda: None)
    assert "TypeError" in run(fault("kill", 1), hours=2, cells=1, save_interval=20)["violation"]


def crash_late_in_every_step(**options):
    layout = dict(cells=4, spares=2, step_s=10 * MINUTE, on_cell_failure="wait")
    return run(fault("steps_crash_late", 3), hours=10, **layout, **options)


def test_a_cell_that_crashes_late_in_every_step_moves_to_a_spare():
    assert_outlives(result := crash_late_in_every_step())
    assert result["deaths"] == {"exit": 6}


def deaths_before_the_move(*faults, spares):
    """Return how often a cell has crashed before its only move, and the cause of its last death."""
    events = []
    assert_outlives(play(0, user_plan(*faults, hours=8, cells=2, spares=spares, **TIMES), events.append))
    (move,) = (event for event in events if event.get("outcome") == "abandoned")
    causes = [event["cause"] for event in events if event.kind == "cell_dead" and event.seq < move.seq]
    return causes.count("exit"), causes[-1]


def crashes_with_an_outage(*, at, duration_s):
    """One cell crashes in every other rollout, and the storage is down when its crash number `at` happens."""
    crashes = [fault("kill", 2 * number, phase="generate", delay_s=MINUTE, duration_s=0.0) for number in range(1, 8)]
    return *crashes, fault("outage", 2 * at, phase="generate", duration_s=duration_s)


def test_a_storage_outage_moves_no_cell_and_its_next_crash_does():
    """After the third crash, the failed starts use up the restarts."""
    faults = fault("steps_crash_late", 0), fault("outage", 2, duration_s=15 * MINUTE)
    assert deaths_before_the_move(*faults, spares=2) == (4, "exit")


def test_a_storage_outage_does_not_forgive_the_crash_before_it():
    assert deaths_before_the_move(*crashes_with_an_outage(at=3, duration_s=10 * MINUTE), spares=2) == (6, "exit")


def test_a_cell_that_waits_for_a_spare_takes_it_during_a_storage_outage(monkeypatch):
    inject = UserWorld._inject

    def inject_and_add_a_node(world, fault):
        inject(world, fault)
        if fault.kind == "outage":
            world.kernel.later(10 * MINUTE, world.cluster.add_node)

    monkeypatch.setattr(UserWorld, "_inject", inject_and_add_a_node)
    faults = crashes_with_an_outage(at=6, duration_s=15 * MINUTE)
    assert deaths_before_the_move(*faults, spares=0) == (6, "never_started")


def test_a_run_that_ends_beside_free_spares_ends_needlessly(monkeypatch):
    note_failure = RecoveryDeadline.note_failure
    monkeypatch.setattr(RecoveryDeadline, "note_failure", lambda self, cause, has_death: note_failure(self, cause))
    monkeypatch.setattr(RecoveryDeadline, "discount_attempt", lambda self: note_failure(self, "a cell has died"))
    monkeypatch.setattr(failed_nodes, "place_beside", lambda suspects, gpus, create: create())
    assert crash_late_in_every_step(max_run_restarts=1)["ends_needlessly"]


def test_a_wave_of_preemptions_before_the_first_save_loses_nothing():
    wave = [
        fault("node_lost", 1, delay_s=(7 + 4 * turn) * MINUTE, duration_s=10 * MINUTE, target=turn / 16)
        for turn in range(9)
    ]
    assert_outlives(result := run(*wave, hours=3, cells=16, steps=4, save_interval=10))
    assert result["deaths"] == {"node_lost": 9} and result["rollouts"] == 2


def test_the_servers_of_a_node_that_loses_nccl_move_to_a_spare():
    cut = fault("server_node_cut", 2, phase="generate")
    assert_outlives(result := run(cut, hours=5, cells=2, size=4, servers=8, spares=2))
    assert result["rollouts"] >= 7


def test_a_search_for_one_bad_server_after_another_ends_without_a_restart(monkeypatch):
    """A partition cuts off two servers, and each is back before the other has been found."""
    for name in ("_ONE_CELL", "_BAD_START", "_DEATH_IN_OUTAGE", "_OTHER_CAUSE"):
        monkeypatch.setattr(f"simulation.user_plans.{name}", 0.0)
    assert_outlives(play(0, draw_user_plan(140_000_103)))


def test_a_batch_that_kills_one_cell_after_another_restarts_the_run(monkeypatch):
    """Under the first driver, the oldest cell dies in every attempt at rollout 2, and is back for the next but one."""
    compute = ranks.Rank._compute

    def compute_and_crash(rank, rollout, rows):
        compute(rank, rollout, rows)
        world = rank.world
        oldest = min(world.group.cells.members, key=lambda cell: cell.ready_at)
        if (rollout, world.counts["drivers"], rank.cell) == (2, 1, oldest.index):
            rank.crash()

    monkeypatch.setattr(ranks.Rank, "_compute", compute_and_crash)
    result = run(hours=6, cells=3, step_s=3 * MINUTE, start_s=10.0, max_cell_restarts=100, save_interval=100)
    assert result["violation"] == "" and result["restarts"] == 1
    assert "has lost a cell in 34 attempts" in result["losses"][0] and result["rollouts"] > 3


@pytest.mark.parametrize(("outage_s", "gives_up"), [(3 * HOUR, False), (math.inf, True)])
def test_a_stall_with_nothing_to_restart_from_goes_on_for_four_hours(monkeypatch, outage_s, gives_up):
    """No cell is ever left out, and the stall begins in the second step of the first rollout."""
    monkeypatch.setattr(Fleet, "mark_dead", lambda *_: None)
    outage = fault("fabric_stalls", 0, delay_s=7 * MINUTE, duration_s=outage_s)
    result = run(outage, hours=6, cells=2, steps=2)
    assert result["restarts"] == result["start_overs"] == result["last_resorts"] == gives_up
    assert result["rollouts"] == 0 if gives_up else result["rollouts"] > 3
    assert run(outage, hours=5, cells=2, steps=2)["restarts"] == 0


@pytest.mark.parametrize("cells", [1, 2, 4, 8])
@pytest.mark.parametrize("kind", ["stalled", "mounts_stalled"])
def test_a_storage_outage_of_three_hours_costs_no_restart(cells, kind):
    result = run(fault(kind, 2, phase="save", duration_s=3 * HOUR), hours=6, cells=cells)
    # The only cell is restarted if the driver can write, because its own process may be what hangs.
    assert result["restarts"] == (cells == 1 and kind == "mounts_stalled") * 2 and not result["ending"]
    assert result["rollouts"] >= 6


@pytest.mark.parametrize("cells", [2, 4, 8, 16])
def test_a_save_that_hangs_on_every_cell_restarts_the_run_after_one_allowance(cells):
    result = run(fault("mounts_stalled", 2, phase="save"), hours=6.5, cells=cells)
    assert result["restarts"] == 1 and result["deaths"] == {"stalled_save": cells}
    assert 4 * HOUR < result["longest_gap_s"] < 5 * HOUR
