"""The training state in a framework's train actor: offloading it, saving it, and copying it in a heal."""

from __future__ import annotations

import contextlib
import functools
import logging
import random
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist
from ray.actor import ActorHandle
from torch.distributed.checkpoint.api import CheckpointException

from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.memory import RankMemory, measure_rank
from trainer_hooks.cells.ranks.collectives import CrossCellGroup
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.ranks.state import (
    live_optimizer_state,
    load_model_state,
    load_optimizer_state,
    load_random_states,
    load_raw_tensor,
    model_state,
    random_states,
    raw_tensor,
    replicated_weights,
)
from trainer_hooks.cells.ranks.state_transfer import round_trip
from trainer_hooks.cells.supervision.health import Phase, first_line
from trainer_hooks.frameworks.checkpoints.background import finalize_write
from trainer_hooks.frameworks.checkpoints.directories import SaveReport, is_complete
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.rank.changed_options import ChangedOptions
from trainer_hooks.frameworks.rank.moved_reference import has_moved, save_reference, saved_reference
from trainer_hooks.frameworks.rank.offloading import Offloading
from trainer_hooks.frameworks.trainer_protocols import WeightBackups

if TYPE_CHECKING:
    from megatron.core.optimizer import MegatronOptimizer
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

#: The options that make the frameworks do more in a save than write the checkpoint.
_AFTER_CHECKPOINT = ("save_hf", "custom_megatron_post_save_hook_path")


class StatefulRank(CellRank):
    """The part of `FrameworkRank` that saves, offloads and heals the training state between steps."""

    # Attributes of the framework's actor.
    args: Namespace
    model: Sequence[torch.nn.Module]
    optimizer: MegatronOptimizer
    opt_param_scheduler: OptimizerParamScheduler
    weights_backuper: WeightBackups
    weight_updater: Any  # Its class differs by framework, version and transport.
    role: str
    _active_model_tag: str
    _switch_model: Callable[[str], None]
    rollout_manager: ActorHandle
    train_parallel_config: dict[str, int]
    train: Callable[..., object]
    update_weights: Callable[..., Any]

    #: Whether this rank is a replacement that is being initialized.
    awaits_heal = False
    #: Whether a replacement loads the frozen weights itself, because its heal brings only the others.
    loads_frozen_weights = False
    #: Whether the running save must skip writing Megatron's checkpoint, because it is already complete.
    keeps_checkpoint = False
    #: The rollout of the latest checkpoint that this rank has begun to write.
    _writes: int | None = None
    #: Whether an attempt has started and not completed.
    _unfinished = False
    #: The rows of the batch that this rank trains.
    rows: Sequence[int] = ()

    @functools.cached_property
    def offloading(self) -> Offloading:
        return Offloading()

    @functools.cached_property
    def changed_options(self) -> ChangedOptions:
        return ChangedOptions(self.args)

    def save_model(
        self,
        rollout_id: int,
        force_sync: bool = False,
        *,
        keep_checkpoint: bool = False,
        for_recovery: bool = False,
        may_fail: bool = False,
    ) -> SaveReport:
        """Save a checkpoint with the framework's `save_model`.

        If the previous background save failed, this one is synchronous.

        Args:
            keep_checkpoint: Skip Megatron's checkpoint, and do only what follows it, such as an export.
            for_recovery: Write only Megatron's checkpoint, without exports or post-save hooks.
            may_fail: Report a failed write instead of raising, if all ranks of the cell learn of it.
        """
        with self._onloaded("save"):
            fault_point("checkpoint")
            earlier = self._finalize(blocking=True)
            turned_off = [*_AFTER_CHECKPOINT * for_recovery, *["async_save"] * bool(force_sync or earlier.failure)]
            self.keeps_checkpoint = keep_checkpoint
            self._use_policy()
            try:
                if not keep_checkpoint:
                    self._writes = rollout_id
                    if self.role == "actor" and has_moved(self.args, rollout_id):
                        save_reference(self.args, rollout_id, self.model, self._backups())
                with _without(self.args, turned_off), _hide_overwrite_warning(for_recovery):
                    super().save_model(rollout_id, force_sync=force_sync)  # type: ignore[misc]
            except (CheckpointException, OSError, RuntimeError) as error:  # torch reports some writes as RuntimeError.
                if not (may_fail and (isinstance(error, CheckpointException) or dist.get_world_size() == 1)):
                    raise
                return earlier._replace(error=first_line(error))
            return SaveReport(earlier.complete | self._completed(), earlier.failure)

    def _use_policy(self) -> None:
        """Put the policy's weights into the model, where a start or an aborted attempt may have left the reference's."""
        if self.role == "actor" and self._active_model_tag != "actor":
            self._switch_model("actor")

    def restore_reference(self) -> None:
        """Give the reference model the updates that it had got at the loaded checkpoint."""
        if self.role != "actor" or not view(self.args).ref_update_interval:
            return
        rollout = loaded_rollout(self.args)
        if rollout is not None and has_moved(self.args, rollout) and "ref" in self.weights_backuper.backup_tags:
            with self._onloaded("check"):
                self._switch_model("actor")  # The framework has loaded the reference model last.
                self._load_backup("ref", saved_reference(self.args, rollout, self.model, self._backups()))

    def has_finite_weights(self) -> bool:
        """Return whether this rank's weights are free of NaN and infinity.

        For quantized weights, only the scales are checked.
        """
        with self._onloaded("save"):
            self._use_policy()
            weights = [weight for chunk in self.model for weight in replicated_weights(chunk)]
            return all(weight.isfinite().all() for weight in weights if weight.element_size() > 1)

    @contextlib.contextmanager
    def _onloaded(self, phase: str) -> Iterator[None]:
        """Run the block in `phase` with the model on the GPU, and offload it again afterward if it was offloaded before."""
        was_awake = self.offloading.awake
        with self.phase(phase):
            self.wake_up()
            yield
            if not was_awake:
                self.sleep()

    def finalize_save(self) -> SaveReport:
        """Finalize an asynchronous save if its files are written. The frameworks do so only at their next save."""
        self.wake_up()
        with self.phase("save"):
            return self._finalize(blocking=False)

    def complete_save(self) -> SaveReport:
        """Wait for the files of an asynchronous save, and finalize it."""
        with self._onloaded("save"):
            return self._finalize(blocking=True)

    def _finalize(self, *, blocking: bool) -> SaveReport:
        failure = finalize_write(blocking=blocking) if view(self.args).async_save else ""
        return SaveReport(self._completed(), failure)

    def _completed(self) -> frozenset[int]:
        """Return the rollout of this rank's latest save, as a set, if that checkpoint is complete.

        Only rank 0 reports it, because rank 0 writes the checkpoint's last file.
        """
        if self._writes is None or dist.get_rank() != 0 or not is_complete(view(self.args).save or "", self._writes):
            return frozenset()
        return frozenset({self._writes})

    def sleep(self, *arguments: object) -> object:
        """Offload the model, and close this rank's cross-cell process group to free NCCL's GPU memory."""
        offload = super().sleep  # type: ignore[misc]

        def leave_and_offload() -> object:
            if self.cells is not None:
                self.cells.close()
            return offload(*arguments)

        with self._moving_memory():
            return self.offloading.sleep(leave_and_offload, awaits_heal=self.awaits_heal)

    def wake_up(self, *arguments: object) -> object:
        with self._moving_memory():
            return self.offloading.wake_up(functools.partial(super().wake_up, *arguments))  # type: ignore[misc]

    def clear_memory(self) -> object:
        with self._moving_memory():
            return super().clear_memory()  # type: ignore[misc]

    def _moving_memory(self) -> contextlib.AbstractContextManager[None]:
        """Let the driver's hang detection watch an offload or onload, except during the cell's start."""
        return contextlib.nullcontext() if self.cells is None else self.phase(Phase.OFFLOAD)

    def in_order[T](self, work: Callable[[], T]) -> T:
        """Onload the model, and then run `work`, which communicates across cells.

        No queue is needed, because Ray already runs the actor's methods in order.
        """
        self.wake_up()
        return work()

    def heal(self, store: str, number: int, rank: int, transfer: Callable[[CrossCellGroup], int]) -> int:
        """Run a heal, and afterward offload both sides if the source was offloaded before.

        In the middle of a rollout they stay on the GPU, because the current weights have no backup.
        """

        def sleep_between_rollouts() -> None:
            if not self._unfinished:
                self.sleep()

        with self.offloading.healing(sleep_between_rollouts):
            return super().heal(store, number, rank, transfer)

    def check_state(self) -> None:
        """Check between two rollouts that this rank's state survives a heal, by sending it to itself.

        Raises RuntimeError.
        """

        def load(state: Mapping[str, Any]) -> None:
            self.load_state(state)
            if self.role == "actor":
                self._switch_model("actor")  # The framework restores this backup in every rollout.

        if view(self.args).num_rollout == 0:  # An evaluation trains nothing, so it does not depend on heals.
            return
        with self._onloaded("check"):
            try:
                round_trip(self.state, load)
            except Exception as error:
                raise RuntimeError(
                    f"a dead cell could not be replaced, because the {self.role}'s state cannot be copied "
                    f"({first_line(error)}). Change the optimizer's or the precision's options, or pass "
                    "--max-cell-restarts 0 to train without replacements"
                ) from error

    def state(self) -> dict[str, Any]:
        """Return the state on which this rank's next step depends. Other variables of forks and hooks are not in it.

        The backup "actor" normally equals the model and is left out. In the middle of a rollout it holds the old
        policy.
        """
        algorithm, keys, *position = np.random.get_state()
        numpy_state = algorithm, np.asarray(keys).tolist(), *position  # torch loads no arrays from a file.
        state: dict[str, Any] = {
            "model": [model_state(chunk) for chunk in self.model],
            "optimizer": live_optimizer_state(self.optimizer),
            "scheduler": self.opt_param_scheduler.state_dict(),
            "random": [torch.get_rng_state(), random_states(), random.getstate(), numpy_state],
            "random_cuda": torch.cuda.get_rng_state(),
            "options": self.changed_options.values(),
            "unfinished": self._unfinished,
            "sleeps": self.offloading.sleeps_after_heal,
        }
        state["backups"] = {tag: saved for tag, saved in self._backups().items() if self._unfinished or tag != "actor"}
        if self.role == "actor":
            state["weight_version"] = self.weight_updater.weight_version
        return state

    def heal_buffers(self) -> dict[str, Any]:
        return self.state() | {"backups": self._backups()}

    def _backups(self) -> dict[str, dict[str, Any]]:
        backups = self.weights_backuper
        return {tag: {name: raw_tensor(t) for name, t in backups.get(tag).items()} for tag in backups.backup_tags}

    def load_state(self, state: Mapping[str, Any]) -> None:
        for chunk, saved in zip(self.model, state["model"], strict=True):
            load_model_state(chunk, saved)
        load_optimizer_state(self.optimizer, state["optimizer"])
        self.opt_param_scheduler.num_steps = 0  # megatron-core adds the saved count to this.
        self.opt_param_scheduler.load_state_dict(state["scheduler"])
        torch_state, tracker, python_state, numpy_state = state["random"]
        torch.set_rng_state(torch_state)
        torch.cuda.set_rng_state(state["random_cuda"])
        load_random_states(tracker)
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        self.changed_options.load(state.get("options", {}))
        self._unfinished = state["unfinished"]
        self.offloading.follow(state.get("sleeps"))
        if "actor" not in state["backups"]:
            self.weights_backuper.backup("actor")
        for tag, saved in state["backups"].items():
            self._load_backup(tag, saved)
        if self.role == "actor":
            self.weight_updater.weight_version = state["weight_version"]

    def _load_backup(self, tag: str, saved: Mapping[str, Any]) -> None:
        if tag not in self.weights_backuper.backup_tags:
            self.weights_backuper.backup(tag)
        backup = self.weights_backuper.get(tag)
        for name, tensor in saved.items():
            load_raw_tensor(backup[name], tensor)

    def memory_use(self) -> RankMemory:
        """Estimate the memory that this rank's training state needs."""
        return measure_rank(self.model, self.optimizer, backups=self._backups(), offloads=view(self.args).offload_train)


@contextlib.contextmanager
def _hide_overwrite_warning(for_recovery: bool) -> Iterator[None]:
    """Hide Megatron's warning that it overwrites an incomplete checkpoint, if this is a recovery checkpoint.

    Megatron mistakes the marker file in that checkpoint's directory for the remains of a corrupted checkpoint.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        return not (for_recovery and record.getMessage().startswith("Overwriting old incomplete"))

    megatron_logger = logging.getLogger("megatron.core.dist_checkpointing.serialization")
    megatron_logger.addFilter(is_shown)
    try:
        yield
    finally:
        megatron_logger.removeFilter(is_shown)


@contextlib.contextmanager
def _without(args: Namespace, names: Sequence[str]) -> Iterator[None]:
    """Turn these options of a save off within the block.

    From 0.21 on, Megatron reads them from its run config, into which the framework has copied `args` at its start.
    """
    run_config = getattr(sys.modules.get("megatron.training.global_vars"), "_GLOBAL_RUN_CONFIG", None)
    with contextlib.ExitStack() as restore:
        for options in (args, run_config.checkpoint) if run_config else (args,):
            for name in names:
                if value := getattr(options, name, None):
                    restore.callback(setattr, options, name, value)
                    setattr(options, name, False if value is True else None)
        yield
