"""Run slime's train.py with --colocate, two trainer cells and two rollout servers, and kill a cell.

    export PYTHONPATH=tests/hosts/support:plugins:.
    SLIME_PYTHON tests/hosts/support/on_gpu_colocated.py DIRECTORY ROLLOUT_PYTHON [slime options]

Gradients and the heal use NCCL, and weight updates use CUDA IPC. With one GPU, all processes share it. Without a GPU, this
is a rehearsal over gloo. slime's output goes to DIRECTORY/log.
"""

import argparse
import json
import os
import shlex
import time
from pathlib import Path

import torch
from framework_runs import LIMIT_S, running

from trainer_hooks.audit import audit
from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.log import read_events

ROOT = Path(__file__).resolve().parents[3]
ROLLOUTS = 3


def prepare_environment(directory, rollout_python):
    """Set the trainers' environment, and return a launcher for the servers, which do not inherit PYTHONPATH."""
    paths = [str(ROOT / "tests/gpu/shared_gpu")] * (torch.cuda.device_count() == 1) + [str(ROOT / "plugins"), str(ROOT)]
    os.environ["PYTHONPATH"] = os.pathsep.join([*paths, str(ROOT / "trainer_hooks/chaos/testbed/site")])
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", GLOO_SOCKET_IFNAME="lo", PYTHONUNBUFFERED="1")
    os.environ.update(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")  # Ray then listens on loopback only.
    launcher = directory / "python"
    command = shlex.join(["env", f"PYTHONPATH={os.pathsep.join(paths)}", rollout_python])
    launcher.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    launcher.chmod(0o755)
    return launcher


def logprob_error(directory, rollout):
    """Return the mean difference between the servers' and the trainers' logprobs."""
    files = directory.glob(f"trained/{rollout}-cell*.pt")
    samples = [sample for file in files for sample in torch.load(file, weights_only=False)["samples"]]
    assert len(samples) >= 16, f"rollout {rollout} has {len(samples)} samples"
    return torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in samples]).abs().mean().item()


def main():
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("directory", type=lambda path: Path(path).resolve())
    parser.add_argument("rollout_python")
    parser.add_argument("--kill-at", default="before_vote", help="injection point in the second rollout, such as refit")
    args, more = parser.parse_known_args()
    directory, gpu, began = args.directory, torch.cuda.is_available(), time.monotonic()
    job = make_job(directory / "job", rollouts=0, hidden=128, head_dim=64)
    options = f"""--colocate --num-trainer-cells 2 --num-rollout {ROLLOUTS} --output-dir {directory}/run
        --rollout-python {prepare_environment(directory, args.rollout_python)} --update-weight-buffer-size 200000
        --check-weight-update-equal --enable-fault-injection --inject-fault {args.kill_at}:SIGKILL:trainer:1@1
        --save-debug-train-data {directory}/trained/{{rollout_id}}.pt"""
    if gpu:
        options += " --distributed-backend nccl --rollout-kv-cache-gb 0.5 --rollout-attention-backend triton"
    with running(job, log := directory / "log", *options.split(), *more) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-6000:]
    events = list(read_events(directory / "run/events.jsonl"))
    found = {
        "device": torch.cuda.get_device_name() if gpu else "cpu",
        "seconds": round(time.monotonic() - began),
        "problems": audit(events).problems,
        "deaths": sum(event.kind == "cell_dead" for event in events),
        "heals": sum(event.kind == "heal" and event.get("source") is not None for event in events),
        "logprob_error": [logprob_error(directory, rollout) for rollout in range(ROLLOUTS)],
    }
    print(json.dumps(found))
    assert (found["problems"], found["deaths"], found["heals"]) == ([], 1, 1)
    assert all(error < (0.02 if gpu else 1e-4) for error in found["logprob_error"])


if __name__ == "__main__":
    main()
