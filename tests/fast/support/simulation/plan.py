"""What a seed decides: the layout, the options, the durations and the faults."""

import random
from dataclasses import dataclass
from types import SimpleNamespace

from simulation.ranks import INITIAL_WEIGHTS, gradient_of, stepped

#: The timeouts are shorter than the defaults, because the cost of a schedule is mostly its heartbeats.
HEARTBEAT_S = 5.0
PROGRESS_S = 60.0
ATTEMPT_S = 900.0

#: Each kind of fault, and its weight.
FAULTS = {
    **dict(kill=6, crash_loop=1, hang=4, pause=3, slow_cell=1, late_replies=2, lost_reply=1, slow_exit=2),
    **dict(node_lost=3, cuda_error=1, nan=1, suspend=1, driver_killed=2),
    **dict(log_full=3, log_unsynced=1, save_full=1, stalled=2, slow=1, absent=1, outage=3),
    **dict(server_killed=4, all_servers_killed=2, router_killed=1, router_paused=2, router_loses_changes=2),
}


@dataclass(frozen=True)
class Fault:
    """It begins `delay_s` after the `occurrence`-th time that the run enters `phase`. `target` is in [0, 1)."""

    kind: str
    phase: str
    occurrence: int
    delay_s: float
    duration_s: float
    target: float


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

    @property
    def gpus(self):
        return self.cells * self.cell_size + (0 if self.options["colocate"] else self.servers)

    def weights_after(self, rollout):
        """Return the weights of a run without faults."""
        weights = INITIAL_WEIGHTS
        for one in range(rollout + 1):
            for step in range(self.steps):
                rows = range(step * self.samples_per_step, (step + 1) * self.samples_per_step)
                weights = stepped(weights, gradient_of(one, rows))
        return weights

    def args(self, storage):
        """Return the command line, as the framework has parsed it."""
        return SimpleNamespace(
            **self.options,
            num_trainer_cells=self.cells,
            data_parallel_size=self.cells * self.dp,
            global_batch_size=self.samples_per_step,
            actor_num_nodes=1,
            actor_num_gpus_per_node=self.cells * self.cell_size,
            debug_train_only=False,
            load_debug_rollout_data=None,
            rollout_external=False,
            rollout_num_gpus_per_engine=1,
            rollout_function_path="slime.rollout.sglang_rollout.generate_rollout",
            data_source_path="slime.rollout.data_source.RolloutDataSource",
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
            cell_start_timeout=120.0,
            cell_progress_timeout=PROGRESS_S,
            cell_save_timeout=40.0,
            distributed_timeout_minutes=2,
            distributed_backend="gloo",
            max_run_restarts=3,
            no_warm_spares=True,
            check_weights=False,
            inject_fault=(),
            control_port=None,
        )


def draw(seed):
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
    servers = min(rng.choice((0, 0, 1, 2, 3)), cells if colocate else 3)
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
    return Plan(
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
    )
