"""With --scratch-dir, copy the line that the framework logs for each optimizer step into that directory.

`megatron-rollout report` needs every step, also of a run without cells. Ray merges similar lines of several processes, and
`ray job submit` may lose a job's last lines. `metrics.jsonl` has only each rollout's mean, without NaNs.
"""

from __future__ import annotations

import logging
import uuid
from argparse import Namespace
from pathlib import Path

from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.seam.adapter import adapter

STEPS_FOLDER = "steps"


class _StepLines(logging.Handler):
    """Appends the steps' lines to this process's own file, because on NFS several nodes cannot append to one."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._path = folder / f"{uuid.uuid4().hex}.log"

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(record.msg, str) and "'train/step'" in record.msg:
            with optional_file(self._path):
                self._path.parent.mkdir(exist_ok=True)
                with self._path.open("a") as file:
                    file.write(f"{record.msg}\n")


def install(args: Namespace) -> None:
    """Copy the lines that this train actor logs for its optimizer steps."""
    logging.getLogger(adapter().package).addHandler(_StepLines(Path(args.scratch_dir, STEPS_FOLDER)))
