"""Read the state of Megatron's checkpoint directories. The frameworks number their checkpoints by rollout."""

from __future__ import annotations

from pathlib import Path

from megatron_rollout.directories import write_atomically

#: Megatron truncates and rewrites this file after a checkpoint is complete.
TRACKER = "latest_checkpointed_iteration.txt"
#: The last file of a distributed checkpoint.
_MARK = "metadata.json"


def path_of(directory: str, rollout: int) -> Path:
    return Path(directory, f"iter_{rollout:07d}")


def tracked(directory: str | None) -> int | None:
    """Return the rollout that the tracker file names, or None if it is missing or holds no number."""
    try:
        return int(Path(directory, TRACKER).read_text()) if directory else None
    except (OSError, ValueError):  # A converted checkpoint says "release".
        return None


def track(directory: str, rollout: int) -> None:
    """Make Megatron load the checkpoint of `rollout`."""
    if tracked(directory) != rollout:
        write_atomically(Path(directory, TRACKER), str(rollout))


def finish_times(directory: str) -> dict[int, float]:
    """Return when each checkpoint was finished, by rollout. The legacy format has no mark, so its first file counts."""
    times = {}
    for name in (_MARK, "mp_rank_00*"):
        for mark in Path(directory).glob(f"iter_*/{name}"):
            number = mark.parent.name.removeprefix("iter_")
            if number.isdigit() and (mark.is_dir() or mark.stat().st_size):
                times[int(number)] = mark.stat().st_mtime
    return times


def is_complete(directory: str, rollout: int) -> bool:
    """Return whether a distributed checkpoint is complete by its own files, whatever the tracker says."""
    try:
        return (path_of(directory, rollout) / _MARK).stat().st_size > 0
    except OSError:
        return False


def is_torn(directory: str, rollout: int) -> bool:
    """Return whether a save stopped in the middle of a distributed checkpoint, or of overwriting one."""
    path = path_of(directory, rollout)
    shards = [shard.stat() for shard in path.glob("*.distcp")]
    if not (path / _MARK).exists():
        return bool(shards)
    finished = (path / _MARK).stat().st_mtime
    return any(shard.st_size == 0 and shard.st_mtime > finished for shard in shards)


def mark_incomplete(directory: str, rollout: int) -> None:
    """Call this before a checkpoint is overwritten, so that a mix of old and new files cannot pass as complete."""
    (path_of(directory, rollout) / _MARK).unlink(missing_ok=True)
