"""Store benchmark results in a JSON file that describes the machine and grows as each part finishes."""

from __future__ import annotations

import json
import os
import platform
import subprocess
from pathlib import Path
from typing import Any


def machine() -> dict[str, Any]:
    """Describe the hardware and the library versions."""
    import torch

    gpus = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
    return {
        "device": f"{len(gpus)} x {gpus[0]}" if gpus else f"CPU, {len(os.sched_getaffinity(0))} cores",
        "architecture": platform.machine(),
        "torch": torch.__version__,
        "python": platform.python_version(),
    }


def commit() -> str:
    """Return the current commit. A copy without git's files takes it from SOURCE_COMMIT, and otherwise has ""."""
    if given := os.environ.get("SOURCE_COMMIT"):
        return given
    return subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, cwd=Path(__file__).parent
    ).stdout.strip()


def write_json(path: Path, entries: dict[str, Any]) -> None:
    """Replace a JSON file atomically."""
    partial = path.with_suffix(".tmp")
    partial.write_text(json.dumps(entries, indent=1) + "\n")
    partial.replace(path)


def update_json(path: Path, entries: dict[str, Any]) -> None:
    """Set these keys of a JSON file, and keep its others."""
    write_json(path, (json.loads(path.read_text()) if path.exists() else {}) | entries)


class Results:
    """The results and commit of each part of a benchmark, stored in `path` unless that is None.

    Raises:
        ValueError: The file has results from another machine.
    """

    def __init__(self, path: Path | None) -> None:
        self.machine = machine()
        self._path = path
        self._parts: dict[str, Any] = {}
        if path is not None and path.exists():
            kept = json.loads(path.read_text())
            if kept.get("machine") != self.machine:
                there = kept.get("machine", "another kind")
                raise ValueError(f"{path} has results from {there}, not from {self.machine}; choose another file")
            self._parts = kept["parts"]

    def __contains__(self, part: str) -> bool:
        return part in self._parts

    def __getitem__(self, part: str) -> dict[str, Any]:
        return self._parts[part]

    def add(self, part: str, figures: dict[str, Any]) -> None:
        """Store the figures of one part, and replace the file atomically."""
        self._parts[part] = {**figures, "commit": commit()}
        if self._path is not None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_json(self._path, {"machine": self.machine, "parts": self._parts})
