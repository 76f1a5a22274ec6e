"""Loaded by every process of a `bench_ahead.py` run in slime. It fixes the lengths, and paces servers and training."""

import functools
import importlib.machinery
import importlib.util
import json
import math
import os
import time
import zlib
from statistics import NormalDist

SETTINGS = json.loads(os.environ["BENCH_AHEAD"])


def record(name, *fields):
    with open(os.path.join(SETTINGS["directory"], name), "a") as file:
        print(*fields, file=file)


def length_of(index):
    """Return a log-normal length with a sigma of 1, from a hash of the sample's index."""
    normal = NormalDist().inv_cdf((zlib.crc32(f"sample {index}".encode()) + 0.5) / 2**32)
    return min(math.ceil(SETTINGS["mean_length"] * math.exp(normal - 0.5)), SETTINGS["limit"])


def fix_lengths(module):
    """Make a response end at its length, whether it is generated in one part or in several."""
    generate = module.generate

    @functools.wraps(generate)
    async def generate_to_length(args, sample, sampling_params):
        length = length_of(sample.index)
        fixed = {"max_new_tokens": min(length, sampling_params["max_new_tokens"]), "ignore_eos": True}
        sample = await generate(args, sample, sampling_params | fixed)
        if sample.response_length == length:
            sample.status = sample.Status.COMPLETED
        return sample

    module.generate = generate_to_length


def pace_generation(module):
    """Make an engine step last as long as its requests and prefilled tokens cost, including its real computation."""
    step = module.StepLoop._step

    def paced_step(loop):
        began, requests, before = time.time(), loop.outstanding(), loop.rank.engine.counters.prefill.tokens
        resolve, finished = loop._resolve, []
        loop._resolve = finished.append  # No response leaves before its step has ended.
        step(loop)
        del loop._resolve
        prefilled = loop.rank.engine.counters.prefill.tokens - before
        cost = SETTINGS["step_s"] + requests * SETTINGS["request_s"] + prefilled * SETTINGS["prefill_token_s"]
        record(f"steps-{os.getpid()}", began, requests, prefilled)
        time.sleep(max(0.0, began + cost - time.time()))
        for output in finished:
            resolve(output)

    module.StepLoop._step = paced_step


def pace_training(module):
    """Stretch the time between two rollouts to `train_s`, or without that to a third of the last generation."""
    call = module.call_rollout_fn
    earliest = 0.0

    @functools.wraps(call)
    def paced_call(*given, **named):
        nonlocal earliest
        time.sleep(max(0.0, earliest - time.time()))
        began = time.time()
        output = call(*given, **named)
        ended = time.time()
        earliest = ended + (SETTINGS["train_s"] or (ended - began) / 3)
        samples = [(sample.index, sample.response_length) for group in output.samples for sample in group]
        record("rollouts", json.dumps({"began": began, "ended": ended, "samples": samples, **output.metrics}))
        return output

    module.call_rollout_fn = paced_call


HOOKS = {
    "megatron_rollout.rank.step_loop": pace_generation,
    "slime.rollout.sglang_rollout": fix_lengths,
    "slime.rollout.base_types": pace_training,
}
execute = importlib.machinery.SourceFileLoader.exec_module


def exec_module(loader, module):
    execute(loader, module)
    if hook := HOOKS.get(module.__name__):
        hook(module)


importlib.machinery.SourceFileLoader.exec_module = exec_module
if importlib.util.find_spec("slime"):
    import tests.chaos.testbed.no_gpu  # noqa: F401
