"""Trainer cells behind the interface of slime's or Miles' own train group (`RayTrainGroup`).

Each cell is one of the framework's train groups on a part of the GPUs, so the framework builds, trains and saves the
model as usual.
"""

from __future__ import annotations

import atexit
import copy
import functools
import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, cast

import ray
from ray import ObjectRef
from ray.actor import ActorHandle

from trainer_hooks.cells.memory import report_memory
from trainer_hooks.cells.quorum import Position, Step
from trainer_hooks.cells.supervision.fleet import Cell, RestartPolicy, State
from trainer_hooks.cells.supervision.hardware import Hardware, SharedHardware, Slot, SlotTable
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, Hung
from trainer_hooks.cells.supervision.remote_exits import StartingRanks
from trainer_hooks.cells.supervision.spares import WarmSpares
from trainer_hooks.cells.train_group import Share, TrainGroup
from trainer_hooks.frameworks.batches.cell_data import CellData, CellPlace
from trainer_hooks.frameworks.batches.loss_inputs import check_numbers
from trainer_hooks.frameworks.batches.step_plan import plan_of
from trainer_hooks.frameworks.batches.stored_batch import STORED, filler_rows, publish_values
from trainer_hooks.frameworks.checkpoints.resume import load_own_checkpoint
from trainer_hooks.frameworks.driver.actor_start import CellStart, RayWithThreads
from trainer_hooks.frameworks.driver.live_groups import can_restart, live_groups
from trainer_hooks.frameworks.driver.run import run_of
from trainer_hooks.frameworks.driver.sample_statistics import finite_means
from trainer_hooks.frameworks.driver.schedule import schedule_cell
from trainer_hooks.frameworks.driver.scheduled_saves import ScheduledSaves
from trainer_hooks.frameworks.driver.shares import sample_ids, split_batch
from trainer_hooks.frameworks.driver.skipping import Omissions, longest_trained, zero_share
from trainer_hooks.frameworks.driver.step_advice import measure_gpus
from trainer_hooks.frameworks.driver.step_feedback import StepFeedback
from trainer_hooks.frameworks.driver.tracking import finish_wandb_on_ranks
from trainer_hooks.frameworks.driver.train_dumps import delete_dumps, dump_of_cell
from trainer_hooks.frameworks.options.timeouts import cell_timeouts, start_limit
from trainer_hooks.frameworks.options.zero_advantages import Obstacle
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch, BuildDpSchedule, Placement
from trainer_hooks.frameworks.seam.settings import training_roles
from trainer_hooks.stop.listener import listener


class FrameworkCells(ScheduledSaves):
    """Presents trainer cells to the training script as one train group. Each framework has a subclass.

    A subclass starts the actors and builds the micro-batches. The arguments are those of the framework's train group.
    """

    #: See `check_numbers`.
    zeroes_bad_advantages = False
    _slots: SlotTable | None = None
    #: Whether a node may be unreachable, so that the batch's samples must be copied before the next split.
    _suspects_a_node = False

    def __init__(self, args: Namespace, num_nodes: int, num_gpus_per_node: int, pg: Placement, **options: Any) -> None:
        self.args = args
        self.role = options.get("role", "actor")
        self.size = num_nodes * num_gpus_per_node // args.num_trainer_cells
        self.side = "trainer" if self.role == "actor" else self.role
        self._pg = pg
        self._options = options
        self._manager: ActorHandle = None
        self.parallel_sizes: dict[str, int] = {}
        self.timeouts = cell_timeouts(args)
        RayWithThreads.limit_s = self.timeouts.start_s
        self._start_limit = start_limit(args)
        self._first_rollouts: dict[int, list[int]] = {}
        self._started_before: set[int] = set()
        self._places: dict[int, list[Slot]] = {}
        self._ending = False
        self._is_first_rollout = True
        self.next_rollout = 0
        #: The last rollout that these cells have finished, and its last step.
        self.trained: int | None = None
        self._last_step: Position | None = None
        self._omissions = Omissions(args, self.role, self._skip_obstacles)
        self._feedback = StepFeedback(args, self._omissions, lambda: measure_gpus(self.cells))

    def create(self, rollout_manager: ActorHandle | None = None) -> list[int]:
        """Start all cells, and return the first rollout ID of each rank."""
        self._manager = rollout_manager
        args = self.args
        self.run = run_of(args.output_dir, args.num_trainer_cells, args.check_weights, tuple(args.inject_fault))
        load_own_checkpoint(args, self.role)  # A role may have its own --load and --save.
        self.run.may_start[self.role].set()
        replaceable = args.num_trainer_cells > 1 and args.max_cell_restarts > 0 and self._pg[0] is not None
        self._spares = WarmSpares(enabled=replaceable and not view(args).no_warm_spares)
        self.cells = TrainGroup(
            self.role,
            self._start,
            split=self.split,
            timeouts=self.timeouts,
            restarts=RestartPolicy(max_restarts=args.max_cell_restarts),
            hardware=self._hardware(),
            **self.run.group_options(args, can_restart),
        )
        self._started_before.update(self.cells.cells)  # A cell that still waits for spares is healed too.
        self.run.add_group(self.cells)
        self.run.log.listeners.append(self._feedback.gain.see)
        self._create_saver(self.cells)
        self.cells.on_split = functools.partial(self.run.faults.point, "split")
        self.cells.on_down = lambda cell, why: self._note_down(cell)
        atexit.register(self._end)
        if self.role == "actor" and args.control_port is not None:
            self.run.start_control_api(args)
        self.parallel_sizes = self._one("parallel_config")[0]
        self._omissions.check_model()
        report_memory(self.role, self.cells.on_all(lambda actor: actor.memory_use.remote(), self.timeouts.progress_s))
        self._check_state()
        self._give_gpus_back()
        starts = [start for _, of_cell in sorted(self._first_rollouts.items()) for start in of_cell]
        if self._start_at(starts[0]):
            self.run.has_begun = bool(view(args).debug_train_only)  # No weight update ends that run's start.
        live_groups[self.role] = self
        return starts

    def _check_state(self) -> None:
        """Check that the ranks' state can be sent in a heal, so that a run that relies on heals fails now and not later."""
        if self.args.num_trainer_cells > 1 and self.args.max_cell_restarts > 0:
            self.call_all("check_state")

    def _skip_obstacles(self) -> list[Obstacle]:
        """Return why samples with zero advantage must be trained, as seen by the ranks with their role's options."""
        with self.run.trainers:
            return list({obstacle.option: obstacle for obstacle in chain(*self._one("skip_obstacles"))}.values())

    def _note_down(self, cell: Cell) -> None:
        """Handle a cell's death: note if its node may be unreachable, and stop replacing cells if none has the state."""
        if cell.cause is not None and cell.cause.kind in (DeathKind.CUT_OFF, DeathKind.HANG):
            self._suspects_a_node = True
        if self._is_state_lost():
            self.cells.close()

    def _is_state_lost(self) -> bool:
        return not self.cells.those(State.READY, State.EMPTY)  # An empty cell may already have received the state.

    def _hardware(self) -> Hardware:
        group, bundles, gpus = self._pg
        if group is None:
            return Hardware()
        if self.run.slots is None:  # A critic runs on the actor's GPUs.
            slots = [Slot(group, bundle, gpu=int(gpu or 0)) for bundle, gpu in zip(bundles, gpus, strict=True)]
            self.run.slots = SlotTable(slots, self.size, self.run.relocation.ledger.excluded_gpus, self._block_size())
        self._slots = self.run.slots
        return SharedHardware(self._slots, self._places)

    def _block_size(self) -> int:
        """Return how many consecutive ranks must be in one placement group. A colocated server can use only one."""
        if not view(self.args).colocate:
            return 1
        if view(self.args).sglang_config:  # Its servers differ in size.
            return self.size
        return int(view(self.args).rollout_num_gpus_per_engine)

    def _lost_place(self, index: int) -> bool:
        """Return whether the GPUs on which a cell was started have since been lost or excluded."""
        slots = self._slots
        return slots is not None and slots.get(index * self.size, self.size) != self._places[index]

    def _start(self, index: int) -> list[ActorHandle]:
        """Start one cell and return its actors. If the start fails, they are killed."""
        is_replacement = index in self._started_before
        self._started_before.add(index)
        args = self._options_of_cell(index, is_replacement)
        self.run.may_start[self.role].wait()
        places = self._place(index)
        slots = self._places.get(index, ())
        ranks = StartingRanks()
        began = time.monotonic()

        def check() -> None:
            if self._ending:
                raise RuntimeError("the run is ending")
            if (group := self.run.groups.get(self.role)) and group.cells[index].state is State.SUSPENDED:
                raise RuntimeError("it was suspended")
            ranks.identify()
            if self._lost_place(index):
                raise RuntimeError("its node was lost")
            if self.args.max_cell_restarts and (late := self._start_limit.check(index, time.monotonic() - began)):
                raise Hung(late, ranks.stacks([slot.node for slot in slots]))

        try:
            with CellStart(ranks.actors, check, self._spares, self.size, slots).supervised():
                first_rollouts = self.start_actors(index, args, places, ranks.actors)
        except BaseException:
            ranks.kill([slot.node for slot in slots], self.timeouts.start_s)
            raise
        self._start_limit.observe(time.monotonic() - began)
        if not is_replacement:
            self._first_rollouts[index] = first_rollouts
        return ranks.actors

    def _options_of_cell(self, index: int, is_replacement: bool) -> Namespace:
        """Return a copy of the options in which the framework sees this cell as the whole trainer."""
        args = copy.deepcopy(self.args)
        args.trainer_cell = CellPlace(index, self.timeouts, view(args).distributed_backend == "nccl", is_replacement)
        if self.size % view(args).actor_num_gpus_per_node:
            args.actor_num_gpus_per_node = self.size
        args.actor_num_nodes = (
            self.size // view(args).actor_num_gpus_per_node
        )  # slime exports through one rank per node.
        args.world_size = self.size
        args.data_parallel_size = view(self.args).data_parallel_size // self.args.num_trainer_cells
        args.save_retain_interval = None  # The driver prunes, because only it knows what the other role has saved.
        if view(args).save_debug_train_data:  # Each cell saves the data that it trained on.
            args.save_debug_train_data = dump_of_cell(args, index)
        return args

    def _place(self, index: int) -> Placement:
        """Return the cell's current placement group, bundles and GPUs, and record that it starts on them."""
        if self._slots is None:
            group, bundles, gpus = self._pg
            ranks = slice(index * self.size, (index + 1) * self.size)
            return group, bundles[ranks], gpus[ranks]
        slots = self._slots.of_cell(index)
        self._places[index] = slots
        return slots[0].group, [slot.bundle for slot in slots], [slot.gpu for slot in slots]

    def train_rollout(
        self, rollout_id: int, rollout_data_ref: object, external_data: Sequence[ObjectRef] | None
    ) -> list[ObjectRef]:
        """Train on a rollout until all its steps are committed. Return references to a critic's values, by rank."""
        self.run.may_start[self.role].set()
        self.run.begin(rollout_id)
        self.run.faults.point("idle")
        for cell in self.cells.live:
            if self._lost_place(cell.index) and not self.cells.needed_for(cell.index):
                self.cells.mark_dead(cell, DeathCause(DeathKind.NODE_LOST, "its GPUs were lost or excluded"))
        self.cells.gather()
        self._finalize_save(rollout_id)
        batch = self.store(self.fetch(rollout_data_ref))
        self.run.faults.point("convert")
        steps = plan_of(self.args, batch).rows
        if (rollout_id, self.role) not in self.run.accepted:
            rows = list(chain(*steps))
            self._accept(rollout_id, rows, batch)
            check_numbers(self.args, rollout_id, batch, set(rows), zeroes_bad=self.zeroes_bad_advantages)
        batch = self._omissions.mark(rollout_id, batch, steps, self.timeouts.progress_s)
        if view(self.args).offload_train:  # Offloaded ranks have left the cross-cell process group.
            self.cells.disconnect()
        if self.role == "actor" and view(self.args).save_debug_train_data:
            delete_dumps(self.args, rollout_id, self.size)
        self.cells.pace.begin_batch(longest_trained(batch))
        self.cells.train(
            [Step(self.role, rollout_id, index) for index in range(len(steps))],
            (rollout_id, batch),
            lambda actor, data, number: actor.train_cell.remote(number, rollout_id, data, external_data),
        )
        self.trained = rollout_id
        self._last_step = self.run.arbiter.committed.get(self.role)
        self.cells.pace.end_batch(self.cells.members)
        tracker = self.run.tracker
        tracker.report(self.cells, rollout_id, lambda: self._feedback.lean_metrics(batch, steps, tracker.step_times()))
        self.next_rollout = rollout_id + 1
        if self._is_first_rollout:  # The optimizer's moments and FP8's scales exist only now.
            self._is_first_rollout = False
            self._check_state()
        self._give_gpus_back()
        if self.role == "actor":
            self._feedback.comment(
                batch, tracker.step_times(), is_last=self.next_rollout == view(self.args).num_rollout
            )
        return publish_values(self.cells.results, *filler_rows(batch))

    def fetch(self, rollout_data_ref: Any) -> Batch:
        """Return the batch, given what the training script passes for it."""
        return cast(Batch, rollout_data_ref)

    def store(self, batch: Batch) -> Batch:
        """Return the batch in the form that `build_micro_batches` reads. Subclasses use `stored_batch.store_batch`."""
        return batch

    def _give_gpus_back(self) -> None:
        """Wait for replacement cells to finish starting, before colocated servers or the other role take the GPU memory.

        A stop ends the replacements instead.
        """
        args = self.args
        shared = view(args).colocate or (view(args).use_critic and view(args).offload_train)
        while shared and self.run.may_start[self.role].is_set():
            self.cells.gather(wait=True, soon=True)
            if listener.cause:
                self.cells.suspend_replacements()
            with self.cells.changed:
                if not self.cells.coming(soon=True):
                    self.run.may_start[self.role].clear()

    def _accept(self, rollout_id: int, rows: Sequence[int], batch: Batch) -> None:
        roles = list(training_roles(self.args, rollout_id))
        columns = {"reward": batch.get("raw_reward", ()), "response_length": batch["response_lengths"]}
        means = finite_means(columns)
        means["zero_advantage_share"] = zero_share(self.args, batch)
        self.run.log.append(
            "accepted", rollout_id=rollout_id, samples=sample_ids(rollout_id, rows), roles=roles, **means
        )
        if dropped := sorted(set(range(len(batch["tokens"]))) - set(rows)):
            cause = "the framework drops rollouts that fill no step"
            self.run.log.append(
                "abandoned", rollout_id=rollout_id, samples=sample_ids(rollout_id, dropped), cause=cause
            )
        self.run.accepted.update((rollout_id, role) for role in roles)

    def split(self, data: tuple[int, Batch], cells: int, weights: Sequence[float] | None = None) -> list[Share]:
        """Split a rollout's batch into one shard per cell by token count, equally or in proportion to `weights`."""
        rollout_id, batch = data
        batch = self.store(batch)
        if self._suspects_a_node and STORED in batch:
            self._suspects_a_node = False
            batch[STORED] = batch[STORED].copied(self.timeouts.progress_s)
        min_rows = self.parallel_sizes["dp_size"] * (self.parallel_sizes.get("microbatch_group_size_per_vp_stage") or 1)
        return split_batch(self.args, rollout_id, batch, self.build_micro_batches, cells, weights, min_rows)

    def build_micro_batches(
        self, batch: Batch, steps: Sequence[Sequence[int]], global_batch_sizes: Sequence[int], filler: int
    ) -> CellData:
        """Build one cell's micro-batches with the framework's own schedule.

        Args:
            steps: The rows of `batch` that the cell trains in each step.
            global_batch_sizes: The size of each step across all cells.
            filler: The row of the padding sample, which is used when a step has fewer samples than ranks.
        """
        build, sizes = self._scheduler()
        return schedule_cell(
            build, self.args, self.parallel_sizes, batch[STORED], steps, **{sizes: list(global_batch_sizes)}
        )

    def _scheduler(self) -> tuple[BuildDpSchedule, str]:
        """Return the framework's `build_dp_schedule`, and the key under which its shards hold the global batch sizes."""
        raise NotImplementedError

    @property
    def is_within_rollout(self) -> bool:
        """Whether the cells are partway through a rollout: they have committed steps since finishing rollout `trained`."""
        return self.run.arbiter.committed.get(self.role) != self._last_step

    def take_gpus_from_servers(self) -> None:
        """End colocated servers, to free the trainer's GPU memory for a last save."""
        raise NotImplementedError

    def onload(self) -> list[object]:
        with self.run.timed("offload"):
            return self.call_all("wake_up")

    def offload(self) -> list[object]:
        with self.run.timed("offload"):
            return self.call_all("sleep")

    def clear_memory(self) -> list[object]:
        with self.run.timed("offload"):
            return self.call_all("clear_memory")

    def call_all(self, name: str, *arguments: object, **options: object) -> list[object]:
        """Call a method on every live cell, and return the results in order of cell and rank."""
        with self.run.trainers:
            results = self.cells.on_all(_remote_call(name, *arguments, **options), self.timeouts.checkpoint_s)
        return [result for cell in sorted(results) for result in results[cell]]

    def _one(self, name: str, *arguments: object, **options: object) -> list[Any]:
        """Call a method on the first live cell, and return the results by rank."""
        _, results = self.cells.on_one(_remote_call(name, *arguments, **options), self.timeouts.checkpoint_s)
        return results

    def start_actors(self, index: int, args: Namespace, places: Placement, made: list[ActorHandle]) -> list[int]:
        """Start the framework's train actors on `places`, and return the first rollout ID of each.

        The actors must be put into `made` as soon as they exist, so that a failed start can kill them.
        """
        raise NotImplementedError

    def _end(self) -> None:
        """Shut down at the end of the training script."""
        atexit.unregister(self._end)
        live_groups.pop(self.role, None)
        self._spares.close()
        self.cells.close()
        self._ending = True
        self.run.may_start[self.role].set()  # A start that waits for the GPUs gives up.
        if self.role == "actor":  # The actor's group ends the run.
            if self.cells.live:
                self.run.finish_if_complete(self.next_rollout, view(self.args).num_rollout)
            self.run.pruner.finish()
            self.run.close()
            self.run.tracker.report_exclusions()
        if ray.is_initialized():  # Otherwise the cells ended with Ray.
            if view(self.args).use_wandb:
                finish_wandb_on_ranks(self.cells)
            self.cells.shutdown()


def _remote_call(name: str, *arguments: object, **options: object) -> Callable[[ActorHandle], ObjectRef]:
    return lambda actor: getattr(actor, name).remote(*arguments, **options)
