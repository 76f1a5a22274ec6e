"""Run a training script on a private Ray node with simulated GPUs.

python -m tests.chaos.testbed.on_ray GPUS train.py|trainer_hooks.slime [options]
"""

from __future__ import annotations

import os
import runpy
import sys

from megatron_rollout.runtime.driver_exit import exit_if_driver
from megatron_rollout.runtime.placement import start_ray


def main(gpus: str, program: str, *arguments: str) -> None:
    """Run `program`, which is a script's path or a module's name."""
    start_ray(num_cpus=16, num_gpus=int(gpus), object_store_memory=100 << 20, _node_ip_address="127.0.0.1")
    sys.argv = [program, *arguments]
    if program.endswith(".py"):
        sys.path.insert(0, os.path.dirname(os.path.abspath(program)))
        runpy.run_path(program, run_name="__main__")
    else:
        runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
    exit_if_driver()
