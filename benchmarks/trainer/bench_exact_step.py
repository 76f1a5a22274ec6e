"""How long a whole step takes with --true-on-policy on one GPU, divided by the time without it.

    python -m benchmarks.trainer.bench_exact_step [--model qwen3.5-4b] [--workload code] [--quick]

A step generates a workload of bench_rollouts.py in the engine, computes the old logprobs of those samples in the built-in
trainer, and runs its forward and backward passes, with full recomputation. It leaves out the optimizer and the weight
update, which the option does not change. The target of `step_ratio` is at most 1.2, and `largest_difference` must be 0.

Without the option, the built-in trainer computes Gated DeltaNet in plain torch. slime and Miles use the faster fla, so
their ratio is higher. `recurrence_ms` has one layer's time between its projections for a sample of 8,192 tokens: with the
exact kernels, in torch, and with fla's chunked recurrence if that is installed.

The last line is JSON. A run on a GPU without --quick also writes it to --output. On a CPU, --quick only rehearses the
script in Triton's interpreter, and its ratios mean nothing.
"""

from __future__ import annotations

import argparse
import functools
import gc
import json
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks import RESULTS
from benchmarks.quick import QUICK_SETTINGS, quick_shape
from benchmarks.result_file import commit, machine
from benchmarks.server.rollout_workloads import WORKLOADS, Workload, conversations
from benchmarks.shapes import SHAPES, write_checkpoint
from benchmarks.trainer.bench_training import Batch, seconds
from benchmarks.trainer.bench_true_on_policy import require_kernels
from megatron_rollout.runtime import device


def generate(checkpoint: str, vocab: int, work: Workload, *, exact: bool, quick: bool) -> tuple[float, Batch]:
    """Return the seconds of a rollout, after a warm-up with short answers, and its samples as a training batch."""
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

    sizes = QUICK_SETTINGS if quick else {"buffer_size_gb": 60.0}
    length = work.prompt_tokens + work.longest + 1
    config = EngineConfig.for_device(device.device().type, max_sequence_length=length, true_on_policy=exact, **sizes)
    engine, outputs = RolloutRank(RolloutSpec(checkpoint, config)).engine, []

    def finish() -> None:
        while engine.has_work:
            outputs.extend(engine.step().finished)

    for seed, longest in (("warm-up", min(16, work.longest)), ("step", work.longest)):
        outputs.clear()
        for number, (prompt, rng) in enumerate(conversations(work, vocab=vocab, seed=seed, scale=1.0)):
            wanted = min(longest, max(1, round(work.answer_length(rng))))
            sampling = SamplingParams(max_new_tokens=wanted, ignore_eos=True, seed=number)
            engine.add(GenerationRequest(f"{seed}-{number}", tuple(prompt), sampling))
        taken = seconds(finish)
    responses = [len(output.output_ids) for output in outputs]
    return taken, {
        "tokens": [[*output.prompt_ids, *output.output_ids] for output in outputs],
        "response_lengths": responses,
        "rollout_log_probs": [list(output.logprobs) for output in outputs],
        "weights": [[1 / sum(responses)] * count for count in responses],
        "advantages": [[0.3] * count for count in responses],
    }


def train(checkpoint: str, batch: Batch, *, exact: bool) -> tuple[dict[str, float], dict[str, Any]]:
    """Return the seconds of the trainer's two parts of a step, and its figures that are not a part of the step."""
    from trainer_hooks.trainer.step.driver import TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    spec = TrainSpec(
        checkpoint,
        dtype="bfloat16" if device.on_gpu() else "float32",
        use_dynamic_batch_size=True,
        max_tokens_per_gpu=9216,
        max_sequence_length=max(map(len, batch["tokens"])),
        true_on_policy=exact,
    )
    trainer, logprobs = TrainerRank(spec), []
    if not exact:
        vars(trainer.model.config).update(
            recompute_granularity="full", recompute_method="uniform", recompute_num_layers=1
        )
    warm_up = {name: column[:24] for name, column in batch.items()}
    trainer.logprobs(warm_up)
    trainer.forward_backward(warm_up)
    times = {
        "old_logprobs": seconds(lambda: logprobs.extend(trainer.logprobs(batch))),
        "training": seconds(lambda: trainer.forward_backward(batch)),
    }
    rollout = torch.tensor([logprob for row in batch["rollout_log_probs"] for logprob in row])
    figures: dict[str, Any] = {"largest_difference": float((torch.cat(logprobs).cpu() - rollout).abs().max())}
    if exact and trainer.architecture.delta:
        figures["recurrence_ms"] = recurrence_ms(trainer.model, 8192 if device.on_gpu() else 8)
    return times, figures


@torch.no_grad()
def recurrence_ms(model: Any, tokens: int) -> dict[str, float]:
    """Return the milliseconds of the first layer's Gated DeltaNet between its projections, by implementation."""
    from megatron_rollout.kernels.gated_delta import gated_delta, has_chunked_kernels
    from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
    from megatron_rollout.model.exact.weights import RecurrentWeights, read_weights

    layer = model.decoder.layers[0]
    weights = read_weights(layer, model.architecture)
    assert isinstance(weights, RecurrentWeights)
    heads = weights.heads(0, 1)
    x = torch.randn(tokens, len(heads.in_proj)).to(heads.in_proj)
    plan = upload_plan(recurrent_plan([tokens]), x.device)
    history, states, *ring = heads.empty_cache(1)
    kernels = functools.partial(gated_delta, heads, x, history, states, plan, 1, ring=ring, eps=heads.eps)
    ways: dict[str, Callable[[], object]] = {"exact": kernels, "torch": lambda: layer.self_attention.extend(x, None)}
    if device.on_gpu() and has_chunked_kernels():
        plan["after_chunks"] = plan["state_requests"].new_tensor([0, -tokens, 0, 0, 0, 0])
        ways["fla"] = functools.partial(kernels, [(0, tokens, -1, 0, -1, 0)])
    return {name: round(1000 * min(seconds(way) for _ in range(3)), 2) for name, way in ways.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=SHAPES, default="qwen3.5-4b")
    parser.add_argument("--workload", choices=WORKLOADS, default="code")
    parser.add_argument("--output", type=Path, default=RESULTS / "exact-step-h200.json")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    require_kernels(parser, quick=args.quick)
    model, work = args.model, WORKLOADS[args.workload]
    if args.quick:
        model, work = quick_shape(model), Workload(prompts=1, samples=2, prompt_tokens=8, median=2, longest=2)

    warnings.filterwarnings("ignore")
    device.setup_process()  # This must run before megatron-core is imported.
    from megatron_rollout.distributed.parallel import init_megatron, init_world

    def release_memory() -> None:
        gc.collect()  # Reference cycles keep the model's memory, which the next part needs.
        device.release_cached_memory()

    init_world(dist.HashStore(), rank=0, world_size=1)
    init_megatron()
    times, figures = {}, {}
    with tempfile.TemporaryDirectory() as directory:
        checkpoint = str(write_checkpoint(model, Path(directory)))
        for mode, exact in (("exact", True), ("usual", False)):
            rollout, batch = generate(checkpoint, SHAPES[model]["vocab_size"], work, exact=exact, quick=args.quick)
            print(f"{mode}: the rollout took {rollout:.1f} s", flush=True)
            release_memory()
            training, figures[mode] = train(checkpoint, batch, exact=exact)
            times[mode] = {"rollout": rollout} | training
            print(f"{mode}: {times[mode]} {figures[mode]}", flush=True)
            release_memory()
    result = {
        "step_ratio": round(sum(times["exact"].values()) / sum(times["usual"].values()), 3),
        **figures["exact"],
        "largest_difference_without_the_option": figures["usual"]["largest_difference"],
        "seconds": {mode: {part: round(taken, 2) for part, taken in parts.items()} for mode, parts in times.items()},
        "model": model,
        "workload": args.workload,
        "machine": machine(),
        "commit": commit(),
    }
    if not args.quick:
        args.output.write_text(json.dumps(result, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
