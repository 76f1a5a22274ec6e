"""Miles' train actor in a run with an event log. It trains unchanged, and the driver saves through it."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from miles.utils.workers.rpc.common.metadata import rpc

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.stacks import offer_stacks
from trainer_hooks.frameworks.checkpoints.background import isolate_writer
from trainer_hooks.frameworks.checkpoints.directories import SaveReport
from trainer_hooks.frameworks.checkpoints.loading import load_chosen_checkpoint
from trainer_hooks.frameworks.checkpoints.record import CheckpointRecord
from trainer_hooks.frameworks.miles.hooks import plain, rank_options
from trainer_hooks.frameworks.miles.lora.checkpoints import AdapterSaves
from trainer_hooks.frameworks.miles.offloading import RestoringRank
from trainer_hooks.frameworks.miles.progress import report_progress
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, faster_flags
from trainer_hooks.frameworks.rank.gpu_memory import GpuMemory, GpuMeter
from trainer_hooks.frameworks.rank.saving import options_off
from trainer_hooks.frameworks.rank.tracking import RankTracker, finish_wandb
from trainer_hooks.frameworks.security.credentials import without_credentials


class MilesSaves(AdapterSaves):
    """The saves of a rank whose options are frozen, in our cells and under Miles' controller alike."""

    def wrap_saves(self) -> None:
        """Add to Miles' checkpoints what a resume needs. Call this before the model is built."""

        @wrapper_of("megatron.training.checkpointing", "generate_state_dict")
        def with_all_options(original: Original, *arguments: object, **options: object) -> object:
            """Save Miles' options and ours beside Megatron's, for a resume to compare."""
            state = original(*arguments, **options)
            if record := vars(rank_options).get("trainer_cell_record"):  # A load calls this function too.
                saved = without_credentials(plain(rank_options)) | vars(state["args"])
                state["args"] = Namespace(**saved | {"trainer_cell_record": record})
            return state

        self.wrap_adapter_saves()

    @contextlib.contextmanager
    def _without(self, names: Sequence[str]) -> Iterator[None]:
        with options_off(self.args, names), options_off(self.args.backend, names):
            yield

    def _loaded_with(self) -> Namespace:
        return rank_options


class LoggedRank(MilesSaves, RestoringRank):
    """The train actor. `role.py` calls the methods that Miles' own class lacks."""

    _has_state = False

    def init(self, args: Any, role: str, **options: Any) -> int | None:
        offer_stacks()
        record = CheckpointRecord()
        self._install(record)
        if is_heal := options.get("recv_ckpt_src_rank") is not None:
            _ignore_record()
        start: int | None = super().init(args, role, **options)
        record.restore_schedule(self.opt_param_scheduler)
        if not is_heal:
            self.restore_reference()
        for chunk in self.model:  # Miles itself counts only whole rollouts as progress.
            chunk.register_forward_hook(lambda *_: self._heartbeat.bump())
        report_progress(role, lambda: self._heartbeat.status().bump_count)
        is_measured = role == "actor" and KEEP_ACTIVATIONS in faster_flags(rank_options) and not is_heal
        self._gpu_meter = GpuMeter(self.model if is_measured else ())
        self._has_state = True
        return start

    def _install(self, record: CheckpointRecord) -> None:
        record.install()
        isolate_writer()
        load_chosen_checkpoint()
        self.wrap_saves()
        self._tracker = RankTracker(MilesTargets.log.get())

        @MilesTargets.save_checkpoint.wrapper()
        def save_unless_complete(original: Original, *arguments: object, **options: object) -> None:
            """Never overwrite a complete checkpoint. Miles also heals a cell through this function."""
            if options.get("non_persistent_ckpt") or not self.keeps_checkpoint:
                original(*arguments, **options)

        @MilesTargets.log.wrapper()
        def log_and_keep(original: Original, args: object, metrics: dict[str, float], step_key: str) -> None:
            """Keep the metrics for `metrics.jsonl`."""
            self._tracker.record(self._last_rollout_id, metrics, step_key)
            original(args, metrics, step_key)

    @rpc(concurrency_group="heartbeat_status")
    def has_state(self) -> bool:
        """Return whether a replacement has been healed. Only runs with several cells ask, and their actors are threaded."""
        return self._has_state

    def gpu_memory(self) -> GpuMemory | None:
        """Stop measuring this rank's GPU memory, and return the result."""
        return self._gpu_meter.finish()

    def trained_samples(self) -> int:
        """Return the position of the learning rate's schedule."""
        return int(getattr(self.opt_param_scheduler, "num_steps", 0))

    def exchange_metrics(self, rollout_id: int, health: Mapping[str, float]) -> dict[str, float]:
        """Log the run's health to Miles' trackers, and return the rollout's mean training metrics."""
        return self._tracker.exchange(self.args, rollout_id, health)

    def finish_wandb(self) -> None:
        """Flush the metrics that W&B has buffered in this process."""
        finish_wandb()

    def finalize_save(self) -> SaveReport:
        """Finalize an asynchronous save, if its files are written."""
        with self._awake_for_collectives():
            return self._finalize(blocking=False)

    @contextlib.contextmanager
    def _onloaded(self, phase: str) -> Iterator[None]:
        if was_asleep := self._asleep:
            self.wake_up()
        yield
        if was_asleep:
            self.sleep()


def _ignore_record() -> None:
    @wrapper_of("megatron.training.checkpointing", "check_checkpoint_args")
    def without_record(original: Original, saved: Namespace, *arguments: object, **options: object) -> None:
        """Do not compare a healed cell with checksums that were taken for a checkpoint on disk."""
        vars(saved).pop("trainer_cell_record", None)
        original(saved, *arguments, **options)
