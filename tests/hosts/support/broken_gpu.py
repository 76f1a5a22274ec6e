"""A colocated run of the framework's own script with one cell, on nodes of one GPU that can break for good.

On a broken node, the trainer and the server raise a CUDA error, as a real GPU does until it is reset. Ray's workers import
this module for `fail_on_a_broken_node`. While the file `hang` exists, a new server adds a line to it, and never listens.
"""

import importlib
import os
import subprocess
import sys
import time
from pathlib import Path

from framework_runs import LIMIT_S, PYTHON, wait_until

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.ray_node import add_node
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.events.log import read_events

ECC = "CUDA error: uncorrectable ECC error encountered"
BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
PORT = "OSError: [Errno 98] Address already in use"


def fail_on_a_broken_node(args, rollout_id=0, *_):
    """This is the framework's hook for a rank's start and for each step. Rollout 1 waits until a node has broken."""
    broken = Path(args.hf_checkpoint).parent.with_name("broken")
    while rollout_id == 1 and not any(broken.iterdir()):
        time.sleep(0.1)
    if (error := broken / os.environ["RAY_RAYLET_PID"]).exists():
        raise RuntimeError(error.read_text())


def break_node(broken, node, error):
    """`broken` is a folder beside the job."""
    (written := broken.with_name("error")).write_text(error)
    written.rename(broken / str(node.all_processes["raylet"][0].process.pid))


class RunOnBrokenGpus:
    def __init__(self, job, directory, nodes, *more):
        self.output, self.log, self._nodes, self._broken = (
            directory / "run",
            directory / "log",
            nodes,
            directory / "broken",
        )
        self._broken.mkdir()
        python = directory / "python"
        error = f'{self._broken}/"$RAY_RAYLET_PID"'
        python.write_text(
            f"#!/bin/sh\nif [ -e {error} ]; then cat {error} >&2; exit 1; fi\n"
            f'if [ -n "$RAY_RAYLET_PID" ] && rm {self._broken}/port 2>/dev/null; then echo "{PORT}" >&2; exit 1; fi\n'
            f'if [ -n "$RAY_RAYLET_PID" ] && [ -e {directory}/hang ]; then echo >> {directory}/hang; exec sleep 600; fi\n'
            f'exec {PYTHON} "$@"\n'
        )
        python.chmod(0o755)
        hook = f"{__name__}.fail_on_a_broken_node"
        own = f"""--num-trainer-cells 1 --colocate --rollout-backend megatron --rollout-python {python} --no-warm-spares
            --num-rollout 3 --output-dir {self.output} --save {self.output}/checkpoints
            --custom-megatron-init-path {hook} --custom-megatron-before-train-step-hook-path {hook}"""
        script = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).with_name("train.py")
        self._command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script]
        self._command += options(job, *live_options(job, 1), *own.split(), *more, generates=True)
        self._launch()

    def _launch(self):
        with self.log.open("a") as output:
            self.driver = subprocess.Popen(self._command, env=self._nodes.environment, stdout=output, stderr=output)

    def requeue_onto_a_busy_port(self):
        """Kill the driver and run its command again, as a scheduler does. The next server fails in its start."""
        self.driver.kill()
        self.driver.wait(60)
        for name in ("port", "no node"):  # The second file lets rollout 1 go on.
            (self._broken / name).touch()
        self._launch()

    def events(self, kind, name="events.jsonl"):
        path = self.output / name
        return [event for event in (read_events(path) if path.exists() else ()) if event.kind == kind]

    def until(self, there):
        wait_until(there, self.driver, self.log, time.monotonic() + LIMIT_S)

    def add_spare(self):
        """Among equal nodes Ray chooses at random. It prefers the head node, because a spare has fewer CPUs."""
        return add_node(self._nodes.cluster, "127.0.0.1", temp_dir=self._nodes._directory, num_cpus=4, num_gpus=1)

    def break_node(self, node, error):
        break_node(self._broken, node, error)

    def finish(self):
        """Return the IDs of the nodes on which the last launch has had its cell and its server."""
        assert self.driver.wait(LIMIT_S) == 0, self.log.read_text()[-6000:]
        began = self.events("run_started")[-1].seq
        return {node for event in self.events("place") if event.seq > began for node, _ in event["places"]}
