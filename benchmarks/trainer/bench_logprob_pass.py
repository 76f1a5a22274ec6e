"""The peak memory and the time of the output layer and its logprobs with --low-memory-logprobs, beside slime's own.

    PYTHONPATH=SLIME_CHECKOUT python -m benchmarks.trainer.bench_logprob_pass [--quick] [--output FILE]

It needs only slime's source. A pass takes one micro-batch of 9,216 tokens through an output layer of Qwen3-4B's size and
slime's `get_log_probs_and_entropy`. `training` includes the backward pass, and `entropy` adds a temperature and an entropy
loss to it. `forward` has no gradients. --quick has tiny sizes for the CPU, whose products need further buffers.

The last line is JSON. Its first figures are the worst of the three passes:

    bytes_per_entry: The peak per token and vocabulary entry, without the gradient of the layer's weight.
    time_ratio: The median time with the option, over that without it.
    gradient_error, logprob_error: The relative error of the hidden states' gradient, and the largest one of a logprob.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import json
import time
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.peak_memory import peak_bytes
from benchmarks.result_file import commit, machine, write_json
from megatron_rollout.runtime import device

#: Tokens, hidden size and vocabulary.
SIZES = {False: (9216, 2560, 151_936), True: (256, 16, 2048)}
SAMPLES = 4
ROUNDS = 7
PASSES = {
    "training": dict(rollout_temperature=1.0, entropy_coef=0.0),
    "entropy": dict(rollout_temperature=0.8, entropy_coef=0.01),
    "forward": dict(rollout_temperature=1.0, entropy_coef=0.0),
}


class Head:
    """An output layer with random weights, and a micro-batch for it in which prompts are an eighth of each sample."""

    def __init__(self, tokens: int, hidden: int, vocabulary: int) -> None:
        torch.manual_seed(0)
        where = device.device()
        self.hidden = torch.randn(tokens, hidden, device=where).bfloat16().requires_grad_()
        self.weight = torch.randn(vocabulary, hidden, device=where).mul_(3 * hidden**-0.5).bfloat16()
        length = tokens // SAMPLES
        self.layout = dict(total_lengths=[length] * SAMPLES, response_lengths=[length * 7 // 8] * SAMPLES)
        self.tokens = list(torch.randint(vocabulary, (SAMPLES, length), device=where))

    def run(self, score: Callable[..., Any], name: str) -> tuple[Tensor, Tensor | None]:
        """Return the logprobs, and the gradient of the hidden states."""
        args = Namespace(log_probs_chunk_size=-1, allgather_cp=False, **PASSES[name])
        trains = name != "forward"
        with torch.set_grad_enabled(trains):
            options = dict(args=args, unconcat_tokens=self.tokens, with_entropy=trains, **self.layout)
            _, found = score((self.hidden @ self.weight.T)[None], **options)
            logprobs = torch.cat(found["log_probs"])
            if not trains:
                return logprobs, None
            loss = logprobs.mean() + args.entropy_coef * torch.cat(found["entropy"]).mean()
        return logprobs.detach(), torch.autograd.grad(loss, self.hidden)[0].float()


def scorers() -> dict[str, Callable[..., Any]]:
    """Return slime's function behind the cast of Megatron's `Float16Module`, and the same function with the option."""
    from megatron.core import parallel_state

    from trainer_hooks.frameworks.slime.rank.low_memory import Scores

    dist.init_process_group(device.collective_backend(), store=dist.HashStore(), rank=0, world_size=1)
    parallel_state.initialize_model_parallel(create_gloo_process_groups=False)
    losses = importlib.import_module("slime.backends.megatron_utils.loss")

    def slime(logits: Tensor, **options: object) -> Any:
        copy = logits.float()
        logits.untyped_storage().resize_(0)  # In the trainer, nothing refers to them after the cast.
        return losses.get_log_probs_and_entropy(copy, **options)

    return {"slime": slime, "ours": functools.partial(Scores().select, losses.get_log_probs_and_entropy)}


def measure(head: Head, functions: dict[str, Callable[..., Any]], name: str) -> dict[str, Any]:
    runs = {side: functools.partial(head.run, score, name) for side, score in functions.items()}
    (expected, right), (found, gradient) = runs["slime"](), runs["ours"]()  # This also compiles the kernels.
    seconds: dict[str, list[float]] = {side: [] for side in runs}
    for number in range(ROUNDS):
        for side in list(runs)[:: (-1) ** number]:
            device.synchronize()
            began = time.perf_counter()
            runs[side]()
            device.synchronize()
            seconds[side].append(time.perf_counter() - began)
    entries = len(head.hidden) * len(head.weight)
    peaks = {side: peak_bytes(run, device.device()) / entries for side, run in runs.items()}
    return {
        "bytes_per_entry": round(peaks["ours"], 2),
        "time_ratio": round(median(seconds["ours"]) / median(seconds["slime"]), 3),
        "gradient_error": 0.0 if right is None else float((gradient - right).norm() / right.norm()),
        "logprob_error": float((found - expected).abs().max()),
        "bytes_per_entry_in_slime": round(peaks["slime"], 2),
        "ms": {side: round(1000 * median(own), 2) for side, own in seconds.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--output", type=Path, help="a JSON file to write")
    given = parser.parse_args()
    if importlib.util.find_spec("slime") is None:
        parser.error("slime cannot be imported; put its checkout on PYTHONPATH")
    device.setup_process()
    functions, head = scorers(), Head(*SIZES[given.quick])
    passes = {name: measure(head, functions, name) for name in PASSES}
    worst = ("bytes_per_entry", "time_ratio", "gradient_error", "logprob_error")
    figures = {key: max(one[key] for one in passes.values()) for key in worst} | {"passes": passes}
    dist.destroy_process_group()
    if given.output:
        write_json(given.output, figures | {"machine": machine(), "commit": commit()})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
