"""The processes and services of a built-in trainer run: Ray, the rendezvous store, all cells and the event log."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any

from megatron_rollout.config.rollout import rollout_spec
from megatron_rollout.driver.external import external_engine
from megatron_rollout.generation import Generation
from megatron_rollout.model.hub import model_name
from megatron_rollout.refit.checksums import combined
from megatron_rollout.runtime.device import on_gpu
from megatron_rollout.runtime.placement import Cells, place_cells, start_ray
from megatron_rollout.runtime.threads import Threads
from trainer_hooks.cells.memory import report_memory
from trainer_hooks.cells.quorum import Step
from trainer_hooks.cells.ranks.rank import CONCURRENCY
from trainer_hooks.cells.refit import PairResult, WeightSync, pairing
from trainer_hooks.cells.supervision.fleet import Cell, Fleet, RestartPolicy, State
from trainer_hooks.cells.supervision.hardware import Slot, SlotTable
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.supervision.rollout_fleet import RolloutFleet
from trainer_hooks.cells.supervision.spares import ActorRequest, WarmSpares
from trainer_hooks.events.ledger import Gpu, Ledger
from trainer_hooks.events.log import EventLog
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.run_base import RunBase
from trainer_hooks.runs.live_runs import worker_variables
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.options import processes, rollout_ranks
from trainer_hooks.trainer.profiling import Profile
from trainer_hooks.trainer.rollout import Batch, value_batch
from trainer_hooks.trainer.setup import critic_spec, rollout_config, train_spec
from trainer_hooks.trainer.step.driver import ModelGroup, TrainSpec
from trainer_hooks.trainer.step.worker import TrainerWorker
from trainer_hooks.view.control import shown

_OBJECT_STORE_BYTES = 256 * 2**20
#: Seconds within which an injected fault is noticed, if it happened at all.
_NOTICE_S = 60.0


def _place_cells(
    args: argparse.Namespace, spares: WarmSpares, faulty: Iterable[Gpu] = ()
) -> tuple[Callable[[str, int], list[Any]], dict[str, SlotTable]]:
    """Reserve resources for all ranks. Return a function that starts a cell's actors, and each role's GPU slots."""
    span = args.tensor_model_parallel_size * args.context_parallel_size
    cells = {"actor": Cells(args.num_trainer_cells, args.trainer_cell_size, span)}
    if args.use_critic:
        cells["critic"] = cells["actor"]
    if not args.colocate and args.rollout_backend != "sglang":
        cells["rollout"] = Cells(args.num_rollout_cells, rollout_ranks(args), args.rollout_tensor_model_parallel_size)
    gpus = args.num_gpus_per_actor if on_gpu() else 0
    hardware = {}
    for role, placements in place_cells(cells, gpus=gpus).items():
        slots = [Slot(rank.placement_group, rank.placement_group_bundle_index) for cell in placements for rank in cell]
        hardware[role] = SlotTable(slots, cells[role].ranks, faulty, block_size=1)
    declared = dict(num_cpus=1, num_gpus=gpus, max_concurrency=8, max_restarts=0, concurrency_groups=CONCURRENCY)
    variables = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
    environment = {"env_vars": variables | worker_variables(args.output_dir)}

    def make_actors(role: str, cell: int) -> list[Any]:
        if role == "rollout" and args.rollout_backend == "sglang":
            return [external_engine(args.rollout_external_engine_addrs[cell])]
        strategies = [slot.strategy for slot in hardware[role].of_cell(cell)]
        options = [dict(runtime_env=environment, scheduling_strategy=strategy) for strategy in strategies]
        process = dict(threads=1, deterministic=args.deterministic)
        return spares.create(
            [ActorRequest(TrainerWorker, declared, per_rank, (), process) for per_rank in options], len(strategies)
        )

    return make_actors, hardware


def _report_exclusions_at_end(log: EventLog, started: ExitStack) -> None:
    health = RunHealth()
    log.listeners.append(health.ledger.see)
    started.callback(health.report_exclusions)


class Runtime(RunBase[ModelGroup]):
    """Starts all parts of a run, and registers their shutdown, except for Ray's, on the exit stack `started`."""

    def __init__(self, args: argparse.Namespace, started: ExitStack) -> None:
        self.args = args
        self.tokens_per_s: float | None = None
        self.profile = Profile(args)
        #: Returns whether the run has a checkpoint or could save one. The training loop owns the checkpoints, and sets it.
        self.can_recover: Callable[[], bool] = lambda: False
        if args.ray_address:
            start_ray(address=args.ray_address)
        else:
            start_ray(num_cpus=processes(args), object_store_memory=_OBJECT_STORE_BYTES)
        log = started.enter_context(EventLog(Path(args.output_dir) / "events.jsonl", outlast_failures=True))
        _report_exclusions_at_end(log, started)
        super().__init__(
            log,
            Ledger(log.recovered),
            args.inject_fault,
            trainer_cells=args.num_trainer_cells,
            rollout_cells=args.num_rollout_cells,
            resumed=args.load is not None,
            num_rollout=args.num_rollout,
            checksums=args.check_weights,
            colocated=args.colocate,
            model=model_name(args.hf_checkpoint) if "hf_checkpoint" in args.given else "built-in task",
            **({"save": os.path.relpath(*map(os.path.realpath, (args.save, args.output_dir)))} if args.save else {}),
        )
        started.callback(self.store.close)
        self._start_cells(started)
        started.callback(self.close)
        self.group.on_split = partial(self.faults.point, "split")
        self.generation.while_waiting = self.maintain
        if args.control_port is not None:
            self.start_control_api(args)
        transport = "disk" if args.rollout_backend == "sglang" else args.refit_transport
        directory = args.update_weight_disk_dir or os.path.join(args.output_dir, "weights")
        options: dict[str, dict[str, Any]] = {
            "broadcast": {"stages": self.group.spec.pp},
            "disk": {"directory": directory, "checkpoint": self.group.spec.hf_checkpoint},
        }
        self.sync = WeightSync(self.group, self.generation, transport, options.get(transport, {}))

    def _start_cells(self, started: ExitStack) -> None:
        args = self.args
        timeouts = CellTimeouts(
            refit_s=args.refit_timeout,
            heartbeat_s=args.heartbeat_interval,
            heartbeat_misses=args.heartbeat_misses,
            collective_s=args.cross_cell_timeout,
            configure_s=max(CellTimeouts.configure_s, args.cross_cell_timeout),
            recovery_s=args.recovery_timeout,
        )
        restarts = RestartPolicy(max_restarts=args.max_cell_restarts) if args.use_fault_tolerance else None
        warm = args.use_fault_tolerance and args.max_cell_restarts > 0 and not args.no_warm_spares
        spares = started.enter_context(closing(WarmSpares(enabled=warm)))
        make_actors, hardware = _place_cells(args, spares, self.relocation.ledger.excluded_gpus)
        make_rollouts = partial(make_actors, "rollout")

        def start_trainers(spec: TrainSpec) -> ModelGroup:
            colocated = args.colocate and spec.role == "actor"
            group = ModelGroup(
                spec,
                partial(make_actors, spec.role),
                colocated=rollout_spec(rollout_config(args), args.hf_checkpoint) if colocated else None,
                args=args,
                timeouts=timeouts,
                restarts=restarts,
                hardware=hardware[spec.role],
                **self.group_options(args, lambda: self.can_recover()),
            )
            started.callback(group.shutdown)
            self.add_group(group)
            if "hf_checkpoint" in args.given:  # The built-in task needs next to no memory.
                report_memory(spec.role, group.on_all(lambda actor: actor.memory_use.remote(), timeouts.progress_s))
            return group

        with Threads(2) as pool:  # Start the cells concurrently.
            generation = None if args.colocate else pool.submit(self._start_generation, make_rollouts, started)
            critic = pool.submit(start_trainers, critic_spec(args)) if args.use_critic else None
            self.group = start_trainers(train_spec(args))
            for future in (critic, generation):
                if future is not None:
                    future.result()
        if args.colocate:
            self._start_generation(lambda i: self.group.cells[i].actors, started)
        self.fleet = RolloutFleet(
            self.generation,
            make_rollouts,
            self.group if args.colocate else None,
            restarts=restarts,
            timeouts=timeouts,
            step=lambda: self.rollout_id,
            hardware=hardware.get("rollout"),
            relocation=self.relocation,
            log=self.log,
        )
        started.callback(self.fleet.shutdown)

    def _start_generation(self, make: Callable[[int], list[Any]], started: ExitStack) -> None:
        """Start the rollout cells on the actors that `make(cell)` returns."""
        args = self.args
        self.generation = Generation(
            rollout_config(args),
            make,
            hf_checkpoint=args.hf_checkpoint,
            seed=args.rollout_seed,
            keep_partial=args.partial_rollout,
        )
        if not args.colocate:
            started.callback(self.generation.shutdown)
        started.callback(self.generation.dispatcher.close)

    def _owner(self, side: str) -> Fleet:
        """Return the fleet that manages `side`, "trainer" or "rollout". A colocated server belongs to its trainer cell."""
        return self.fleet if side == "rollout" and not self.args.colocate else self.group

    def _rollout_status(self) -> dict[str, Any]:
        live = [cell.index for cell in self.group.live]
        owners = pairing(self.fleet.cells, live, len(self.group.cells)) if live else {}
        pairs = {cell: trainer for trainer, cells in owners.items() for cell in cells}

        def row(cell: Cell) -> dict[str, Any]:
            server = self.generation.cells.get(cell.index)
            version, pids = (None, []) if server is None else (server.version, list(server.pids))
            return {**shown(cell), "version": version, "pair": pairs.get(cell.index), "pids": pids}

        return {"tokens_per_s": self.tokens_per_s, "rollout": [row(cell) for cell in tuple(self.fleet.cells.values())]}

    def _actors_of(self, side: str, cell: int) -> Sequence[Any]:
        server = self.generation.cells.get(cell) if side == "rollout" else None
        return super()._actors_of(side, cell) if server is None else server.actors

    def _await_replacements(self) -> None:
        """With fault injection, wait until earlier faults are detected and repaired, where this rollout needs that.

        A fault that is due needs its cell, or its heal. The last rollout waits so that the run ends with all its cells.
        In every other rollout, the survivors work on, as after a real fault.
        """
        self.faults.rollout = self.rollout_id
        is_last = self.rollout_id + 1 == self.args.num_rollout
        if not (self.faults.is_any_due or (is_last and self.faults.faults)):
            return
        began = time.monotonic()
        limit = self.group.timeouts.start_s
        while (waited := time.monotonic() - began) < limit:
            self.maintain()
            replacing = any(f.coming() or f.those(State.EMPTY) for f in (*self.groups.values(), self.fleet))
            if not replacing and (not self.faults.unnoticed or waited > _NOTICE_S):
                return
            time.sleep(0.1)

    def begin(self, rollout_id: int) -> None:
        """Before a rollout, bring replaced cells back and arm its injected faults. Raises NoLiveCells."""
        self.rollout_id = rollout_id
        self.profile.reached(rollout_id, self.groups, self.generation.cells)
        self._await_replacements()
        self.faults.point("idle")
        self.maintain(wait=self.args.on_cell_failure == "wait")
        self.faults.arm()

    def maintain(self, *, wait: bool = False) -> None:
        """Heal restarted trainer cells, and send the current weights to servers that lack them.

        With `wait`, also wait for trainer cells that are still starting. Raises NoLiveCells.
        """
        if not self.args.use_fault_tolerance:
            return
        for group in self.groups.values():
            group.gather(wait=wait)
        if behind := self.fleet.behind():
            self._refit(behind)
            self.fleet.tried(behind)

    def accept(self, rollout_id: int, samples: Sequence[Sample]) -> None:
        """Log the samples that this rollout must train exactly once."""
        by_cell = attrgetter("cell")
        for cell, made in groupby(sorted(samples, key=by_cell), by_cell):
            self.log.append("generated", rollout_id=rollout_id, cell=cell, samples=[sample.index for sample in made])
        roles = self._learning(rollout_id)
        self.log.append("accepted", rollout_id=rollout_id, samples=[s.index for s in samples], roles=roles)

    def _learning(self, rollout_id: int) -> list[str]:
        """Return the roles that train on the samples of a rollout."""
        return [
            role for role in sorted(self.groups) if role != "actor" or rollout_id >= self.args.num_critic_only_steps
        ]

    def train_step(self, rollout_id: int, step_index: int, data: Batch) -> dict[str, Any]:
        """Take one optimizer step of the actor and the critic in parallel, and return their metrics.

        During --num-critic-only-steps, only the critic steps. Raises StepFailed or NoLiveCells.
        """

        def step(role: str) -> dict[str, Any]:
            at = Step(role, rollout_id, step_index)
            if role == "actor":
                return self.group.train_step(at, data)
            metrics = self.groups[role].train_step(at, value_batch(data), objective="value")
            return {f"{role}-{name}": value for name, value in metrics.items()}

        with Threads(2) as pool:
            return {
                name: value for metrics in pool.map(step, self._learning(rollout_id)) for name, value in metrics.items()
            }

    def finish_generation(self) -> None:
        """Offload colocated engines until the next weight update."""
        if self.args.colocate:
            self.generation.finish_generation()

    def refit(self) -> list[PairResult]:
        """Send the trainer's weights to the rollout cells as a new version."""
        self.group.version += 1
        return self._refit(None)

    def _refit(self, only: list[int] | None) -> list[PairResult]:
        """Update the weights of the servers in `only`, or of all if it is None. `maintain` retries failed updates."""
        if self.args.colocate:
            self.generation.prepare_for_generation(["weights"])
        results = self.sync.sync(self.group.version, only)
        served = [r.rollout_cell for r in results if r.ok]
        if self.args.colocate and served:
            self.generation.prepare_for_generation()
        self.fleet.refitted()
        if self.args.check_weights:
            self._report_weights(served)
        for r in results:
            self.log.append("refit", version=self.group.version, ok=r.ok, **vars(r))
        return results

    def _report_weights(self, rollout_cells: Sequence[int]) -> None:
        """Log every cell's weight checksum for the audit."""
        served = self.generation.call_all("checksum", cells=rollout_cells).items()
        held = [("trainer", role, group.weight_checksums()) for role, group in self.groups.items()]
        held += [("rollout", "actor", {i: combined(reply) for i, reply in served if not isinstance(reply, Exception)})]
        for side, model, checksums in held:
            where = dict(side=side, model=model, version=self.group.version)
            for cell, checksum in checksums.items():
                self.log.append("weights", **where, cell=cell, checksum=checksum)
