"""The training state in a framework's train actor: offloading it, and copying it in a heal."""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from ray.actor import ActorHandle

from trainer_hooks.cells.memory import RankMemory, measure_rank
from trainer_hooks.cells.ranks.collectives import CrossCellGroup
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.ranks.state import (
    live_optimizer_state,
    load_model_state,
    load_optimizer_state,
    load_random_states,
    model_state,
    random_states,
)
from trainer_hooks.cells.ranks.state_transfer import round_trip
from trainer_hooks.cells.supervision.health import Phase, first_line
from trainer_hooks.frameworks.checkpoints.directories import SaveReport
from trainer_hooks.frameworks.rank.changed_options import ChangedOptions
from trainer_hooks.frameworks.rank.offloading import Offloading
from trainer_hooks.frameworks.rank.saving import SavingRank
from trainer_hooks.frameworks.seam.option_view import view

if TYPE_CHECKING:
    from megatron.core.optimizer import MegatronOptimizer
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler


class StatefulRank(SavingRank, CellRank):
    """The part of `FrameworkRank` that offloads and heals the training state between steps."""

    # Attributes of the framework's actor.
    optimizer: MegatronOptimizer
    opt_param_scheduler: OptimizerParamScheduler
    weight_updater: Any  # Its class differs by framework, version and transport.
    rollout_manager: ActorHandle
    train_parallel_config: dict[str, int]
    train: Callable[..., object]
    update_weights: Callable[..., Any]

    #: Whether this rank is a replacement that is being initialized.
    awaits_heal = False
    #: Whether a replacement loads the frozen weights itself, because its heal brings only the others.
    loads_frozen_weights = False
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
        return state

    def heal_buffers(self) -> dict[str, Any]:
        return self.state() | {"backups": self._backups()}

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

    def memory_use(self) -> RankMemory:
        """Estimate the memory that this rank's training state needs."""
        backups = SavingRank._backups(self)  # A subclass may leave out what no heal copies.
        return measure_rank(self.model, self.optimizer, backups=backups, offloads=view(self.args).offload_train)
