"""Framework hooks through which `scenarios.py` pauses a run between rollouts and slows a cell down, using marker files."""

from __future__ import annotations

import importlib
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch.distributed as dist

from megatron_rollout.runtime.fault_injection import arm_fault
from tests.chaos.testbed import replayed
from tests.chaos.testbed.no_gpu import FRAMEWORK


def generate_rollout(args: Any, rollout_id: int, data_source: Any, evaluation: bool = False) -> Any:
    """Pause before a rollout until the test deletes the file `gate`, and then generate the rollout.

    The file holds the rollout ID, this process's ID and the dataset position.
    """
    Path(args.output_dir, "router").write_text(f"http://{args.sglang_router_ip}:{args.sglang_router_port}")
    draft = Path(args.output_dir, "gate.tmp")
    draft.write_text(f"{rollout_id} {os.getpid()} {data_source.sample_index}")
    gate = draft.rename(draft.with_suffix(""))
    while gate.exists():
        time.sleep(0.1)
    rollouts = replayed if FRAMEWORK == "slime" else importlib.import_module("miles.rollout.sglang_rollout")
    return rollouts.generate_rollout(args, rollout_id, data_source, evaluation)


def before_step(args: Any, *_: Any) -> None:
    """Inject the faults that marker files request before a training step.

    Cell 1 is delayed while the file `slow` exists. It stops itself once if `pause` exists, and hangs if `hang` does.

    If the file `stop-at-RANK` names an injection point, that rank of cell 0 stops there once.
    """
    stop_at = Path(args.output_dir, f"stop-at-{dist.get_rank()}")
    if args.trainer_cell.index == 0 and stop_at.exists():
        arm_fault(stop_at.read_text(), "SIGSTOP")
        stop_at.unlink()
    if args.trainer_cell.index != 1:
        return
    if Path(args.output_dir, "slow").exists():
        time.sleep(5.0)
    if (pause := Path(args.output_dir, "pause")).exists():
        pause.unlink()
        os.kill(os.getpid(), signal.SIGSTOP)
    if (hang := Path(args.output_dir, "hang")).exists():
        hang.unlink()
        threading.Event().wait()
