"""Loaded by every process of a `bench_goodput.py` run. It paces the servers and gives the run its own ports."""

import importlib.machinery
import importlib.util
import os
import time


def pace_generation(module):
    """Make an engine step last $GOODPUT_TOKEN_S seconds per generated token, including its real computation."""
    step, token_s = module.StepLoop._step, float(os.environ["GOODPUT_TOKEN_S"])

    def paced_step(loop):
        end = time.monotonic() + loop.outstanding() * token_s  # Every request is in the batch and gets one token.
        step(loop)
        time.sleep(max(0.0, end - time.monotonic()))

    module.StepLoop._step = paced_step


def use_own_ports(module):
    """Keep two runs on one machine apart. slime looks for the servers' ports from 15000 upward."""
    find, first = module.get_free_port, int(os.environ["GOODPUT_FIRST_PORT"])
    module.get_free_port = lambda start_port, **more: find(first if start_port == 15000 else start_port, **more)


HOOKS = {"megatron_rollout.rank.step_loop": pace_generation, "slime.ray.ray_actor": use_own_ports}
execute = importlib.machinery.SourceFileLoader.exec_module


def exec_module(loader, module):
    execute(loader, module)
    if hook := HOOKS.get(module.__name__):
        hook(module)


importlib.machinery.SourceFileLoader.exec_module = exec_module
if importlib.util.find_spec("slime"):
    import tests.chaos.testbed.no_gpu  # noqa: F401
