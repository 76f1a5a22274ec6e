"""Seeded schedules of overlapping faults break no rule, and the simulation notices when a safeguard is taken out.

`python tests/release/simulate.py --replay SEED` prints the history of a failing seed.
"""

import functools
import itertools
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import ANY

import pytest
from ray.exceptions import RayTaskError
from simulation import lasting
from simulation.lasting import CASES, COMMON, simulate_case
from simulation.patching import simulated
from simulation.plan import RARE_HEARTBEATS, draw
from simulation.planted import BUGS
from simulation.recovery_rules import LISTED_FIRST
from simulation.stall_rules import LAST_RESORTS
from simulation.world import World, simulate

from trainer_hooks.cells.membership import Membership
from trainer_hooks.cells.retries import Retries
from trainer_hooks.cells.supervision import calls, health
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.cells.supervision.remote_exits import RemoteExits
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.checkpoints import directories as checkpoint_dirs
from trainer_hooks.frameworks.driver import run
from trainer_hooks.frameworks.restart import failed_nodes
from trainer_hooks.frameworks.restart.excluded_gpus import ExcludedGpus
from trainer_hooks.frameworks.slime.servers import routing

#: With the default timeouts, these have found rare faults. A change of the plans gives them other schedules.
FOUND = 449, 1007, 2284, 314223, 635077, 3002778, 3007011, 3010140, 3014832, 3018047, 6000770, 6003221, 6009751
FOUND += 9008148, 81000614, 109001501, 109002983, 109004902, 110003153, 321277, 321667, 321837, 321918
FOUND += 482201, 744938, 746163, 132001210, 133000173, 133000383, 133000545, 133001068, 134000491, 134000521, 135001911
FOUND += 668143, 764140, 149101223, 149101866, 149102836, 149104436, 149104493, 149202079, 672971
FOUND += 171400252, 474475730, 84459368, 151194024, 151195283


@pytest.fixture(scope="module", autouse=True)
def simulation():
    with simulated():
        yield


@pytest.mark.parametrize(
    "seeds", [(*range(30), 1000), pytest.param(range(30, 250), marks=pytest.mark.e2e)], ids=["few", "many"]
)
def test_no_rule_is_broken(seeds):
    outcomes = map(simulate, seeds)
    assert {outcome.seed: outcome.violation for outcome in outcomes if outcome.violation} == {}


@pytest.mark.e2e
def test_no_rule_is_broken_with_the_default_timeouts():
    outcomes = (simulate(seed, plan=draw(seed, default_timeouts=True)) for seed in (*range(15), *FOUND))
    assert {outcome.seed: outcome.violation for outcome in outcomes if outcome.violation} == {}


@pytest.mark.e2e
def test_a_seed_replays_exactly():
    first = [simulate(seed).digest for seed in range(8)]
    again = [simulate(seed).digest for seed in reversed(range(8))]
    assert first == again[::-1] and len(set(first)) == 8


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_fault_of_twelve_hours_costs_little_and_ends_at_full_size(name):
    outcome = simulate_case(name)
    assert outcome.violation == "" and outcome.throughput >= 0.8


#: What must have happened, besides the rules. All other deaths of trainer cells, exclusions and restarts are wrong.
EXPECTED = {
    "no-fault": {},
    "fabric-3-hours-a-spare": {"restarts": 1},  # Two cells cannot tell an outage from a broken link of the live one.
    "process-leaks": {"death by exception": 1},
    "servers-crash": {"death by node_lost": 4},  # Each colocated server moves twice, with its trainer cell.
    "crashes-twice": {"death by exit": 2, "cell_given_up": 0},
    "crashes-twice-a-spare": {"death by exit": 2, "cell_given_up": 0},
    "storage-down-with-wait": {"death by exit": 1, "quorums without the same bits": 0},
    "storage-down-beyond-the-wait": {"death by exit": 1, "quorums without the same bits": 1},
    "node-crashes": {"death by exit": 6, LISTED_FIRST: 1},
    "nan-in-turn": {"death by non_finite_gradients": 24},
    "storage-hangs": {"death by stalled_save": 1},
    "one-gpu-of-four-nodes": {"death by exit": 1, "gpus_excluded": 1},
    "bad-hours": {"death by exit": ANY},
    "gpu-is-occupied": {"death by exception": 6},
    "gpu-is-occupied-with-wait": {"death by exception": 6},
    "message-varies": {"death by exception": 1},
    "all-cells-leak": {"restarts": 1},
    "ecc-in-the-last-cell": {"death by exception": 1, "gpus_excluded": 1, "restarts": 1},
}


@pytest.mark.e2e
@pytest.mark.parametrize("name", COMMON)
def test_a_fault_blames_only_its_cause_and_the_run_returns_to_full_size(name):
    outcome = simulate_case(name)
    kinds = "restarts", "gpus_excluded", "death by exit", "death by exception", "death by node_lost"
    expected = dict.fromkeys(kinds, 0) | EXPECTED.get(name, {})
    assert outcome.violation == "" and {kind: outcome.counts[kind] for kind in expected} == expected


@pytest.mark.e2e
@pytest.mark.parametrize("kind", ["starts_hang", "server_starts_hang"])
def test_a_start_that_always_hangs_holds_a_colocated_run_up_for_at_most_the_start_timeout(kind):
    plan = lasting._plan(lasting._fault(kind), colocate=True, spares=0)
    plan = replace(plan, options=plan.options | RARE_HEARTBEATS, skips_polls=True, watched_s=24 * 3600.0)
    outcome = simulate(0, plan=plan)
    rollout_s = plan.generate_s + plan.step_s
    assert outcome.violation == "" and outcome.throughput >= 0.8
    assert 0 < outcome.longest_stall_s - plan.options["cell_start_timeout"] < 2 * rollout_s


def stall_with_a_partition(cells, spares=2, **options):
    """Return the outcome of a run in which the oldest cell's node cannot reach a random subset of the others."""
    plan = lasting._plan(lasting._fault("node_partitioned", 0.0), cells=cells, cell_size=1, spares=spares)
    options = plan.options | RARE_HEARTBEATS | options
    return simulate(
        0, plan=replace(plan, options=options, servers=0, watched_s=0.0, samples_per_step=cells, rollouts=4)
    )


@pytest.mark.e2e
@pytest.mark.parametrize("cells", [8, 64])
def test_a_partition_is_resolved_before_the_last_resort_with_any_number_of_cells(cells):
    outcome = stall_with_a_partition(cells)
    assert outcome.violation == "" and outcome.counts["death by cut_off"] and not outcome.counts["restarts"]
    assert outcome.longest_stall_s < health.CellTimeouts.recovery_s


@pytest.mark.e2e
@pytest.mark.parametrize("timeout_s", [None, 2700.0])
def test_a_recovery_that_never_succeeds_saves_restarts_and_then_ends_the_run(monkeypatch, timeout_s):
    """No cell is ever left out, and no node is free. The operator repairs the network once the run has ended."""
    endings = []
    may_end_with = World._may_end_with
    monkeypatch.setattr(World, "_may_end_with", lambda *given: endings.append(str(given[1])) or may_end_with(*given))
    monkeypatch.setattr(Fleet, "mark_dead", lambda *_: None)
    monkeypatch.setattr(World, "_spares_after", lambda *_: 0)
    outcome = stall_with_a_partition(4, spares=0, save_interval=100, recovery_timeout=timeout_s, max_run_restarts=3)
    assert outcome.violation == "" and (outcome.counts[LAST_RESORTS], outcome.counts["restarts"]) == (4, 3)
    (ending,) = endings
    assert re.search(r"Most failures: trainer cell 0 \(GPU 0 of node-0\).*rollout 2, the limit of --max-run-", ending)
    assert 0 < int(re.search(r"times in (\d+) s", ending)[1]) - (timeout_s or 1800) < 700


def test_every_bug_can_still_be_planted():
    source = Path(__file__).parents[3] / "trainer_hooks"
    assert [name for name, (path, right, *_) in BUGS.items() if (source / path).read_text().count(right) != 1] == []


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_simulation_finds_every_planted_bug():
    script = Path(__file__).parents[3] / "tests/release/simulate.py"
    done = subprocess.run([sys.executable, script, "--planted"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def save_with_a_deadline(cells, begin, directories, **_):
    """Give a save a fixed time on each cell in turn."""
    calls_of = functools.cache(lambda cell: dict(zip(cell.actors, begin(cell), strict=True)))
    return cells.on_one(lambda actor: calls_of(cells.live[0])[actor], cells.timeouts.save_stall_s)


def death_behind(error):
    """Take any actor's death for that of the rank that reports it."""
    return health.death_of(error.cause if isinstance(error, RayTaskError) else error)


#: By name: the safeguard that is replaced, the faults that need it, and the violation that follows without it.
REVERTED = {
    "blame only cells that hang": ((health, "HELD_UP", "working"), {"hang"}, "healthy cell . is killed: hang"),
    "outlast a full disk": ((run, "EventLog", lambda path, **_: EventLog(path)), {"log_full", "kill"}, "No space left"),
    "repeat a change that the router has lost": (
        (routing, "_REPEAT_S", 1e9),
        {"router_loses_changes", "server_killed"},
        "a request failed|not back at full size",
    ),
    "remember exclusions": (
        (ExcludedGpus, "__bool__", lambda self: False),
        {"cuda_error", "driver_killed"},
        "a restart uses excluded GPUs",
    ),
    "wait for slow saves": ((Membership, "save_on_one", save_with_a_deadline), {"slow"}, "healthy cell . is killed"),
    "keep complete checkpoints": (
        (checkpoint_dirs, "is_complete", lambda *_: False),
        {"kill"},
        "was complete and is destroyed",
    ),
    "await remote ranks": ((RemoteExits, "wait", lambda *_: None), {"slow_exit"}, "the previous one still holds"),
    "spare a rank that reports a server's death": (
        (calls, "death_of", death_behind),
        {"server_killed"},
        "taken for a crash",
    ),
    "replace a cell whose error stays with it": (
        (Retries, "_stays_with", lambda *_: False),
        {"worn"},
        "a needless restart",
    ),
}
#: Without this safeguard, a step of seconds repeats for hours. In CI, the case `process-leaks` needs the safeguard too.
SLOW_TO_FIND = "replace a cell whose error stays with it"


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name == SLOW_TO_FIND else pytest.mark.e2e) for name in REVERTED],
)
def test_the_simulation_finds_a_missing_safeguard(name, monkeypatch):
    replacement, faults, violation = REVERTED[name]
    monkeypatch.setattr(*replacement)
    if name == "remember exclusions":  # A restart also avoids their nodes, where it can.
        monkeypatch.setattr(failed_nodes, "suspects_of", lambda args, ledger: [])
    seeds = (seed for seed in itertools.count() if faults <= {fault.kind for fault in draw(seed).faults})
    found = (seed for seed in itertools.islice(seeds, 300) if re.search(violation, simulate(seed).violation))
    seed = next(found, None)
    assert seed is not None
    monkeypatch.undo()
    assert simulate(seed).violation == ""
