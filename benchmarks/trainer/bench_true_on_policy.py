"""What --true-on-policy costs on one GPU: its throughput divided by that without it, for rollouts and for training.

    python -m benchmarks.trainer.bench_true_on_policy [--model qwen3-4b] [--profile] [--quick]

Rollouts run in the engine without HTTP. `rollout_ratio` is for the `math` workload of bench_rollouts.py, with 32 requests,
and `rollout_ratio_256_requests` for `medium`. Training is the forward and backward passes of the built-in trainer, against
full activation recomputation, which most scripts of slime use. `training_ratio` is for samples of up to 2k tokens, and
`training_ratio_8k_tokens` for samples of 8,192. The targets of these four are 0.85. `training_ratio_without_recompute` is
against keeping the activations.

The last line is JSON. A run on a GPU without --quick also writes it to --output. On a CPU, --quick only rehearses the
script in Triton's interpreter, and its ratios mean nothing.
"""

from __future__ import annotations

import argparse
import functools
import gc
import json
import random
import runpy
import statistics
import tempfile
import warnings
from pathlib import Path

import torch.distributed as dist

from benchmarks import RESULTS, ROOT
from benchmarks.quick import QUICK_SETTINGS
from benchmarks.result_file import commit, machine
from benchmarks.server.rollout_workloads import WORKLOADS, Workload, conversations
from benchmarks.shapes import SHAPES, write_checkpoint
from benchmarks.trainer.bench_training import PROMPT, Batch, make_batch, print_profile, seconds
from megatron_rollout.runtime import device


def require_kernels(parser: argparse.ArgumentParser, *, quick: bool) -> None:
    """Exit unless the Triton kernels can run, either on a GPU or, for a `quick` rehearsal, in Triton's interpreter."""
    if device.on_gpu():
        return
    if not quick:
        parser.error("this needs a GPU; --quick rehearses it on a CPU")
    runpy.run_path(str(ROOT / "tests/fast/support/true_on_policy.py"))["use_interpreter"]()


def rollout_speed(checkpoint: str, vocab: int, work: Workload, *, exact: bool, quick: bool) -> float:
    """Return generated tokens per second, after a warm-up with short answers."""
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

    sizes = QUICK_SETTINGS if quick else {"buffer_size_gb": 40.0}
    length = work.prompt_tokens + work.longest + 1
    config = EngineConfig.for_device(device.device().type, max_sequence_length=length, true_on_policy=exact, **sizes)
    engine = RolloutRank(RolloutSpec(checkpoint, config)).engine

    def finish() -> None:
        while engine.has_work:
            engine.step()

    for seed, longest in (("warm-up", min(64, work.longest)), ("math0", work.longest)):
        tokens = 0
        for number, (prompt, rng) in enumerate(conversations(work, vocab=vocab, seed=seed, scale=1.0)):
            wanted = min(longest, max(1, round(work.answer_length(rng))))
            sampling = SamplingParams(max_new_tokens=wanted, ignore_eos=True, seed=number)
            engine.add(GenerationRequest(f"{seed}-{number}", tuple(prompt), sampling))
            tokens += wanted
        taken = seconds(finish)
    return tokens / taken


def long_batch(samples: int, tokens: int, vocab: int) -> Batch:
    """Return a batch like `make_batch`, whose samples all have so many tokens."""
    rng = random.Random(0)
    response = tokens - PROMPT
    columns = {"weights": 1 / (samples * response), "advantages": 0.3, "rollout_log_probs": -5.0}
    return {
        "tokens": [rng.choices(range(1, vocab), k=tokens) for _ in range(samples)],
        "response_lengths": [response] * samples,
        **{name: [[value] * response] * samples for name, value in columns.items()},
    }


def training_speed(checkpoint: str, batch: Batch, *, mode: str, profile: bool) -> float:
    """Return trained tokens per second. `mode` is "exact", "recompute" or "keep"."""
    from trainer_hooks.trainer.step.driver import TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    spec = TrainSpec(
        checkpoint,
        dtype="bfloat16" if device.on_gpu() else "float32",
        use_dynamic_batch_size=True,
        max_tokens_per_gpu=9216,
        max_sequence_length=max(map(len, batch["tokens"])),
        true_on_policy=mode == "exact",
    )
    trainer = TrainerRank(spec)
    if mode == "recompute":
        vars(trainer.model.config).update(
            recompute_granularity="full", recompute_method="uniform", recompute_num_layers=1
        )
    times = [seconds(lambda: trainer.forward_backward(batch)) for _ in range(4 if device.on_gpu() else 2)]
    if profile:
        print_profile(trainer, batch)
    return sum(map(len, batch["tokens"])) / statistics.median(times[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=SHAPES, default="qwen3-4b")
    parser.add_argument("--profile", action="store_true", help="list the slowest kernels of training")
    parser.add_argument("--output", type=Path, default=RESULTS / "true-on-policy-h200.json")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    require_kernels(parser, quick=args.quick)
    model = "tiny-cpu" if args.quick else args.model
    vocab = SHAPES[model]["vocab_size"]
    workloads = {"": WORKLOADS["math"], "_256_requests": WORKLOADS["medium"]}
    batches = {"": make_batch(272, vocab), "_8k_tokens": long_batch(8, 8192, vocab)}
    if args.quick:
        workloads = dict.fromkeys(workloads, Workload(prompts=1, samples=2, prompt_tokens=8, median=2, longest=2))
        batches = {"": make_batch(1, vocab), "_8k_tokens": long_batch(1, PROMPT + 2, vocab)}

    warnings.filterwarnings("ignore")
    device.setup_process()  # This must run before megatron-core is imported.
    from megatron_rollout.distributed.parallel import init_megatron, init_world

    init_world(dist.HashStore(), rank=0, world_size=1)
    init_megatron()
    speeds = {}
    with tempfile.TemporaryDirectory() as directory:
        checkpoint = str(write_checkpoint(model, Path(directory)))
        parts = {}
        for size, work in workloads.items():
            for mode in ("exact", "default"):
                parts[f"rollout{size} {mode}"] = functools.partial(
                    rollout_speed, checkpoint, vocab, work, exact=mode == "exact", quick=args.quick
                )
        for size, batch in batches.items():
            for mode in ("exact", "recompute") if size else ("exact", "recompute", "keep"):
                parts[f"training{size} {mode}"] = functools.partial(
                    training_speed, checkpoint, batch, mode=mode, profile=args.profile
                )
        for name, part in parts.items():
            speeds[name] = part()
            print(f"{name}: {speeds[name]:.1f} tokens/s", flush=True)
            gc.collect()  # Reference cycles keep the model's memory, which the next part needs.
            device.release_cached_memory()

    def ratio(part: str, against: str) -> float:
        return round(speeds[f"{part} exact"] / speeds[f"{part} {against}"], 3)

    result = {
        **{f"rollout_ratio{size}": ratio(f"rollout{size}", "default") for size in workloads},
        **{f"training_ratio{size}": ratio(f"training{size}", "recompute") for size in batches},
        "training_ratio_without_recompute": ratio("training", "keep"),
        "tokens_per_s": {name: round(speed, 1) for name, speed in speeds.items()},
        "model": model,
        "machine": machine(),
        "commit": commit(),
    }
    if not args.quick:
        args.output.write_text(json.dumps(result, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
