"""The files of --save-debug-train-data, of which each cell writes its own."""

from __future__ import annotations

import glob
import re
from argparse import Namespace
from pathlib import Path

from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.seam.option_view import view


def dump_of_cell(args: Namespace, index: int) -> str:
    """Return a cell's own template for --save-debug-train-data."""
    path = Path(view(args).save_debug_train_data)
    if _has_dashboard_layout(args):
        # Miles' dashboard reads a number there, and waits for the file of rank 0. Rank 3 of cell 1 is 100003.
        return str(path.with_stem(path.stem.replace("{rank}", f"{index}{{rank:05d}}")) if index else path)
    return str(path.with_stem(f"{path.stem}-cell{index}"))


def delete_dumps(args: Namespace, rollout_id: int, cell_size: int) -> None:
    """Delete what any cell has dumped for a rollout. Fewer cells would overwrite only some of those files."""
    template = view(args).save_debug_train_data
    if _has_dashboard_layout(args):
        starts = {(Path(template.format(rollout_id=rollout_id, rank="")), "")}
    else:
        starts = {(Path(template.format(rollout_id=rollout_id, rank=rank)), "-cell") for rank in range(cell_size)}
    for path, infix in starts:
        name = re.compile(rf"{re.escape(path.stem)}{infix}\d+{re.escape(path.suffix)}")
        with optional_file(path.parent):
            for dump in list(path.parent.glob(f"{glob.escape(path.stem)}*")):
                if name.fullmatch(dump.name):
                    dump.unlink()


def _has_dashboard_layout(args: Namespace) -> bool:
    return bool(view(args).dump_details) and Path(view(args).save_debug_train_data).stem.endswith("_{rank}")
