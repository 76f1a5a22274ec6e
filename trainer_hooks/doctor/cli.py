"""Check the trainer's and the servers' environments, NCCL, the driver and a model, and say what to change.

Run it with the Python of the training job. It exits with 1 if it finds an error.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence

from trainer_hooks.doctor import checks
from trainer_hooks.doctor.probe import PREFIX

_FRAMEWORKS = ("slime", "miles")
_TIMEOUT_S = 600.0


def run_probe(python: str | None, *arguments: str) -> checks.Facts:
    """Run a probe in this environment or, as the launcher starts a server, in that of `python`."""
    if python and os.path.isdir(python):
        return {"error": f"--rollout-python {python} is a directory; give its interpreter, {python}/bin/python"}
    environment = {k: v for k, v in os.environ.items() if not (python and k in ("PYTHONPATH", "PYTHONHOME"))}
    # -P keeps a checkout in the working directory from hiding what the other environment has installed.
    command = [*([python, "-P"] if python else [sys.executable]), "-m", "trainer_hooks.doctor.probe", *arguments]
    try:
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return {"error": str(error)}
    for line in done.stdout.splitlines():
        if line.startswith(PREFIX):
            return json.loads(line.removeprefix(PREFIX))
    return {"error": done.stderr.strip().rpartition("\n")[2] or f"{command[0]} exited with status {done.returncode}"}


def examine(args: argparse.Namespace) -> Iterator[checks.Finding]:
    """Probe both environments, and yield the result of every check."""
    server = run_probe(args.rollout_python, "server", args.hf_checkpoint, str(args.rollout_num_gpus_per_engine))
    yield from checks.check_server(server)
    installed = (name for name in _FRAMEWORKS if (spec := importlib.util.find_spec(name)) and spec.origin)
    if (framework := args.framework or next(installed, None)) is None:
        remedy = "The built-in trainer needs neither. Otherwise run doctor with the Python of your training job."
        yield checks.Finding(checks.WARNING, "framework", "neither slime nor Miles is installed here", remedy)
        return
    trainer = run_probe(None, "framework", framework)
    yield from checks.check_framework(trainer)
    yield from checks.check_pair(trainer, server, args.rollout_python or sys.executable)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="megatron-rollout doctor", description=__doc__)
    parser.add_argument("--framework", choices=_FRAMEWORKS, help="RL framework to check (default: the installed one)")
    parser.add_argument("--rollout-python", help="interpreter of the servers' environment (default: this one)")
    parser.add_argument("--hf-checkpoint", default="", help="checkpoint to check; a Hub name is downloaded")
    parser.add_argument("--rollout-num-gpus-per-engine", type=int, default=1, help="GPUs per server (default: 1)")
    args = parser.parse_args(argv)
    if args.rollout_num_gpus_per_engine < 1:
        parser.error(f"--rollout-num-gpus-per-engine must be at least 1, got {args.rollout_num_gpus_per_engine}")
    failed = False
    for finding in examine(args):
        print(f"{finding.level:8}{finding.subject:14}{finding.text}", flush=True)
        if finding.remedy:
            print(f"{'':22}{finding.remedy}")
        failed |= finding.level == checks.ERROR
    return int(failed)
