"""What --true-on-policy costs on one GPU: its throughput divided by that without it, for rollouts and for training.

    python benchmarks/bench_true_on_policy.py [--model qwen3-4b] [--profile] [--quick]

`rollout_ratio` is for the `math` workload of bench_rollouts.py, in the engine without HTTP. `training_ratio` is for the
forward and backward passes of the built-in trainer, against full activation recomputation, which most scripts of slime use.
`training_ratio_without_recompute` is against keeping the activations. The targets of the first two are 0.85.

The last line is JSON. A run on a GPU without --quick also writes it to --output. On a CPU, --quick only rehearses the
script in Triton's interpreter, and its ratios mean nothing.
"""

from __future__ import annotations

import argparse
import functools
import gc
import json
import runpy
import statistics
import tempfile
import warnings
from dataclasses import replace
from pathlib import Path

import torch.distributed as dist
from bench_training import LONGEST, PROMPT, make_batch, print_profile, seconds
from result_file import commit, machine
from rollout_workloads import WORKLOADS, Workload, conversations
from shapes import SHAPES, write_checkpoint

from megatron_rollout import device

HERE = Path(__file__).parent


def rollout_speed(checkpoint: str, vocab: int, work: Workload, *, exact: bool) -> float:
    """Return generated tokens per second, after a warm-up with short answers."""
    from megatron_rollout.config import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

    sizes = {"buffer_size_gb": 40.0} if device.on_gpu() else {}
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


def training_speed(checkpoint: str, vocab: int, samples: int, *, mode: str, profile: bool) -> float:
    """Return trained tokens per second. `mode` is "exact", "recompute" or "keep"."""
    from trainer_hooks.trainer.step.driver import TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    spec = TrainSpec(
        checkpoint,
        dtype="bfloat16" if device.on_gpu() else "float32",
        use_dynamic_batch_size=True,
        max_tokens_per_gpu=9216,
        max_sequence_length=LONGEST + PROMPT,
        true_on_policy=mode == "exact",
    )
    trainer, batch = TrainerRank(spec), make_batch(samples, vocab)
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
    parser.add_argument("--output", type=Path, default=HERE / "results" / "true-on-policy-h200.json")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    if not device.on_gpu():
        if not args.quick:
            parser.error("this needs a GPU; --quick rehearses it on a CPU")
        runpy.run_path(str(HERE.parent / "tests/fast/support/true_on_policy.py"))["use_interpreter"]()
    model, work, samples = args.model, WORKLOADS["math"], 272
    if args.quick:
        model, work, samples = "tiny-cpu", replace(work, prompts=1, samples=2, prompt_tokens=8, median=2, longest=2), 1

    warnings.filterwarnings("ignore")
    device.setup_process()  # This must run before megatron-core is imported.
    from megatron_rollout.distributed.parallel import init_megatron, init_world

    init_world(dist.HashStore(), rank=0, world_size=1)
    init_megatron()
    speeds = {}
    with tempfile.TemporaryDirectory() as directory:
        given = str(write_checkpoint(model, Path(directory))), SHAPES[model]["vocab_size"]
        parts = {
            f"rollout {name}": functools.partial(rollout_speed, *given, work, exact=name == "exact")
            for name in ("exact", "default")
        }
        for mode in ("exact", "recompute", "keep"):
            parts[f"training {mode}"] = functools.partial(
                training_speed, *given, samples, mode=mode, profile=args.profile
            )
        for name, part in parts.items():
            speeds[name] = part()
            print(f"{name}: {speeds[name]:.1f} tokens/s", flush=True)
            gc.collect()  # Reference cycles keep the model's memory, which the next part needs.
            device.release_cached_memory()
    result = {
        "rollout_ratio": round(speeds["rollout exact"] / speeds["rollout default"], 3),
        "training_ratio": round(speeds["training exact"] / speeds["training recompute"], 3),
        "training_ratio_without_recompute": round(speeds["training exact"] / speeds["training keep"], 3),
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
