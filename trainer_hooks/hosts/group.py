"""The train group that takes the place of a host's own (`RayTrainGroup`): the same surface, over independent cells.

Each cell is a train group of the host's on its own part of the GPUs, so that the host starts, feeds and saves it as ever.
What the host's script calls returns when it counts.
"""

from __future__ import annotations

import atexit
import copy
import functools
import logging
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import isfinite
from numbers import Real
from pathlib import Path
from statistics import fmean
from typing import Any

import ray

from megatron_rollout.ray_utils import kill_actors
from megatron_rollout.sharding import PARTITION, STEP_ROWS, plan_steps, split_train_data_by_dp
from trainer_hooks.cells.fleet import RestartPolicy
from trainer_hooks.cells.group import StoreServer
from trainer_hooks.cells.health import CellTimeouts
from trainer_hooks.cells.quorum import Arbiter, Step
from trainer_hooks.cells.rank import CONCURRENCY
from trainer_hooks.cells.train_group import Share, TrainGroup
from trainer_hooks.faults import FaultPlan, parse_fault
from trainer_hooks.hosts.rank import CellData, CellPlace
from trainer_hooks.log import EventLog

logger = logging.getLogger(__name__)


class Run:
    """What all train groups of a driver share: where cells meet, the log of what happened, the faults of a test, and whose
    turn the GPUs are."""

    def __init__(self, directory: str, trainer_cells: int, checksums: bool, faults: Sequence[str]) -> None:
        path = Path(directory) / "events.jsonl"
        if path.exists():
            raise ValueError(f"--output-dir {directory}: it holds the log of another run; name a new directory")
        self.store = StoreServer(ray.util.get_node_ip_address())
        self.log = EventLog(path)
        self.arbiter = Arbiter(self.log)
        self.log.append(
            "run_started",
            run=uuid.uuid4().hex[:12],
            trainer_cells=trainer_cells,
            rollout_cells=0,
            checksums=checksums,
            generates=False,
        )
        self.accepted: set[tuple[int, str]] = set()
        self.groups: dict[str, TrainGroup] = {}
        self.engines: Callable[[], Sequence[Any]] = lambda: []
        self.faults = FaultPlan([parse_fault(f) for f in faults], self._actors_of, self.log)
        # colocated engines leave no memory for a model that is built, but while the trainers have their turn
        self.may_start = threading.Event()
        self.may_start.set()
        self.steering: Any = None
        self._rollout_id = 0

    def steer(self, args: Any) -> None:
        """Start the control server."""
        from trainer_hooks.control import ControlServer  # it needs httptools

        def owner(side: str) -> TrainGroup:
            if side == "rollout":
                raise ValueError("the host replaces its engines itself")
            return self.groups["actor"]

        def facts() -> dict[str, Any]:
            return {
                "rollout_id": self._rollout_id,
                "num_rollout": args.num_rollout,
                "version": self.groups["actor"].version,
                "tokens_per_s": None,
                "rollout": [],
            }

        self.steering = ControlServer(args, self.faults, self.groups, owner, facts)

    def begin(self, rollout_id: int) -> None:
        """A rollout begins, and with it the faults that are planned for it: whoever is to break has to be there."""
        self._rollout_id = rollout_id
        if not self.faults.faults:
            return
        for group in self.groups.values():
            group.gather(wait=self.may_start.is_set())
        self.faults.rollout = rollout_id
        self.faults.arm()

    def _actors_of(self, side: str, cell: int) -> Sequence[Any]:
        """The actors of a cell that is there."""
        if side == "rollout":
            engines = self.engines()
            return [engines[cell]] if cell < len(engines) and engines[cell] is not None else []
        group = self.groups.get({"trainer": "actor"}.get(side, side))
        found = None if group is None else group.cells.get(cell)
        return found.actors if found is not None and found.alive else []

    def close(self) -> None:
        steering, self.steering = self.steering, None
        if steering is not None:
            steering.close()


run_of = functools.cache(Run)


class HostCells:
    """Base of the group that stands in for the host's: a subclass starts the host's actors and cuts its batches.

    num_nodes, num_gpus_per_node, pg, options: as the host's own group takes them.
    """

    def __init__(
        self, args: Any, num_nodes: int, num_gpus_per_node: int, pg: tuple[Any, Any, Any], **options: Any
    ) -> None:
        self.args = args
        self.role = options.get("role", "actor")
        self.size = num_nodes * num_gpus_per_node // args.num_trainer_cells
        self.side = "trainer" if self.role == "actor" else self.role
        self._pg = pg
        self._options = options
        self._manager: Any = None
        self._config: dict[str, Any] = {}
        self.timeouts = CellTimeouts(
            heartbeat_s=args.heartbeat_interval,
            heartbeat_misses=args.heartbeat_misses,
            collective_s=args.cross_cell_timeout,
            start_s=args.cell_start_timeout,
            progress_s=args.cell_progress_timeout,
            configure_s=args.cell_progress_timeout,
            transfer_stall_s=args.cell_progress_timeout,
            heal_s=max(args.cell_start_timeout, args.cell_progress_timeout),
            checkpoint_s=args.cell_start_timeout,
        )
        RayWithThreads.limit_s = self.timeouts.start_s
        self._starts: dict[int, list[Any]] = {}
        self.next_rollout = 0

    def create(self, rollout_manager: Any = None) -> list[Any]:
        """Start all cells; returns the rollout with which each rank goes on, as the host's."""
        self._manager = rollout_manager
        args = self.args
        self.run = run_of(args.output_dir, args.num_trainer_cells, args.check_weights, tuple(args.inject_fault))
        self.run.may_start.set()
        self.cells = TrainGroup(
            self.role,
            self._start,
            num_cells=args.num_trainer_cells,
            split=self.split,
            arbiter=self.run.arbiter,
            store=self.run.store.address,
            timeouts=self.timeouts,
            log=self.run.log,
            restarts=RestartPolicy(max_restarts=args.max_cell_restarts),
            wait=args.on_cell_failure == "wait",
        )
        self.run.groups[self.role] = self.cells
        self.cells.on_split = functools.partial(self.run.faults.point, "split")
        self.cells.on_heal = functools.partial(self.run.faults.healing, self.side)
        atexit.register(self._end)
        if self.role == "actor" and args.control_port is not None:
            self.run.steer(args)
        self._config = self._one("parallel_config")[0]
        self._give_gpus_back()
        return [start for index in sorted(self._starts) for start in self._starts[index]]

    def _start(self, index: int) -> list[Any]:
        """A train group of the host's, on its part of the GPUs. Raises what the host raises; its processes end then."""
        args = copy.deepcopy(self.args)
        args.trainer_cell = CellPlace(index, self.timeouts, args.distributed_backend == "nccl")
        args.actor_num_nodes, args.actor_num_gpus_per_node = 1, self.size
        args.world_size = self.size
        args.data_parallel_size = self.args.data_parallel_size // self.args.num_trainer_cells
        if getattr(args, "save_debug_train_data", None):  # each cell writes what it has trained
            path = Path(args.save_debug_train_data)
            args.save_debug_train_data = str(path.with_stem(f"{path.stem}-cell{index}"))
        self.run.may_start.wait()
        part = slice(index * self.size, (index + 1) * self.size)
        pg, bundles, gpus = self._pg
        made: list[Any] = []
        try:
            self._starts[index] = self.start_host(index, args, (pg, bundles[part], gpus[part]), made)
        except BaseException:
            kill_actors(made, [])
            raise
        return made

    # -- a rollout --------------------------------------------------------------------------------------------------

    def async_train(self, rollout_id: int, rollout_data_ref: Any, external_data: Any = None) -> list[Any]:
        """Train on a rollout; returns when all of its steps count, with references as the host's: of a critic's values."""
        self.run.may_start.set()
        self.run.begin(rollout_id)
        self.run.faults.point("idle")
        self.cells.gather()
        batch = self.fetch(rollout_data_ref)
        self.run.faults.point("convert")
        steps = plan_steps(self.args, _counted(batch))
        if (rollout_id, self.role) not in self.run.accepted:
            self._accept(rollout_id, [row for rows in steps for row in rows], batch)
        if self.args.offload_train:  # who sleeps has left the link to the other cells
            self.cells.disconnect()
        self.cells.train(
            [Step(self.role, rollout_id, index) for index in range(len(steps))],
            (rollout_id, batch),
            lambda actor, data, number: actor.train_cell.remote(number, rollout_id, data, external_data),
        )
        self.next_rollout = rollout_id + 1
        self._give_gpus_back()
        return _by_rank(self.cells.results, *_filler(batch))

    def fetch(self, rollout_data_ref: Any) -> dict[str, Any]:
        """The whole batch, from what the host's rollout manager has handed over."""
        batch: dict[str, Any] = ray.get(rollout_data_ref[0].inner)
        return batch

    def _give_gpus_back(self) -> None:
        """Colocated engines have their turn, as soon as no replacement is on its way."""
        if getattr(self.args, "colocate", False):
            self.cells.gather(wait=True)
            self.run.may_start.clear()

    def _accept(self, rollout_id: int, rows: Sequence[int], batch: Mapping[str, Any]) -> None:
        roles = ["actor"]
        if getattr(self.args, "use_critic", False):
            roles = ["critic"] if rollout_id < self.args.num_critic_only_steps else ["actor", "critic"]
        columns = {"reward": batch.get("raw_reward", ()), "response_length": batch["response_lengths"]}
        # a user's own rewards may be anything
        numbers = {name: [x for x in column if isinstance(x, Real) and isfinite(x)] for name, column in columns.items()}
        means = {name: fmean(column) for name, column in numbers.items() if column}
        self.run.log.append("accepted", rollout_id=rollout_id, samples=_ids(rollout_id, rows), roles=roles, **means)
        if dropped := sorted(set(range(len(batch["tokens"]))) - set(rows)):
            cause = "the host drops rollouts that fill no step"
            self.run.log.append("abandoned", rollout_id=rollout_id, samples=_ids(rollout_id, dropped), cause=cause)
        self.run.accepted.update((rollout_id, role) for role in roles)

    def split(self, data: tuple[int, dict[str, Any]], cells: int) -> list[Share]:
        """Each cell's part of a rollout, balanced by length; the host cuts it into micro-batches."""
        rollout_id, batch = data
        options = copy.copy(self.args)
        options.balance_data = True
        shards = split_train_data_by_dp(options, _counted(batch), dp_size=cells)
        ranks = self._config["dp_size"] * (self._config.get("microbatch_group_size_per_vp_stage") or 1)
        batch, filler = _with_filler(batch)
        steps = [[[shard[PARTITION][row] for row in rows] for rows in shard[STEP_ROWS]] for shard in shards]
        parts = []
        for mine in steps:
            full = [rows + [filler] * (ranks - len(rows)) for rows in mine]
            parts.append(self.cut(batch, full, shards[0]["global_batch_sizes"], filler))
        totals = [sum(part.counts[step] for part in parts) for step in range(len(steps[0]))]
        weighed = [
            replace(part, parts=[count * cells / total for count, total in zip(part.counts, totals, strict=True)])
            for part in parts
        ]
        return [
            Share(part, [_ids(rollout_id, rows) for rows in mine]) for part, mine in zip(weighed, steps, strict=True)
        ]

    def cut(
        self,
        batch: dict[str, Any],
        steps: Sequence[Sequence[int]],
        global_batch_sizes: Sequence[int],
        filler: int,
    ) -> CellData:
        """The host's own schedule for one cell. steps: the rows of `batch` that it trains in each step, `filler` among them
        where they are fewer than its ranks. global_batch_sizes: rollouts in each step, over all cells."""
        raise NotImplementedError

    # -- weights ---------------------------------------------------------------------------------------------------

    def _pairs(self, live: Sequence[int], counts: Sequence[int], offsets: Sequence[int]) -> dict[int, list[int]]:
        """The engines of each live cell, by number: first those on its own GPUs, where they are colocated; the others one
        after the other. counts, offsets: of each engine's GPUs."""
        places = dict(enumerate(zip(counts, offsets, strict=True)))
        mine = {cell: [i for i, place in places.items() if self._offset(cell, *place) < self.size] for cell in live}
        left = sorted(places.keys() - {i for engines in mine.values() for i in engines})
        for turn, number in enumerate(left):
            mine[live[turn % len(live)]].append(number)
        return mine

    def _offset(self, cell: int, count: int, offset: int) -> int:
        """Where an engine begins on the cell's own GPUs. To the hosts, one that begins behind them takes weights over the
        network: those elsewhere, and those of a dead cell."""
        begin = offset - cell * self.size
        inside = self.args.colocate and begin >= 0 and begin + count <= self.size
        return begin if inside else self.size

    # -- the rest of the host's surface -------------------------------------------------------------------------------

    def save_model(self, rollout_id: int, force_sync: bool = False) -> Any:
        return self._one("save_model", rollout_id, force_sync=force_sync)

    def onload(self) -> Any:
        return self._all("wake_up")

    def offload(self) -> Any:
        return self._all("sleep")

    def clear_memory(self) -> Any:
        return self._all("clear_memory")

    def set_rollout_manager(self, rollout_manager: Any) -> Any:
        self._manager = rollout_manager
        return self._all("set_rollout_manager", rollout_manager)

    def _all(self, name: str, *arguments: Any, **options: Any) -> list[Any]:
        """By every live cell; answers by cell and rank."""
        found = self.cells.on_all(lambda a: getattr(a, name).remote(*arguments, **options), self.timeouts.checkpoint_s)
        return [answer for cell in sorted(found) for answer in found[cell]]

    def _one(self, name: str, *arguments: Any, **options: Any) -> list[Any]:
        """By the first live cell, since all hold the same; answers by rank."""
        return self.cells.on_one(lambda a: getattr(a, name).remote(*arguments, **options), self.timeouts.checkpoint_s)[
            1
        ]

    def start_host(self, index: int, args: Any, places: tuple[Any, Any, Any], made: list[Any]) -> list[Any]:
        """Start the host's own train actors on `places`; returns the rollout with which each goes on. made: takes the actors
        as soon as they are there, so that whoever waits too long can end them."""
        raise NotImplementedError

    def _end(self) -> None:
        """The script has ended."""
        atexit.unregister(self._end)
        if self.role == "actor":  # of the groups, the policy's ends the run
            if self.next_rollout == self.args.num_rollout:
                self.run.log.append("run_finished", rollouts=self.args.num_rollout)
            self.run.close()
        if ray.is_initialized():  # else they have ended with it
            self.cells.shutdown()


class RayWithThreads:
    """Ray for the module of a host that makes its train actors: they get threads beside the one that trains."""

    #: how long each of its calls may wait: an actor for which there is no place never answers
    limit_s: float | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(ray, name)

    def get(self, references: Any) -> Any:
        return ray.get(references, timeout=self.limit_s)

    def remote(self, **options: Any) -> Any:
        return ray.remote(**options, concurrency_groups=CONCURRENCY)


def _counted(batch: dict[str, Any]) -> dict[str, Any]:
    """What a batch is split by."""
    return {"rollout_ids": batch["rollout_ids"], "total_lengths": [len(tokens) for tokens in batch["tokens"]]}


def _ids(rollout_id: int, rows: Sequence[int]) -> list[str]:
    """Samples in the log: a host's own indices may repeat where a rollout has several segments."""
    return [f"{rollout_id}.{row}" for row in rows]


def _with_filler(batch: dict[str, Any]) -> tuple[dict[str, Any], int]:
    """The batch with one more sample, that no loss counts, and its row: where a step has fewer samples than a cell has
    ranks, they still need one each."""
    filler, shortest = _filler(batch)
    more = {
        name: [*column, column[shortest]]
        for name, column in batch.items()
        if isinstance(column, list | tuple) and len(column) == filler
    }
    more["loss_masks"][filler] = [0] * len(more["loss_masks"][filler])
    more["rollout_ids"][filler] = max(more["rollout_ids"]) + 1
    if "rollout_mask_sums" in more:
        more["rollout_mask_sums"][filler] = 1
    return {**batch, **more}, filler


def _filler(batch: dict[str, Any]) -> tuple[int, int]:
    """The row that `_with_filler` adds, and the one that it copies."""
    lengths = [len(tokens) for tokens in batch["tokens"]]
    return len(lengths), lengths.index(min(lengths))


def _by_rank(results: dict[int, list[Any]], filler: int, copied: int) -> list[Any]:
    """References to what each rank's counterparts in all cells found, {row: value}: a critic's values. The policy may have
    other cells than the critic had, and need a filler where it had none."""
    found: list[dict[int, Any]] = [{} for _ in next(iter(results.values()))]
    for ranks in results.values():
        for merged, result in zip(found, ranks, strict=True):
            merged.update(result or {})
    for merged in found:
        if copied in merged:
            merged.setdefault(filler, merged[copied])
    return [ray.put(merged) for merged in found]
