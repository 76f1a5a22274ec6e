"""The peak memory of the framework's own train actors with --low-memory-logprobs, and without it.

    FRAMEWORK_ENVIRONMENT/bin/python -m benchmarks.cells.bench_logit_memory [--quick] [--layouts NAME ...] [--output FILE]

The actors train on one rollout of four micro-batches in bfloat16, on the CPU. That includes the reference, old-policy and
training passes, with a temperature and an entropy loss. The model is tiny beside its vocabulary. Each figure is the largest
peak of a rank, in bytes per token and vocabulary entry that the rank has of one micro-batch. The last micro-batch has such
short responses that one CP rank has none. `as_on_a_gpu` lists the buffers that are left out because only a CPU needs them.

    bytes_per_entry: The largest figure with the option, over all layouts and all frameworks in --output.
    bytes_per_entry_without: The smallest and the largest figure without it.

--quick measures only one rank.
"""

from __future__ import annotations

import argparse
import inspect
import json
import os
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from environment import use_testbed

use_testbed()
os.environ["TESTBED_BFLOAT16"] = "1"

import torch

from benchmarks.peak_memory import peak_bytes
from benchmarks.result_file import commit, machine, write_json
from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.options.rules import LOW_MEMORY

VOCABULARY, LENGTH, PACK = 8192, 256, 1024
OPTIONS = """--rollout-temperature 0.8 --entropy-coef 0.01 --use-kl-loss --kl-loss-coef 0.1 --use-dynamic-batch-size
    --recompute-granularity full --recompute-method uniform --recompute-num-layers 1"""
#: The sizes of TP and CP.
LAYOUTS = {"one rank": (1, 1), "TP 2": (2, 1), "CP 2": (1, 2), "TP 2, CP 2": (2, 2)}


def write_job(directory: Path) -> Path:
    characters = "".join(chr(0x4E00 + number) for number in range(VOCABULARY - 3))
    job, rng = make_job(directory, rollouts=1, hidden=16, ffn=32, characters=characters), random.Random(0)
    saved = torch.load(job / "0.pt")
    for row, sample in enumerate(saved["samples"], 1):
        response = 4 if row * LENGTH > 3 * PACK else LENGTH - 4
        sample["tokens"] = [rng.randrange(3, VOCABULARY) for _ in range(LENGTH)]
        sample |= {"response_length": response, "rollout_log_probs": [-9.0] * response}
    torch.save(saved, job / "0.pt")
    return job


def as_on_a_gpu() -> None:
    """Leave out the float32 result inside a bfloat16 product, most of our slices, and slime's product for the entropy."""
    from megatron.core.tensor_parallel import layers

    from megatron_rollout.patches import patch
    from trainer_hooks.trainer.step import logprobs

    def product(rows: torch.Tensor, weight: torch.Tensor, bias: None) -> torch.Tensor:
        result = rows.new_empty(*rows.shape[:-1], len(weight))
        for part, out in zip(rows.split(16), result.split(16), strict=True):
            out.copy_(part @ weight.T)
        return result

    patch(layers, "_linear_forward_with_optional_batch_invariant_matmul", product, reason="Multiply in slices.")
    patch(logprobs, "_AT_ONCE", 2**14, reason="A GPU has no such slices.")
    if utils := sys.modules.get("slime.utils.ppo_utils"):
        source = inspect.getsource(utils._VocabParallelLogProbEntropy)
        exec(source.replace("if softmax.is_cuda:", "if True:"), vars(utils))


def measure(job: Path, tp: int, cp: int, more: str) -> float:
    from one_step import StepActor, batch_of, started
    from worlds import call

    class Measured(StepActor):
        def peak(self, batch: object) -> int:
            as_on_a_gpu()
            return peak_bytes(lambda: self.train(0, batch), torch.device("cpu"))

    options = f"{OPTIONS} {more} --max-tokens-per-gpu {PACK // cp}"
    options += f" --ref-load {job}/hf" * (FRAMEWORK == "slime")
    options += f" --tensor-model-parallel-size {tp} --sequence-parallel" * (tp > 1)
    options += f" --context-parallel-size {cp} --cp-comm-type all_gather" * (cp > 1)
    with started(job, options, tp * cp, Measured) as host:
        (peaks,) = call(host.worlds, "peak", batch_of(host))
    return round(max(peaks) / (PACK * VOCABULARY / (tp * cp)), 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--output", type=Path, help="a JSON file, which keeps the figures of the other frameworks")
    given = parser.parse_args()
    own = {}
    with tempfile.TemporaryDirectory() as scratch:
        job = write_job(Path(scratch))
        for name in ["one rank"] if given.quick else given.layouts:
            sizes = LAYOUTS[name]
            own[name] = {"with": measure(job, *sizes, LOW_MEMORY), "without": measure(job, *sizes, "")}
            print(name, own[name], flush=True)
    frameworks: dict[str, Any] = {}
    if given.output and given.output.exists():
        frameworks = json.loads(given.output.read_text())["frameworks"]
    frameworks[FRAMEWORK] = {"layouts": own, "commit": commit()}
    pairs = [pair for one in frameworks.values() for pair in one["layouts"].values()]
    without = [pair["without"] for pair in pairs]
    figures = {
        "bytes_per_entry": max(pair["with"] for pair in pairs),
        "bytes_per_entry_without": [min(without), max(without)],
        "frameworks": frameworks,
    }
    if given.output:
        write_json(given.output, figures | {"machine": machine()})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
