"""Check the trainer's and the servers' environments, NCCL, the driver and a model, and say what to change.

Run it with the Python of the training job. It exits with 1 if it finds an error. A run on SGLang needs no --rollout-python.

With --gpu, it instead starts a server for --hf-checkpoint, compares its logprobs with those of the plain forward pass, and
checks its sampling on the CPU. Add the server flags of your run, with or without their prefix --sglang-, and
--enable-lora for LoRA.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence

from megatron_rollout.serve.speculation_flags import BY_DEFAULT
from trainer_hooks.doctor import checks
from trainer_hooks.doctor.probe import PREFIX
from trainer_hooks.frameworks.servers.interpreter import interpreter_problems

_FRAMEWORKS = ("slime", "miles")
_TIMEOUT_S = 600.0


def _command(python: str | None, module: str, *arguments: str) -> tuple[list[str], dict[str, str]]:
    """Return the command line and environment that run a doctor module with this interpreter, or with `python` if given.

    `python` gets no PYTHONPATH or PYTHONHOME, as when the launcher starts a server.
    """
    environment = {k: v for k, v in os.environ.items() if not (python and k in ("PYTHONPATH", "PYTHONHOME"))}
    # -P keeps a checkout in the working directory from hiding what the other environment has installed.
    interpreter = [python, "-P"] if python else [sys.executable]
    return [*interpreter, "-m", f"trainer_hooks.doctor.{module}", *arguments], environment


def run_probe(python: str | None, *arguments: str) -> checks.Facts:
    """Run a probe of `probe.py` in a subprocess of this interpreter or of `python`, and return the facts that it found."""
    if problems := interpreter_problems(python):
        return {"error": problems[0]}
    command, environment = _command(python, "probe", *arguments)
    try:
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        return {"error": str(error)}
    for line in done.stdout.splitlines():
        if line.startswith(PREFIX):
            return json.loads(line.removeprefix(PREFIX))
    return {"error": done.stderr.strip().rpartition("\n")[2] or f"{command[0]} exited with status {done.returncode}"}


def examine(args: argparse.Namespace) -> Iterator[checks.Finding]:
    """Probe both environments, and yield the result of every check. A run on SGLang needs only the framework's."""
    server = run_probe(args.rollout_python, "server", args.hf_checkpoint, str(args.rollout_num_gpus_per_engine))
    installed = (name for name in _FRAMEWORKS if (spec := importlib.util.find_spec(name)) and spec.origin)
    framework = args.framework or next(installed, None)
    if framework and not args.rollout_python and not checks.runs_engine(server):
        yield from checks.check_framework(run_probe(None, "framework", framework))
        yield checks.WITHOUT_ENGINE
        return
    yield from checks.check_server(server)
    if framework is None:
        remedy = "The built-in trainer needs neither. Otherwise run doctor with the Python of your training job."
        yield checks.Finding(checks.WARNING, "framework", "neither slime nor Miles is installed here", remedy)
        return
    trainer = run_probe(None, "framework", framework)
    yield from checks.check_framework(trainer)
    yield from checks.check_pair(trainer, server, args.rollout_python or sys.executable)


def server_flags(args: argparse.Namespace, given: Sequence[str]) -> list[str]:
    """Convert the user's server flags (`given`) into those of a private test server that loads its own weights."""
    unwanted = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for flag in ("host", "port", "api-key", "admin-api-key", "load-format", "gated-launch-port", "rollout-backend"):
        unwanted.add_argument(f"--{flag}")
    unwanted.add_argument("--await-weights", "--enable-score-centering", action="store_true")
    _, rest = unwanted.parse_known_args([re.sub("^--sglang-", "--", word) for word in given])
    sleep = ["--enable-memory-saver", "--discard-weights-on-sleep"] if args.colocate else []
    model = ["--model-path", args.hf_checkpoint, "--tp-size", str(args.rollout_num_gpus_per_engine)]
    return [*model, BY_DEFAULT, *sleep, *rest]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="megatron-rollout doctor", description=__doc__)
    parser.add_argument("--framework", choices=_FRAMEWORKS, help="RL framework to check (default: the installed one)")
    parser.add_argument("--rollout-python", help="interpreter of the servers' environment (default: this one)")
    parser.add_argument("--hf-checkpoint", default="", help="checkpoint to check; a Hub name is downloaded")
    parser.add_argument("--rollout-num-gpus-per-engine", type=int, default=1, help="GPUs per server (default: 1)")
    parser.add_argument("--gpu", action="store_true", help="check the server's results on this node's GPUs")
    parser.add_argument("--colocate", action="store_true", help="with --gpu, also free a sleeping server's weights")
    args, rest = parser.parse_known_args(argv)
    if rest and not args.gpu:
        parser.error(f"unrecognized arguments: {' '.join(rest)}; server flags need --gpu")
    if args.gpu and not args.hf_checkpoint:
        parser.error("--gpu needs --hf-checkpoint")
    if args.rollout_num_gpus_per_engine < 1:
        parser.error(f"--rollout-num-gpus-per-engine must be at least 1, got {args.rollout_num_gpus_per_engine}")
    if args.gpu:
        command, environment = _command(args.rollout_python, "gpu", *server_flags(args, rest))
        try:
            os.execvpe(command[0], command, environment)
        except OSError as error:
            parser.error(f"--rollout-python {command[0]}: {error.strerror}; give the servers' interpreter")
    failed = False
    for finding in examine(args):
        print(f"{finding.level:8}{finding.subject:14}{finding.text}", flush=True)
        if finding.remedy:
            print(f"{'':22}{finding.remedy}")
        failed |= finding.level == checks.ERROR
    return int(failed)
