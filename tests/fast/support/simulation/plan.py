"""What a seed decides: the layout, the options, the durations and the faults."""

import itertools
import math
import random
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

from simulation.cluster import CUT_PAIRS, CUTS
from simulation.defaults import launcher_defaults
from simulation.ranks import INITIAL_WEIGHTS, gradient_of, stepped

#: With these short timeouts, a schedule takes less time, and more of its faults outlast a timeout.
HEARTBEAT_S = 5.0
PROGRESS_S = 60.0
OUTAGE_S = 900.0

#: Each kind of fault that ends, and its weight.
FAULTS = {
    **dict(kill=6, crash_loop=1, hang=3, pause=4, slow_cell=1, late_replies=2, slow_exit=2, out_of_memory=1),
    **dict(lost_reply=1, connections_reset=2, failed_all_reduce=2, link_outage=1, failed_heal=2),
    **dict(raises=1, missed_commit=2, diverged=2, bad_sample=1, wrong_times=1),
    **dict(worn=2, drivers_crash=1),
    **dict(node_lost=3, cuda_error=1, nan=1, suspend=1, driver_killed=2),
    **dict(log_full=3, log_unsynced=1, save_full=1, stalled=2, slow=1, absent=1, outage=3),
    **dict(server_killed=5, all_servers_killed=4, server_hangs=2, replacement_server_hangs=2, server_loses_update=2),
    **dict(server_stopped=2, server_computes_nan=1, server_hangs_in_a_command=2),
    **dict(router_killed=1, router_paused=2, router_loses_changes=2),
}
#: Faults whose cause is easily misjudged. One of them joins this share of the schedules.
MISLEADING = "all_worn", "occupied", "nan_once", "ecc_abort", "bad_input"
_MISLEADING = 0.15
#: The faults that break a GPU for good.
BROKEN_GPU = "cuda_error", "nan", "ecc_abort"
#: The faults of a node that last until an operator repairs it.
OF_ONE_NODE = (
    *("link_stalls", "link_fails", "rendezvous_stalls", "heals_stall", "starts_hang", "starts_fail"),
    *("steps_hang", "steps_crash", "steps_slow", "server_pushes_fail"),
    *("server_starts_hang", "server_starts_fail", "server_rejects", "server_copies_hang"),
)
LASTING = *OF_ONE_NODE, "steps_crash_late", *CUTS
#: The shares of the schedules in which a server goes silent in a weight update, and in which two nodes are cut for good.
_SILENT = 0.08
_CUT = 0.03
#: The share of the remaining schedules in which a node cannot reach some of the others, for good.
_PARTITIONED = 0.1
#: The fractions of the schedules whose broken GPUs prove no fault, and that are reduced to one cell.
_UNPROVEN = 0.4
_ONE_CELL = 0.1
#: Faults that all nodes share for a while, and faults that follow a cell or a server to any node.
SHARED = "fabric_stalls", "fabric_fails", "storage_down", "storage_hangs"
FOLLOWING = "cell_crashes", "cell_hangs", "cell_cannot_start", "servers_crash", "nan_in_turn"
#: The faults that are watched with the default timeouts, and their weights.
CAUSES = dict(fabric_stalls=2, fabric_fails=1, storage_down=2, slow_starts=1, node_crashes=1)
CAUSES |= dict(cell_crashes=4, cell_hangs=1, cell_cannot_start=1, servers_crash=2)
CAUSES |= dict(nan_in_turn=1, storage_hangs=1, occupied=1, spare_lost=1)
_WITH_DEFAULTS = *CAUSES, "worn", "crashes_twice", "slow_cell"
#: The shares of the schedules in which a lasting fault overlaps with others, in which it is watched alone for hours,
#: and which have one of the causes.
_OVERLAPPING = 0.05
_WATCHED = 0.008
_CAUSES = 0.025
#: The product's defaults. With `RARE_HEARTBEATS`, a silent cell is found after the same 60 s.
DEFAULT_TIMEOUTS = dict(
    heartbeat_misses=12,
    cross_cell_timeout=120.0,
    rollout_silence_timeout=120.0,
    cell_start_timeout=3600.0,
    cell_progress_timeout=None,
    cell_save_timeout=None,
    distributed_timeout_minutes=10,
)
RARE_HEARTBEATS = dict(heartbeat_interval=20.0, heartbeat_misses=3)
#: The defaults for silence and for links are this many times the short timeouts, so all drawn durations grow with them.
_STRETCH = 4.0


@dataclass(frozen=True)
class Fault:
    """It begins `delay_s` after the `occurrence`-th time that the run enters `phase`. `target` is in [0, 1)."""

    kind: str
    phase: str
    occurrence: int
    delay_s: float
    duration_s: float
    target: float
    #: The mean time between the failures of a fault that recurs.
    period_s: float = 0.0


@dataclass(frozen=True)
class Plan:
    cells: int
    dp: int
    cell_size: int
    servers: int
    servers_copy: bool
    gpus_per_node: int
    spare_nodes: int
    rollouts: int
    steps: int
    samples_per_step: int
    start_s: float
    step_s: float
    save_s: float
    generate_s: float
    options: dict
    faults: tuple
    #: Whether the script is train_async.py, which generates the next rollout while it trains.
    overlaps: bool = False
    #: For how long after its one lasting fault the run's throughput is measured, or 0.
    watched_s: float = 0.0
    #: The factor by which the durations of its faults were stretched.
    stretch: float = 1.0
    #: Whether spare nodes join after a GPU has broken.
    replaces_gpus: bool = True
    #: For how long the run goes on once it is back at its full size after the last fault.
    calm_s: float = 24 * 3600.0
    #: Whether the servers are polled only while there is something to find. The first poll then follows a fault at once.
    skips_polls: bool = False
    #: How long a heal and a weight update take, beyond their few seconds of setup.
    heal_s: float = 0.0
    update_s: float = 0.0
    #: Whether a broken GPU raises an error that only hardware can cause, or one that proves nothing.
    proves_gpu_faults: bool = True
    #: The fraction by which a rank's work may be faster or slower.
    jitter: float = 0.2
    _weights: list = field(default_factory=lambda: [INITIAL_WEIGHTS], init=False, repr=False)

    @property
    def gpus(self):
        return self.cells * self.cell_size + (0 if self.options["colocate"] else self.servers)

    @property
    def nodes_per_cell(self):
        return math.ceil(self.cell_size / self.gpus_per_node)

    @property
    def cause(self):
        """The one fault that is watched with the default timeouts, or ""."""
        is_watched_alone = self.watched_s and len(self.faults) == 1
        return self.faults[0].kind if is_watched_alone and self.faults[0].kind in _WITH_DEFAULTS else ""

    @property
    def margin_s(self):
        return self.options.get("cross_cell_timeout", 30.0)

    @property
    def outage_s(self):
        return 14400.0 if "cell_progress_timeout" in self.options else OUTAGE_S

    def weights_after(self, rollout):
        """Return the weights of a run without faults."""
        for one in range(len(self._weights) - 1, rollout + 1):
            weights = self._weights[-1]
            for step in range(self.steps):
                rows = range(step * self.samples_per_step, (step + 1) * self.samples_per_step)
                weights = stepped(weights, gradient_of(one, rows))
            self._weights.append(weights)
        return self._weights[max(0, rollout + 1)]

    def args(self, storage):
        """Return the command line, as the framework has parsed it."""
        defaults = dict(
            num_trainer_cells=self.cells,
            data_parallel_size=self.cells * self.dp,
            global_batch_size=self.samples_per_step,
            actor_num_nodes=1,
            actor_num_gpus_per_node=self.cells * self.cell_size,
            pipeline_model_parallel_size=1,
            debug_train_only=False,
            load_debug_rollout_data=None,
            rollout_external=False,
            rollout_num_gpus_per_engine=1,
            rollout_function_path="slime.rollout.sglang_rollout.generate_rollout",
            data_source_path="slime.data.data_source.RolloutDataSource",
            num_rollout=10**6,
            num_critic_only_steps=0,
            output_dir=str(storage.output_dir),
            save=str(storage.save_dir),
            load="initial",
            finetune=True,
            start_rollout_id=None,
            no_save_optim=False,
            no_save_rng=False,
            heartbeat_interval=HEARTBEAT_S,
            heartbeat_misses=3,
            cross_cell_timeout=30.0,
            rollout_silence_timeout=30.0,
            cell_start_timeout=120.0,
            cell_progress_timeout=PROGRESS_S,
            cell_save_timeout=40.0,
            distributed_timeout_minutes=2,
            distributed_backend="gloo",
            max_run_restarts=launcher_defaults()["max_run_restarts"],
            no_warm_spares=True,
            check_weights=False,
            inject_fault=(),
            control_port=None,
        )
        return SimpleNamespace(**defaults | self.options)


def draw(seed, default_timeouts=False):
    """Return a seed's plan. Only those with one of `CAUSES` always have the default timeouts."""
    plan = _varied(_draw(seed), random.Random(f"variation 9512 {seed}"))
    if plan.cause or not default_timeouts:
        return plan
    plan = replace(plan, options=plan.options | DEFAULT_TIMEOUTS | RARE_HEARTBEATS, stretch=_STRETCH)
    if plan.watched_s:  # Its rollouts are as long as real ones already. This is the time of the named faults.
        return replace(plan, watched_s=12 * 3600.0)
    times = {name: _STRETCH * getattr(plan, name) for name in ("start_s", "step_s", "save_s", "generate_s")}
    faults = (replace(one, delay_s=_STRETCH * one.delay_s, duration_s=_STRETCH * one.duration_s) for one in plan.faults)
    return replace(plan, **times, faults=tuple(faults))


def _varied(plan, rng):
    """Give some plans a single cell, or CUDA errors that prove no fault.

    `rng` is separate, so that the other plans stay the same, among them those of the seeds that tests name.
    """
    if any(fault.kind in BROKEN_GPU for fault in plan.faults):
        plan = replace(plan, proves_gpu_faults=rng.random() >= _UNPROVEN)
    if not plan.watched_s and rng.random() < _ONE_CELL:
        plan = replace(plan, cells=1, servers=min(plan.servers, 1 if plan.options["colocate"] else 3))
    return plan


def _draw(seed):
    rng = random.Random(seed)
    (cells,) = rng.choices((1, 2, 3, 4, 8, 16, 64), (30, 560, 270, 110, 22, 6, 2))
    dp, stages = rng.choices(((1, 1), (1, 2), (2, 1), (2, 2)), (8, 8, 3, 1))[0]
    cell_size = dp * stages
    colocate = rng.random() < 0.3
    options = dict(
        colocate=colocate,
        offload_train=colocate,
        offload_rollout=colocate,
        async_save=rng.random() < 0.3,
        save_interval=rng.choice((1, 1, 2)),
        max_cell_restarts=rng.choice((1, 2, 5)),
        on_cell_failure=rng.choice(("continue", "continue", "continue", "wait")),
        deterministic=rng.random() < 0.3,
    )
    servers = min(rng.choice((0, 1, 1, 2, 3)), cells if colocate else 3)
    kinds = {kind: weight for kind, weight in FAULTS.items() if servers or not ("server" in kind or "router" in kind)}
    # Faults come in bursts, so that most of them overlap.
    faults = []
    for _ in range(rng.choice((1, 1, 2))):
        (phase,) = rng.choices(("start", "update", "generate", "train", "save"), (1, 2, 2, 4, 4))
        occurrence = 0 if phase == "start" else rng.randrange(2)
        for kind in rng.choices(list(kinds), list(kinds.values()), k=rng.choice((1, 2, 2, 3, 3, 4))):
            delay_s = rng.uniform(0, rng.choice((0.0, 8.0, 8.0, 40.0)))
            duration_s = rng.uniform(1, rng.choice((10, 40, 40, 200)))
            faults.append(Fault(kind, phase, occurrence, delay_s, duration_s, rng.random()))
    lasting = Fault(
        rng.choice([kind for kind in OF_ONE_NODE if servers or "server" not in kind]),
        "train",
        1,
        0.0,
        math.inf,
        rng.random(),
    )
    mode = rng.random()
    if mode < _OVERLAPPING:
        faults.append(replace(lasting, phase=phase, occurrence=occurrence, delay_s=rng.uniform(0, 8)))
    plan = Plan(
        cells=cells,
        dp=dp,
        cell_size=cell_size,
        servers=servers,
        servers_copy=rng.random() < 0.7,
        gpus_per_node=rng.choice((max(1, cell_size // 2), cell_size, cell_size, 2 * cell_size)),
        spare_nodes=rng.choice((0, 0, 2)),
        rollouts=rng.choice((2, 3)),
        steps=rng.choice((1, 1, 2)),
        samples_per_step=rng.randint(cells, 3 * cells + 2),
        start_s=rng.uniform(1, 12),
        step_s=rng.uniform(1, 8),
        save_s=rng.uniform(1, 8),
        generate_s=rng.uniform(1, 12),
        options=options,
        faults=tuple(faults),
        overlaps=not colocate and rng.random() < 0.4,
        skips_polls=mode > 0.1,
    )
    if 0.5 < mode < 0.5 + _CAUSES and 1 < cells <= 16:
        return _with_cause(plan, rng)
    if mode > 1 - _WATCHED and 1 < cells <= 8:
        return _watched(plan, lasting, rng)
    plan = replace(plan, replaces_gpus=rng.random() < 0.5)
    if rng.random() < _MISLEADING:
        added = replace(faults[0], kind=rng.choice(MISLEADING), delay_s=rng.uniform(0, 8), target=rng.random())
        plan = replace(plan, faults=(*faults, added))
    if servers and rng.random() < _SILENT:
        plan = replace(plan, faults=(*plan.faults, replace(faults[0], kind="server_goes_silent")))
    if mode >= _OVERLAPPING and rng.random() < _CUT:
        cut = replace(faults[0], kind=rng.choice(CUT_PAIRS), duration_s=math.inf, target=rng.random())
        plan = replace(plan, faults=(*plan.faults, cut))
    elif mode >= _OVERLAPPING and rng.random() < _PARTITIONED:
        plan = with_partition(plan, rng)
    return plan


def with_partition(plan, rng):
    """Add a node that cannot reach some of the others. It begins with the first fault, but not before the first step."""
    first = plan.faults[0]
    occurrence = 1 if first.phase in ("start", "update") else first.occurrence
    phase = "generate" if first.phase == "start" else first.phase
    partition = Fault("node_partitioned", phase, occurrence, first.delay_s, math.inf, rng.random())
    return replace(plan, faults=(*plan.faults, partition))


def _watched(plan, fault, rng):
    """Make the rollouts as long as real ones, with a node for each cell and a batch that can be split finely."""
    return replace(
        plan,
        options=plan.options | dict(heartbeat_interval=2 * HEARTBEAT_S, max_cell_restarts=rng.choice((2, 5))),
        gpus_per_node=plan.cell_size,
        steps=1,
        samples_per_step=8 * plan.cells,
        step_s=rng.uniform(20, 200),
        generate_s=rng.uniform(100, 200),
        faults=(replace(fault, phase=rng.choice(("update", "generate", "train")), occurrence=3),),
        watched_s=6 * 3600.0,
    )


def _with_cause(plan, rng):
    """Let one of the causes last for up to six hours, with the default timeouts and rollouts as long as real ones."""
    (kind,) = rng.choices(list(CAUSES), list(CAUSES.values()))
    period_s = rng.uniform(1000, 2500) if kind == "cell_hangs" else rng.uniform(100, 900)
    duration_s = rng.uniform(300, rng.choice((1800, 7200)))
    if kind in ("cell_crashes", "servers_crash", "node_crashes", "cell_hangs"):
        duration_s = min(4 * 3600.0, rng.uniform(10, 30) * period_s)
    elif kind == "nan_in_turn":
        period_s = rng.uniform(900, 1800)
        duration_s = 4 * 3600.0
    elif kind == "storage_hangs":
        duration_s = rng.uniform(1, 3.5) * 3600.0
    elif kind == "spare_lost":
        period_s = rng.uniform(300, 600)
        duration_s = 6 * 3600.0
    return replace(
        plan,
        options=plan.options | DEFAULT_TIMEOUTS | RARE_HEARTBEATS | dict(max_cell_restarts=rng.choice((2, 5))),
        servers=2 if kind == "servers_crash" else rng.choice((0, 0, 2)),
        gpus_per_node=plan.cell_size,
        spare_nodes=1 if kind == "spare_lost" else rng.choice((0, 1, 4, 8)),
        steps=1,
        samples_per_step=4 * plan.cells,
        start_s=rng.uniform(20, 100),
        step_s=rng.uniform(20, rng.choice((120, 120, 600))),
        generate_s=rng.uniform(100, 400),
        faults=(
            Fault(kind, rng.choice(("generate", "train")), 2, rng.uniform(0, 20), duration_s, rng.random(), period_s),
        ),
        watched_s=duration_s,
    )


def with_crashing_node(seed):
    """Return a plan in which whatever trains on one node crashes every half hour on average, for good."""
    rng = random.Random(seed)
    plan = next(one for one in map(_draw, itertools.count(1000 * seed)) if 1 < one.cells <= 4)
    watched_s = 8 * 3600.0  # By then the cell has left the node, and the rest of the day is calm.
    return replace(
        _with_cause(plan, rng),
        options=plan.options | DEFAULT_TIMEOUTS | RARE_HEARTBEATS | dict(max_cell_restarts=5),
        servers=0,
        spare_nodes=rng.choice((1, 2, 4)),
        faults=(Fault("node_crashes", "generate", 2, 0.0, math.inf, rng.random(), 1800.0),),
        watched_s=watched_s,
        calm_s=15 * 3600.0,
    )
