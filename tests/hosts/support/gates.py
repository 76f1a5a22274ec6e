"""An init hook that holds a rank at a chosen point, and the test's side of that.

A rank waits while the file `gate-NAME` exists in the folder of the experiment, and writes its process ID to `at-NAME`.
"""

import contextlib
import importlib
import os
import threading
import time
from pathlib import Path

import psutil
import safetensors.torch
import torch

from tests.chaos.testbed.no_gpu import IS_MILES

GATES = f"--custom-megatron-init-path {__name__}.install"


def _folder(args):
    """Miles gives a train actor no --prompt-data, so the folder is derived from --save."""
    return Path(args.save).parents[1]


def install(args):
    """The gates are `start`, `save-N` before a checkpoint's last file, and `export` after an export's first shard."""
    assert not IS_MILES or threading.current_thread() is threading.main_thread(), "the actor is threaded"
    folder = _folder(args)

    def wait_at(name):
        while (folder / f"gate-{name}").exists():
            if not (folder / f"at-{name}").exists():
                (folder / f"at-{name}").write_text(str(os.getpid()))
            time.sleep(0.1)

    writer = importlib.import_module(
        "megatron.core.dist_checkpointing.strategies.filesystem_async"
    ).FileSystemWriterAsync
    finish, save_file = writer.finish, safetensors.torch.save_file

    def finish_at_gate(self, *given, **named):
        wait_at(f"save-{int(str(self.checkpoint_dir)[-7:])}")
        return finish(self, *given, **named)

    def save_file_before_gate(*given, **named):
        save_file(*given, **named)
        wait_at("export")

    writer.finish, safetensors.torch.save_file = finish_at_gate, save_file_before_gate
    wait_at("start")


def disturb_step(args, rollout_id, step_id, model, *_):
    """A hook before each step, which obeys the files `slow-N`, `hang-N` and `fail-N` for rollout N once."""

    def is_due(name):
        with contextlib.suppress(FileNotFoundError):
            (_folder(args) / f"{name}-{rollout_id}").unlink()
            return True
        return False

    if torch.distributed.get_rank() != 0:
        return
    if is_due("slow"):
        pauses = [4.0] * 4  # One for each micro-batch of this step
        model[0].register_forward_hook(lambda *_: time.sleep(pauses.pop() if pauses else 0.0))
    if is_due("hang"):
        threading.Event().wait()
    if is_due("fail"):
        raise ValueError("this rank fails alone")


@contextlib.contextmanager
def closed(run, name):
    """Close a gate of an `Experiment`. The block gets a function that waits for a rank there, and returns its process."""
    gate, arrival = run.folder / f"gate-{name}", run.folder / f"at-{name}"

    def wait():
        run.until(lambda: arrival.exists() and arrival.read_text())
        return psutil.Process(int(arrival.read_text()))

    arrival.unlink(missing_ok=True)
    gate.touch()
    try:
        yield wait
    finally:
        gate.unlink()


def kill_at(run, name):
    """Kill the next rank that comes to a gate."""
    with closed(run, name) as wait:
        wait().kill()
