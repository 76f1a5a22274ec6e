"""The files that slime and Miles keep in --save, and the state of its disk. `runs/folders.py` lists the checkpoints."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple

from megatron_rollout.runtime.directories import write_atomically
from megatron_rollout.runtime.threads import in_daemon_thread, wait_until
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.migrations.position_folders import flat_position
from trainer_hooks.runs.folders import ADAPTER_MARK, ADAPTER_TRACKER, MARK, TRACKER, PathLike, tracked, tracker_of

#: Names the script's last complete checkpoint, whereas the tracker file may name a recovery checkpoint.
SCRIPT_TRACKER = "latest_script_iteration.txt"
#: megatron-core 0.21 loads the checkpoint that this file names, and reads the tracker file only if this one is missing.
_TRAIN_STATE = "latest_train_state.pt"
OPEN_SAMPLES_FILES = "rollout/open_samples_*.pickle"
#: The size and the timeout of the test write that finds out whether a disk is full.
_PROBE_BYTES = 1 << 20
_PROBE_S = 10.0


class SaveReport(NamedTuple):
    """What a rank knows after a call that saves. The driver may see the same files only a minute later.

    Attributes:
        complete: The rollouts whose checkpoints the call has completed, or found complete.
        failure: Why an earlier background write has failed, if it has.
        error: Why the call's own write has failed, if it has and was allowed to.
    """

    complete: frozenset[int]
    failure: str = ""
    error: str = ""


def path_of(directory: PathLike, rollout: int) -> Path:
    """Return the folder of a rollout's checkpoint."""
    return Path(directory, f"iter_{rollout:07d}")


def position_file(directory: str, rollout_id: int) -> Path:
    """Return the file in which the frameworks' own data sources save their position in the dataset."""
    return Path(directory, adapter().position_file.format(rollout_id))


def saved_position(directory: str, rollout_id: int) -> Path:
    """Return the file from which a launch loads that position. An earlier release may have saved it elsewhere."""
    present, former = position_file(directory, rollout_id), flat_position(directory, rollout_id)
    return former if os.path.exists(former) and not os.path.exists(present) else present


def open_samples_file(directory: str, rollout_id: int | None) -> Path:
    """Return the file beside the dataset position that holds the samples which were drawn and not yet trained."""
    return Path(directory, OPEN_SAMPLES_FILES.replace("*", str(rollout_id)))


def refresh(directory: str, rollout: int) -> None:
    """Make this node see a checkpoint that others have written. NFS hides new names until their folder is opened."""
    for folder in (directory, path_of(directory, rollout)):
        with contextlib.suppress(OSError):
            os.scandir(folder).close()


def is_full(directory: str) -> bool:
    """Return whether the disk of `directory`, or the user's quota on it, has no space left."""

    def write() -> None:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(os.urandom(_PROBE_BYTES))
            file.flush()
            os.fsync(file.fileno())

    written = in_daemon_thread(write)
    error = written.exception() if wait_until(written.done, _PROBE_S, 0.001) else None
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def lacks_room(directory: str) -> bool:
    """Return whether the disk has less free space than the tracked checkpoint takes. A quota does not show here."""
    if (latest := tracked(directory)) is not None:
        with contextlib.suppress(OSError):
            size = sum(file.stat().st_size for file in path_of(directory, latest).rglob("*"))
            disk = shutil.disk_usage(directory)
            return disk.total > 0 and disk.free < size  # Some network mounts report no sizes.
    return False


def tracks_adapters(directory: str | None) -> bool:
    """Return whether a LoRA run in cells has saved in `directory`, even if its latest checkpoint is gone."""
    return bool(directory) and tracker_of(str(directory)).name == ADAPTER_TRACKER


def holds_adapter(directory: str, rollout: int) -> bool:
    """Return whether this is a complete checkpoint of a LoRA run in cells."""
    return os.path.exists(path_of(directory, rollout) / ADAPTER_MARK)


def track(directory: str, rollout: int) -> None:
    """Make the tracker file name the checkpoint of `rollout`."""
    if tracked(directory) != rollout:
        name = ADAPTER_TRACKER if holds_adapter(directory, rollout) else TRACKER
        Path(directory, _TRAIN_STATE).unlink(missing_ok=True)
        write_atomically(Path(directory, name), str(rollout))


def untrack(directory: str) -> None:
    """Remove the tracker file, because the only checkpoint in `directory` is of no use without the other role's."""
    Path(directory, _TRAIN_STATE).unlink(missing_ok=True)
    tracker_of(directory).unlink(missing_ok=True)


def track_if_behind(directory: str, rollout: int) -> None:
    """Move the tracker file forward to a complete checkpoint, in case the saving cell died before updating that file."""
    if (tracked(directory) or 0) <= rollout:
        track(directory, rollout)


def written_at(directory: str, rollout: int) -> float | None:
    """Return when the shards of a distributed checkpoint were last written to, if it has any."""
    try:
        return max((shard.stat().st_mtime for shard in path_of(directory, rollout).glob("*.distcp")), default=None)
    except OSError:
        return None


def is_complete(directory: str, rollout: int) -> bool:
    """Return whether a distributed checkpoint or an adapter's is complete by its own files, whatever the tracker says."""
    if holds_adapter(directory, rollout):
        return True
    try:
        return (path_of(directory, rollout) / MARK).stat().st_size > 0
    except OSError:
        return False


def mark_incomplete(directory: str, rollout: int) -> None:
    """Remove a checkpoint's completion marker, so that it cannot pass as complete while it is overwritten or deleted."""
    for name in (MARK, ADAPTER_MARK):
        (path_of(directory, rollout) / name).unlink(missing_ok=True)
