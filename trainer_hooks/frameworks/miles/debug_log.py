"""Miles' log of debug events, --save-debug-event-data, which Miles turns on in every run that has a --save.

Every process writes its environment there again each hour, and a failed write ends that process.
Miles copies the whole log into each dataset position, and restores that copy in a resume.
"""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from typing import Any

from miles.utils.audit_utils.event_logger.checkpoint import SNAPSHOT_DIRNAME

from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver

#: The options of Miles' checkers that need the log. Several cells turn on the first three.
_CHECKERS = (
    "enable_event_analyzer",
    "enable_witness",
    "save_local_weight_checksum",
    "log_inference_engine_weight_checksums",
    "enable_sample_ownership_checker",
    "ci_test",
)


def _is_checked(args: Namespace) -> bool:
    return any(vars(args)[name] for name in _CHECKERS)


def debug_log_of(args: Namespace, given: Namespace) -> str | None:
    """Return the log's directory for this launch, or None. `given` has the options from before Miles' validation."""
    directory: str | None = args.save_debug_event_data
    if given.save_debug_event_data or given.dump_details or directory != f"{args.save}/events":
        return directory
    if not _is_checked(args):
        return None
    is_beside_a_run = args.num_rollout == 0 and args.output_dir  # Miles would move the run's own log aside.
    return os.path.abspath(f"{args.output_dir}/events") if is_beside_a_run else directory


class SaverWithDebugLog(RoleSaver):
    """Copies the log before each checkpoint that lacks one, if checkers will compare it with the resumed weights."""

    def _write(self, rollout_id: int, force_sync: bool, **options: Any) -> list[object]:
        args = self._args
        if self._cells.role == "actor" and args.save_debug_event_data and _is_checked(args):
            snapshot = position_file(args.save, rollout_id).parents[1] / SNAPSHOT_DIRNAME
            if not snapshot.exists():
                partial = snapshot.with_suffix(".partial")
                shutil.copytree(args.save_debug_event_data, partial, dirs_exist_ok=True)
                partial.rename(snapshot)
        return super()._write(rollout_id, force_sync, **options)
