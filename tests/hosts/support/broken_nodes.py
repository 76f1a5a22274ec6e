"""Run slime's `train.py` on Ray with one cell per node, and break the node of cell 1 for good while a spare is free.

    python -m broken_nodes JOB CHECKOUT OUTPUT_DIR link-down|starts-hang|node-lost|leak ROLLOUTS

The functions `on_init` and `before_step` are slime's hooks. A file in OUTPUT_DIR that is named after a fault holds the ID
of the node that has it. A leak affects only the processes that run there at first.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

_OPTIONS = """--num-trainer-cells 2 --cross-cell-timeout 5 --max-cell-restarts 1
    --custom-megatron-init-path broken_nodes.on_init
    --custom-megatron-before-train-step-hook-path broken_nodes.before_step"""
#: The launcher, with margins at which a start that hangs is given up, and the spare is taken, before the run ends.
_LAUNCHER = """import runpy, trainer_hooks.frameworks.options.timeouts as timeouts
import trainer_hooks.cells.supervision.hardware as hardware
timeouts.MARGIN_S = hardware._NEW_S = 5.0
runpy.run_module("trainer_hooks.slime", run_name="__main__", alter_sys=True)"""


def _has(args, fault):
    import ray

    path = Path(args.output_dir, fault)
    return path.exists() and path.read_text() == ray.get_runtime_context().get_node_id()


def on_init(args):
    from trainer_hooks.cells.ranks.link import GlooLink

    def unless_down(operation):
        def run(link, *arguments, **options):
            if _has(args, "link-down"):
                threading.Event().wait()
            return operation(link, *arguments, **options)

        return run

    if _has(args, "starts-hang"):
        threading.Event().wait()
    for name in ("all_reduce", "send", "receive"):
        setattr(GlooLink, name, unless_down(getattr(GlooLink, name)))


def before_step(args, *_):
    """Kill the cell that has to start again, and slow the run down until it has recovered."""
    if _has(args, "starts-hang"):
        os.kill(os.getpid(), signal.SIGKILL)
    if _has(args, "leak") and not args.trainer_cell.is_replacement:
        import torch

        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.16 GiB")
    if not Path(args.output_dir, "recovered").exists():
        time.sleep(3.0)


def main(job, checkout, output, fault, rollouts):
    from tests.chaos.testbed.job import NO_PROMPTS, options
    from tests.chaos.testbed.nodes import local_nodes
    from trainer_hooks.events.log import read_events

    def await_events(is_due):
        log = Path(output, "events.jsonl")
        while driver.poll() is None and not (log.exists() and is_due(read_events(log))):
            time.sleep(0.5)

    def has_recovered(events):
        heals = [event.seq for event in events if event.kind == "heal" and event["source"] is not None]
        return heals and any(event.kind == "committed" and event.seq > heals[0] for event in events)

    more = f"{_OPTIONS} {NO_PROMPTS}".split()
    given = options(Path(job), *more, "--num-rollout", rollouts, "--output-dir", output, gpus=2)
    given += ["--save", f"{output}/checkpoints", "--save-interval", rollouts, "--save-hf", f"{output}/weights"]
    os.environ["TESTBED_GPUS_BY_NODE"] = "1"
    with local_nodes(gpus=1) as nodes:
        broken = nodes.add()
        command = [sys.executable, "-c", _LAUNCHER, f"{checkout}/train.py", *given]
        with subprocess.Popen(command, env=nodes.environment) as driver:
            await_events(lambda events: any(event.kind == "committed" for event in events))
            nodes.add()
            Path(output, fault).write_text(broken.node_id)
            if fault == "node-lost":
                nodes.kill(broken)
            await_events(has_recovered)
            Path(output, "recovered").touch()
        return driver.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
