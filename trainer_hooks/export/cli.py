"""Write a checkpoint of a run as a Hugging Face model, or as a PEFT adapter if the run trains one.

This needs neither a GPU nor Ray, and only reads the run, which may be live. For slime and Miles, run it in their
environment, because it calls their conversion of tensors. A quantized base model gives an export without quantization.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from safetensors import SafetensorError

from trainer_hooks.arguments import RunPoint, run_point
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged
from trainer_hooks.export import built_in, framework, lora
from trainer_hooks.export.writing import check_new, new_directory
from trainer_hooks.failures import reject
from trainer_hooks.frameworks.checkpoints.identity import identity_in
from trainer_hooks.runs.directory import resolve
from trainer_hooks.runs.folders import BUILT_IN_MARK
from trainer_hooks.stop import STOPPED


def main(argv: Sequence[str] | None = None) -> int:
    """Export the checkpoint that the command line names, and return the exit status."""
    parser = argparse.ArgumentParser(prog="megatron-rollout export", description=__doc__)
    add = parser.add_argument
    add(
        "run",
        type=run_point,
        metavar="RUN[:N]",
        help="a run's directory or its --save, and a rollout (default: the last)",
    )
    add("directory", type=Path, metavar="DIR", help="a new or empty directory")
    add("--hf-checkpoint", metavar="BASE", help="the model with which the run began (default: the recorded path)")
    options = parser.parse_args(argv)
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, signal.default_int_handler)
    try:
        print(export(options.run, options.directory, options.hf_checkpoint))
    except (OSError, ValueError, CheckpointDamaged, SafetensorError) as error:
        return reject(error)
    except KeyboardInterrupt:
        print("The export was interrupted.", file=sys.stderr)
        return STOPPED
    return 0


def export(point: RunPoint, directory: Path, base_model: str | None = None) -> str:
    """Export a checkpoint into a new directory, and return a sentence about it."""
    directory = directory.resolve()
    check_new(directory)
    checkpoint = resolve(point, identity_in).folders["actor"]
    write = lora.export_adapter if (checkpoint / lora.FOLDER).exists() else framework.export_model
    if (checkpoint / BUILT_IN_MARK).exists():
        write = built_in.export_model
    with new_directory(directory) as partial:
        summary = write(checkpoint, base_model, partial)
    return f"Exported {checkpoint} to {directory}: {summary}."
