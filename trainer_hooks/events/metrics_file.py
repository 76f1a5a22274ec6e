"""The writer and the reader of `metrics.jsonl`, which has one JSON object per rollout and per evaluation."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import Any

METRICS_FILE = "metrics.jsonl"

type Row = dict[str, Any]


class MetricsWriter:
    """Appends rows to a run's file. A row that does not fit on the disk is written together with a later one."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / METRICS_FILE
        # A crash or a full disk may have left a partial line, which the next write replaces.
        self._size = self.path.read_bytes().rfind(b"\n") + 1 if self.path.exists() else 0
        self._unwritten = ""

    def append(self, row: Mapping[str, Any]) -> None:
        """Write a row of numbers, without those that are not finite, which JSON cannot express. Raises OSError."""
        finite = {name: value for name, value in row.items() if value is None or math.isfinite(value)}
        self._unwritten += json.dumps(finite, default=float) + "\n"
        with open(self.path, "a") as file:
            file.truncate(min(self._size, file.tell()))
            print(self._unwritten, end="", file=file, flush=True)
            self._size, self._unwritten = file.tell(), ""


class MetricsReader:
    """Reads a run's file, which may be missing or still growing, and skips its broken lines.

    Attributes:
        offset: The size of the lines that have been read, in bytes.
        broken_lines: The numbers of those that hold no row, starting at 1.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / METRICS_FILE
        self.offset = self._lines = 0
        self.broken_lines: list[int] = []

    def read(self) -> list[Row]:
        """Return the rows that no earlier call has returned. A last line without its newline waits for the next call."""
        rows = []
        with suppress(FileNotFoundError), open(self.path, "rb") as file:
            file.seek(self.offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self.offset, self._lines = self.offset + len(line), self._lines + 1
                if (row := _parse(line)) is None:
                    self.broken_lines.append(self._lines)
                else:
                    rows.append(row)
        return rows


def _parse(line: bytes) -> Row | None:
    with suppress(ValueError):
        row = json.loads(line, parse_constant=lambda _: None)  # Earlier releases could write NaN.
        if isinstance(row, dict) and isinstance(row.get("rollout_id"), int):
            return row
    return None


def is_evaluation(row: Row) -> bool:
    """Return whether a row describes the built-in trainer's evaluation before its rollout."""
    return "eval/reward" in row


def supersede(rows: list[Row], row: Row) -> None:
    """Append a row to those of its kind, and drop the ones that a rollback has discarded."""
    while rows and rows[-1]["rollout_id"] >= row["rollout_id"]:
        rows.pop()
    rows.append(row)


def standing_rollouts(rows: Iterable[Row]) -> list[Row]:
    """Return the rows of trained rollouts, without those that a later row has superseded after a rollback."""
    standing: list[Row] = []
    for row in filterfalse(is_evaluation, rows):
        supersede(standing, row)
    return standing
