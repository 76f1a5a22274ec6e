"""Run the unmodified `train.py` of the framework in this environment, alone or with the plugin, and read what it logs."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks import ROOT
from trainer_hooks.frameworks.metrics.logged_metrics import metrics_in
from trainer_hooks.frameworks.seam.adapter import installed_adapter

_SOURCES = [ROOT / "plugins", ROOT]
_SHARED_GPU = ROOT / "tests/gpu/shared_gpu"
_PROGRESS_S, _EXIT_S = 60.0, 60.0
_VARIABLES = {
    "CUDA_DEVICE_MAX_CONNECTIONS": "1",
    "PYTHONUNBUFFERED": "1",
    "HF_HUB_OFFLINE": "1",
    "SGLANG_ENABLE_JIT_DEEPGEMM": "0",
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_enable_worker_prestart": "0",
    # The others keep a job on this machine.
    "RAY_ENABLE_AUTO_CONNECT": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    **dict.fromkeys(("SLIME_HOST_IP", "MILES_HOST_IP", "SGLANG_HOST_IP", "no_proxy"), "127.0.0.1"),
    **dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), "lo"),
}
_PACKAGES = "torch transformer-engine megatron-core sglang torch-memory-saver flash-attn apex ray transformers"
#: The frameworks log lines such as "step 3: {'train/loss': 0.1}".
_LOGGED_LINE = re.compile(r"\b([a-z-]+) (\d+): (\{'.*)")


class Unusable(RuntimeError):
    """This machine or environment cannot run the jobs. The message is one line with the remedy."""


@dataclass(frozen=True)
class Job:
    """One run of `train.py` on a Ray node with `gpus` GPUs. Without `plugin`, the framework runs alone."""

    directory: Path
    gpus: int
    options: Sequence[str]
    plugin: bool = True
    #: Further environment variables.
    variables: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Run:
    """A job that has ended. `status` is None if it was stopped."""

    directory: Path
    status: int | None
    seconds: int

    def text(self, name: str) -> str:
        """Return one of the job's logs, or "" if it has not written that one."""
        path = self.directory / name
        return path.read_text(errors="replace") if path.exists() else ""

    def logged(self, kind: str) -> Iterator[tuple[int, dict[str, float]]]:
        """Yield the number and the values of each line of this kind, such as "step" or "perf", from all workers."""
        for found, number, values in _LOGGED_LINE.findall(self.text("workers.log")):
            if found == kind:
                yield int(number), metrics_in(values)

    @property
    def failure(self) -> str:
        """Why the job has failed, with the end of the driver's output, or "" after a success."""
        if self.status == 0:
            return ""
        how = "was stopped" if self.status is None else f"ended with status {self.status}"
        last_lines = "\n".join(line[:300] for line in self.text("driver.log").splitlines()[-25:])
        return f"{self.directory.name} {how} after {self.seconds} s. Its last lines were:\n{last_lines}"


class Image:
    """The framework's environment on a machine with GPUs. Several threads may run jobs at once.

    The jobs and their servers import the plugin from this checkout.

    Raises:
        Unusable: There is no GPU, no framework, or no Python for the servers.
    """

    def __init__(self, rollout_python: str | None, limit_s: float) -> None:
        self.gpus = self._count_gpus()
        self.framework, self.script = _find_framework()
        if not rollout_python or not shutil.which(rollout_python):
            given = f"{rollout_python} cannot be run" if rollout_python else "it is not set"
            raise Unusable(f"ROLLOUT_PYTHON must be DIR/bin/python of `python3 install.py DIR`, but {given}")
        self.rollout_python = os.path.abspath(shutil.which(rollout_python))
        self.limit_s = limit_s
        #: Setting this stops all jobs.
        self.stopped = threading.Event()

    def _count_gpus(self) -> int:
        import torch

        if not torch.cuda.is_available():
            raise Unusable(f"torch in {sys.executable} finds no usable GPU; run this in the framework's image on a GPU")
        return torch.cuda.device_count()

    @property
    def release(self) -> str:
        """The supported release whose adapter the plugin uses here, such as "slime v0.4.0"."""
        return installed_adapter(self.framework).release

    @property
    def has_fp8(self) -> bool:
        """Whether Transformer Engine has blockwise FP8 on these GPUs."""
        import torch

        return torch.cuda.get_device_capability() >= (9, 0)

    def run(self, job: Job) -> Run:
        """Run a job in its emptied directory for at most `limit_s` seconds, and print its progress."""
        shutil.rmtree(job.directory, ignore_errors=True)
        job.directory.mkdir(parents=True)
        program = ["-m", f"trainer_hooks.{self.framework}"] if job.plugin else []
        command = [sys.executable, "-m", "benchmarks.image.private_ray", "node", str(job.directory), str(job.gpus)]
        options = self._options(job)
        if "--run-dir" in options:  # It stands before the script, where it also leaves a dump's path as it is.
            for flag in ("--run-dir", "--save-debug-rollout-data"):
                if flag in options:
                    place = options.index(flag)
                    program += [options.pop(place), options.pop(place)]
        command += [*program, str(self.script), *options]
        environment, began = self._environment(job), time.monotonic()
        _say(job, "started" + f" with its {job.gpus} GPUs shared as one" * self.shares_a_gpu(job))
        with (job.directory / "driver.log").open("w") as log:
            print(shlex.join(command), file=log, flush=True)
            output = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command, env=environment, cwd=job.directory, start_new_session=True, **output)
        try:
            status = self._wait(job, process, began)
        finally:
            _end(process)
        run = Run(job.directory, status, round(time.monotonic() - began))
        _say(job, f"{'was stopped' if status is None else f'ended with status {status}'} after {run.seconds} s")
        return run

    def _wait(self, job: Job, process: subprocess.Popen[bytes], began: float) -> int | None:
        next_report_s = _PROGRESS_S
        while process.poll() is None and not self.stopped.wait(0.5):
            if (elapsed_s := time.monotonic() - began) > self.limit_s:
                break
            if elapsed_s > next_report_s:
                _say(job, f"has run for {next_report_s:.0f} of at most {self.limit_s:.0f} s")
                next_report_s += _PROGRESS_S
        return process.poll()

    def shares_a_gpu(self, job: Job) -> bool:
        """Return whether all processes of a job use the first GPU, because the machine has too few."""
        return 0 < self.gpus < job.gpus

    def _paths(self, job: Job) -> list[Path]:
        return [_SHARED_GPU, *_SOURCES] if self.shares_a_gpu(job) else _SOURCES

    def _options(self, job: Job) -> list[str]:
        """Return the job's options after those that depend on the machine."""
        options = ["--attention-backend", "flash" if _version("flash-attn") else "fused", "--no-masked-softmax-fusion"]
        if not importlib.util.find_spec("fused_weight_gradient_mlp_cuda"):  # It is a part of Apex.
            options.append("--no-gradient-accumulation-fusion")
        options += ["--num-gpus-per-node", str(job.gpus), "--router-prometheus-host", "127.0.0.1"]
        if "--rollout-backend" in job.options:
            options += ["--rollout-python", str(self._servers_python(job))]
        return [*options, *job.options]

    def _servers_python(self, job: Job) -> Path:
        """Write a wrapper of the servers' Python, which does not inherit PYTHONPATH."""
        command = shlex.join(["env", f"PYTHONPATH={os.pathsep.join(map(str, self._paths(job)))}", self.rollout_python])
        wrapper = job.directory / "python"
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        return wrapper

    def _environment(self, job: Job) -> dict[str, str]:
        inherited = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        paths = [*self._paths(job), Path(__file__).with_name("site"), *inherited]
        environment = os.environ | _VARIABLES | {**job.variables, "PYTHONPATH": os.pathsep.join(map(str, paths))}
        if self.shares_a_gpu(job) and (visible := os.environ.get("CUDA_VISIBLE_DEVICES")):
            # Ray wants a name for each of its GPUs, and CUDA ignores the names from the first unknown one on.
            unknown = map(str, range(100, 99 + job.gpus))
            environment["CUDA_VISIBLE_DEVICES"] = ",".join([visible.partition(",")[0], *unknown])
        return environment

    def versions(self) -> dict[str, str]:
        """Return the commit of the framework and the versions of the libraries that are installed."""
        git = f"git -C {shlex.quote(str(self.script.parent))} rev-parse --short=12 HEAD 2>/dev/null"
        installed = {name: version for name in _PACKAGES.split() if (version := _version(name))}
        return {self.framework: subprocess.getoutput(git), **installed}


def _find_framework() -> tuple[str, Path]:
    """Return the framework's name and its training script. slime's test environment also has a package of Miles."""
    for name in ("slime", "miles"):
        spec = importlib.util.find_spec(name)
        if spec and spec.origin and (script := Path(spec.origin).parents[1] / "train.py").exists():
            break
    else:
        raise Unusable(f"{sys.executable} has no checkout of slime or Miles; use the Python of your training job")
    megatron = importlib.util.find_spec("megatron")
    if not (megatron and any(Path(folder, "training").is_dir() for folder in megatron.submodule_search_locations)):
        raise Unusable("megatron.training is missing; add Megatron-LM's checkout to PYTHONPATH, as your scripts do")
    return name, script


def _version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def _say(job: Job, news: str) -> None:
    sys.stdout.write(f"{time.strftime('%H:%M:%S')} {job.directory.name} {news}\n")
    sys.stdout.flush()


def _end(process: subprocess.Popen[bytes]) -> None:
    """Let a job's node end the job's processes and collect their logs."""
    process.terminate()
    try:
        process.wait(_EXIT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
