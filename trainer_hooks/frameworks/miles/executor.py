"""Miles' rollout executor, which saves positions early and loads older ones. Its worker manager imports it by name."""

from __future__ import annotations

import asyncio
import copy
import functools
import tempfile
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from miles.ray.rollout.rollout_executor import RolloutExecutor, compute_rollout_checkpoint_dir

from megatron_rollout.patches import Original
from trainer_hooks.arguments import START_ANEW
from trainer_hooks.frameworks.batches.stored_batch import driver_columns
from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.frameworks.miles.hooks import take_report
from trainer_hooks.frameworks.miles.specs import change_specs
from trainer_hooks.frameworks.miles.store import store
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.rollouts.prompt_data import DataReport, PromptCheck
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.migrations.position_folders import FLAT_POSITIONS, copy_into_folder, flat_position
from trainer_hooks.runs.data_change import DataChange


def load_former_positions(args: Namespace) -> None:
    """In the driver of a run without an event log, make Miles start our executor if its own could not resume."""
    if args.load and (any(Path(args.load).glob(FLAT_POSITIONS)) or not args.rollout_global_dataset):
        ours = {"worker_class": f"{__name__}.RolloutExecutorWithPositions"}
        change_specs(MilesTargets.create_executor, lambda spec: spec.model_copy(update=ours), "Load an older position.")


class RolloutExecutorWithPositions(RolloutExecutor):
    """Has the methods that `checkpointer.py` calls after each generation."""

    #: The call that returns the driver's part of the last batch, until it has been made.
    _unstored: list[Callable[[], Batch]]
    #: Only a run with an event log has this.
    _prompts: PromptCheck | None = None

    async def init_with_digest(self, options: Namespace) -> None:
        """Call Miles' `init`, which builds the data source."""
        self._prompts = PromptCheck(options)
        with self._prompts.reading():
            await self.init()
        self._prompts.compare(self.data_source)

    def _load_data_source(self, directory: Path) -> bool:
        """Return whether the data starts anew, in which case Miles drops the samples that it has drawn."""
        load = functools.partial(RolloutExecutor._load_data_source, self, directory)
        if self._prompts is None:
            return bool(load())
        if self._prompts.load(self.data_source, load):  # Miles itself compares the files of a mix.
            self._prompts.change = DataChange(["--rollout-data-yaml-config gave another mix"], START_ANEW)
        return self._prompts.change.starts_anew

    async def report_data(self) -> DataReport:
        assert self._prompts is not None
        return self._prompts.identity, self._prompts.change

    async def keep_batches(self, options: Namespace) -> None:
        """Make each `get` leave its batch for `store_batch`. For our cells, it stays whole, as any of them may die."""

        def keep_columns(original: Original, *arguments: object, **named: object) -> Batch:
            """Show the driver the rewards and lengths of a batch that Miles divides itself."""
            batch: Batch = original(*arguments, **named)
            columns = driver_columns(batch, [len(tokens) for tokens in batch["tokens"]])
            self._unstored = [lambda: columns]
            return batch

        def keep_whole(original: Original, config: object, batch: Batch, whole_trainer: object) -> list[Batch]:
            """Leave the division of a batch to our cells."""
            self._unstored = [functools.partial(store, options, config, batch, whole_trainer)]
            return []

        if Settings(options).has_native_trainer:
            MilesTargets.convert_samples.wrapper()(keep_columns)
        else:
            MilesTargets.split_batch.wrapper()(keep_whole)

    async def store_batch(self) -> Batch:
        """Store the samples of the last `get` if our cells train them, and return the driver's small batch."""
        return await asyncio.to_thread(self._unstored.pop())

    async def take_report(self, rollout_id: int, is_evaluation: bool) -> tuple[dict[str, object], dict[str, float]]:
        """Return what our log hooks have kept of a generation."""
        return take_report(rollout_id, is_evaluation)

    async def save_position(self, rollout_id: int) -> None:
        """Write Miles' folder `rollout/N` for a rollout that has just been generated, without a copy of the debug log.

        Miles' `save` forgets the batches up to that rollout. The script may still save an earlier rollout, whose folder
        must then hold this batch, so a shallow copy of the executor does the work.
        """
        await self._save_copy(rollout_id, self.args.save)

    async def load(
        self, rollout_id: int, completed_rollout_ids: dict[str, int] | None = None, *, load: str | None
    ) -> None:
        """Load a position. For one of Miles v0.1.0, the new executor's empty state supplies the other parts."""
        is_former = (
            load is not None
            and not compute_rollout_checkpoint_dir(load, rollout_id=rollout_id).is_dir()
            and (flat_position(load, rollout_id).exists() or not self.args.rollout_global_dataset)
        )
        if load is None or not is_former:
            return await RolloutExecutor.load(self, rollout_id, completed_rollout_ids, load=load)
        with tempfile.TemporaryDirectory() as converted:
            await self._save_copy(rollout_id, converted)
            copy_into_folder(load, rollout_id, position_file(converted, rollout_id))
            await RolloutExecutor.load(self, rollout_id, completed_rollout_ids, load=converted)

    async def _save_copy(self, rollout_id: int, directory: str) -> None:
        saver = copy.copy(self)
        saver.args = self.args.model_copy(update={"save": directory, "save_debug_event_data": None})
        saver._output_snapshotter = copy.copy(self._output_snapshotter)
        await RolloutExecutor.save(saver, rollout_id)
