"""Whole runs of the trainer on one GPU: cells that train and generate in the same memory, and cells that are killed."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from job_support import (
    DEADLINE_S,
    run,
)

SHORT = ["--colocate", "--warmup-steps", "40", "--rollout-kv-cache-gb", "2"]

pytestmark = [pytest.mark.timeout(DEADLINE_S + 60), pytest.mark.real_gpu("speed", "whole runs take too many steps")]


def test_one_gpu_trains_and_generates(tmp_path: Path) -> None:
    metrics = run(tmp_path / "run", *SHORT, "--num-trainer-cells", "1", "--num-rollout", "4")
    rollouts = [m for m in metrics if "rollout/reward" in m]
    assert [m["weight_version"] for m in rollouts] == [2, 3, 4, 5]
    assert any(m["train/grad_norm"] > 0 for m in rollouts), "no prompt had answers of different worth"
    # This tolerance allows for bfloat16.
    assert max(m["train/train_rollout_logprob_abs_diff"] for m in rollouts) <= 0.05


@pytest.mark.gpus(2)
@pytest.mark.parametrize("cells", [["--num-trainer-cells", "2", "--colocate"], ["--num-trainer-cells", "1"]])
def test_two_gpus(tmp_path: Path, cells: list[str]) -> None:
    """Test two cells that all-reduce over NCCL, and a trainer cell that refits a rollout cell over NCCL."""
    options = ["--warmup-steps", "5", "--rollout-kv-cache-gb", "2", "--num-rollout", "4", "--check-weights"]
    metrics = run(tmp_path / "run", *cells, *options)
    assert max(m["train/train_rollout_logprob_abs_diff"] for m in metrics if "rollout/reward" in m) <= 0.05
    check_audit(tmp_path / "run")


def check_audit(output: Path) -> None:
    """Every sample was trained once, and all cells held the same weights at every version."""
    audit = [sys.executable, "-m", "trainer_hooks.audit", str(output / "events.jsonl")]
    found = subprocess.run(audit, capture_output=True, text=True, timeout=120)
    assert found.returncode == 0, found.stdout


@pytest.mark.alone
def test_a_killed_cell_frees_its_memory_and_is_replaced(tmp_path: Path) -> None:
    """Two cells share the GPU; one is killed while it generates, the other one while it trains."""
    before = torch.cuda.mem_get_info()[0]
    faults = ["generate:SIGKILL:rollout:0@1", "backward:SIGKILL:trainer:1@3"]
    options = ["--num-trainer-cells", "2", "--num-gpus-per-actor", "0.5", "--num-rollout", "6", "--use-fault-tolerance"]
    options += ["--on-cell-failure", "wait", "--enable-fault-injection", "--check-weights"]
    options += [word for fault in faults for word in ("--inject-fault", fault)]
    metrics = run(tmp_path / "run", *SHORT, *options)
    assert [m["cells/trainer"] for m in metrics if "rollout/reward" in m][-1] == 2
    check_audit(tmp_path / "run")
    until = time.monotonic() + 20  # The CUDA driver frees a killed process's memory with a delay.
    while torch.cuda.mem_get_info()[0] < before - 2e8 and time.monotonic() < until:
        time.sleep(0.2)
    assert torch.cuda.mem_get_info()[0] >= before - 2e8
