"""Notice any change to the files of a run that a trial must leave alone."""

from pathlib import Path


def contents(directory: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Return the time of the last change of everything in `directory`, and each file's bytes."""
    paths = [directory, *directory.rglob("*")]
    return {path: (path.lstat().st_mtime_ns, path.read_bytes() if path.is_file() else None) for path in paths}
