"""Read a directory of checkpoints, which every trainer numbers by rollout. This needs neither torch nor a framework."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

type PathLike = str | Path

#: Megatron truncates and rewrites this file after a checkpoint is complete.
TRACKER = "latest_checkpointed_iteration.txt"
#: The same for LoRA. Given Megatron's tracker file, Miles alone would look for a whole model, and fail.
ADAPTER_TRACKER = "latest_adapter_iteration.txt"
#: The last file of a distributed checkpoint, of an adapter's, and of the built-in trainer's.
MARK, ADAPTER_MARK, BUILT_IN_MARK = "metadata.json", "trainer_state.json", "run.json"
_FOLDER = re.compile(r"(?:iter_|rollout-)(\d{7})")


def is_same_directory(first: PathLike | None, second: PathLike | None) -> bool:
    """Return whether both paths are given and lead to the same directory."""
    return bool(first and second and Path(first).resolve() == Path(second).resolve())


def critic_directory(directory: PathLike) -> str:
    """Return the critic's default directory beside the actor's, as Miles names it."""
    return f"{str(directory).rstrip('/')}_critic"


def tracker_of(directory: PathLike) -> Path:
    """Return the file that names the latest checkpoint."""
    is_of_adapters = Path(directory, ADAPTER_TRACKER).exists() and not Path(directory, TRACKER).exists()
    return Path(directory, ADAPTER_TRACKER if is_of_adapters else TRACKER)


def tracked(directory: PathLike | None) -> int | None:
    """Return the rollout that the tracker file names, or None if it is missing or holds no number."""
    try:
        return int(tracker_of(directory).read_text()) if directory else None
    except (OSError, ValueError):  # A converted checkpoint says "release".
        return None


def rollout_of(folder: Path) -> int | None:
    """Return the last rollout that a checkpoint's folder holds, or None for another path."""
    return int(match[1]) if (match := _FOLDER.fullmatch(folder.name)) else None


def numbered(directory: PathLike | None) -> dict[int, Path]:
    """Return the folders of checkpoints, complete or not, by rollout and with the newest first."""
    with contextlib.suppress(OSError):
        paths = [Path(directory, name) for name in sorted(os.listdir(directory), reverse=True)] if directory else []
        return {rollout: path for path in paths if (rollout := rollout_of(path)) is not None}
    return {}


def completed(directory: PathLike | None) -> Iterator[tuple[int, Path]]:
    """Yield the rollout and the folder of each complete checkpoint, the newest first."""
    return ((rollout, folder) for rollout, folder in numbered(directory).items() if is_finished(folder))


def is_finished(folder: Path) -> bool:
    """Return whether a save has completed this folder, and no later one has begun to overwrite it."""
    with contextlib.suppress(OSError):
        for mark in filter(Path.exists, (folder / name for name in (MARK, ADAPTER_MARK, BUILT_IN_MARK))):
            marked, shards = mark.stat(), map(Path.stat, folder.glob("*.distcp"))
            return marked.st_size > 0 and not any(not s.st_size and s.st_mtime > marked.st_mtime for s in shards)
        if any(folder.glob("mp_rank_00*")) or (folder / "model").is_dir():  # The legacy format and FSDP have no mark.
            return (latest := tracked(folder.parent)) is not None and latest >= (rollout_of(folder) or 0)
    return False


def holds_checkpoints(directory: PathLike | None) -> bool:
    """Return whether `directory` has or has had a training checkpoint of any run."""
    return tracked(directory) is not None or any(completed(directory))
