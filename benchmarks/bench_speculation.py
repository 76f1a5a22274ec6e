"""Acceptance and speed of speculative decoding. Each part updates its entries in --output.

    python benchmarks/bench_speculation.py ngram --prompts gsm8k/test.jsonl
    python benchmarks/bench_speculation.py mtp
    python benchmarks/bench_speculation.py speed      # needs a GPU
    python benchmarks/bench_speculation.py --quick    # mtp and speed with tiny sizes, on a CPU

`ngram` measures tokens per step with suffix drafts on SmolLM2-135M-Instruct. `mtp` trains a tiny model with an MTP head and
measures the same. Both sample groups of 8 at temperature 1 with three drafts per step.

`speed` runs the `math` workload on an engine of the Qwen3-4B shape with a full-size MTP layer. Its weights are random, so
acceptance is SIMULATED: all drafts are computed and verified, and then a coin decides. `speedup` is with 2 tokens per step,
and `worst` is with the random head's real, useless drafts. Both are relative to an engine without speculative decoding.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from result_file import machine
from rollout_workloads import WARMUPS, WORKLOADS, Workload, conversations
from shapes import write_config

from megatron_rollout import device
from megatron_rollout.config import EngineConfig
from megatron_rollout.types import DraftCounts, GenerationRequest, RolloutSpec, SamplingParams

Figures = dict[str, Any]


def generate(engine: Any, requests: list[GenerationRequest]) -> Figures:
    """Run all requests at once, and return throughput and acceptance."""
    engine.drop_prefix_cache()
    gc.freeze()  # A server does so too.
    start, outputs = time.perf_counter(), []
    for request in requests:
        engine.check(request)
        engine.add(request)
    while engine.has_work:
        outputs += engine.step().finished
    tokens, drafts = sum(len(o.output_ids) for o in outputs), sum((o.drafts for o in outputs), DraftCounts())
    figures = {
        "samples": len(outputs),
        "tokens": tokens,
        "tokens_per_s": round(tokens / (time.perf_counter() - start), 1),
        "tokens_per_step": round(drafts.tokens_per_step, 3),
        "drafts_per_step": round(drafts.proposed / max(1, drafts.steps), 3),
    }
    print(figures, flush=True)
    return figures


def acceptance(checkpoint: str | Path, prompts: list[list[int]], tokens: int, **settings: Any) -> Figures:
    """Sample 8 answers of at most `tokens` tokens to each prompt."""
    from megatron_rollout.rank.rollout_rank import RolloutRank

    settings |= dict(speculative_adaptive=False, buffer_size_gb=2.0, max_sequence_length=1024, num_cuda_graphs=4)
    engine = RolloutRank(RolloutSpec(str(checkpoint), EngineConfig.for_device(device.device().type, **settings))).engine
    sampling = SamplingParams(max_new_tokens=tokens)
    figures = generate(
        engine, [GenerationRequest(str(i), tuple(prompts[i // 8]), sampling) for i in range(8 * len(prompts))]
    )
    del figures["tokens_per_s"]  # This engine is not warmed up.
    return figures


def ngram(args: argparse.Namespace, directory: Path) -> Figures:
    from huggingface_hub import snapshot_download
    from transformers import AutoTokenizer

    path = (
        args.model
        if Path(args.model).is_dir()
        else snapshot_download(args.model, allow_patterns=["*.json", "*.safetensors"])
    )
    questions = [json.loads(line)["question"] for line in args.prompts.read_text().splitlines()[:64]]
    chats = [[{"role": "user", "content": question}] for question in questions]
    prompts = AutoTokenizer.from_pretrained(path).apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    run = acceptance(path, prompts, 512, speculative_algorithm="ngram")
    return {"tokens_per_step": {"ngram": run["tokens_per_step"]}, "runs": {"ngram": run}}


def mtp(args: argparse.Namespace, directory: Path) -> Figures:
    from tiny_mtp import train

    held_out, losses = train(directory, steps=5 if args.quick else 1000)
    prompts = [held_out[100 * i : 100 * i + 16] for i in range(2 if args.quick else 64)]
    runs = {
        name: acceptance(directory, prompts, 48, speculative_algorithm="mtp", sampling_noise=noise) | losses
        for name, noise in (("mtp", "uniform"), ("mtp_gumbel", "gumbel"))
    }
    return {"tokens_per_step": {name: run["tokens_per_step"] for name, run in runs.items()}, "runs": runs}


def speed(args: argparse.Namespace, directory: Path) -> Figures:
    from megatron_rollout.engine.engine import Engine
    from megatron_rollout.model.build import build_model, randomize, transformer_config
    from megatron_rollout.model.families import MTPNames
    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.model.mtp import MTPHead

    a, scale = read_architecture(write_config("tiny-cpu" if args.quick else args.shape, directory)), args.scale
    a = replace(a, family=replace(a.family, mtp=a.family.mtp or MTPNames()))
    config = EngineConfig.for_device(device.device().type, max_sequence_length=a.max_positions)
    config = config if args.quick else replace(config, buffer_size_gb=48.0)
    model = build_model(
        a, transformer_config(a, dtype=getattr(torch, config.dtype)), max_sequence_length=a.max_positions
    )
    head = MTPHead(a, model)
    randomize(torch.nn.ModuleList([model, head]), seed=0)

    def run(engine: Engine, work: Workload, scale: float) -> Figures:
        def request(number: int, prompt: list[int], rng: random.Random) -> GenerationRequest:
            sampling = SamplingParams(max_new_tokens=max(1, round(work.answer_length(rng) * scale)), ignore_eos=True)
            return GenerationRequest(str(number), tuple(prompt), sampling)

        starts = conversations(work, vocab=a.vocab_size, seed="math0", scale=scale)
        return generate(engine, [request(number, *start) for number, start in enumerate(starts)])

    # Each draft is accepted with the probability p for which 1 + p + ... + p^drafts = 2.
    p, runs = float(np.roots([1] * args.drafts + [-1]).real.max()), {}
    for algorithm, names in (("mtp", ("simulated", "useless")), (None, ("plain",))):
        settings = replace(config, speculative_algorithm=algorithm, speculative_num_steps=args.drafts)
        engine: Any = Engine(model, a, settings, groups=model.pg_collection, mtp=head)
        for name in names:
            if name == "simulated":
                engine.runner.matches = lambda sampled, drafts: torch.rand(drafts.shape, device=drafts.device) < p
            elif name == "useless":
                del engine.runner.matches
            if name == names[0]:
                run(engine, WARMUPS[0], 0.01 if args.quick else 1.0)
            runs[name] = run(engine, WORKLOADS["math"], 0.005 if args.quick else scale)
        del engine
        gc.unfreeze()
        gc.collect()
    speedup, worst = (runs[name]["tokens_per_s"] / runs["plain"]["tokens_per_s"] for name in ("simulated", "useless"))
    method = {"acceptance": "simulated", "shape": args.shape, "most_drafts": args.drafts, "scale": scale}
    return {"speedup": round(speedup, 3), "worst": round(worst, 3), "speed_method": method, "runs": runs}


def main() -> None:
    parts = {part.__name__: part for part in (ngram, mtp, speed)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", choices=parts, help="default: mtp and speed")
    parser.add_argument("--prompts", type=Path, help="for ngram: JSON lines with a `question`; the first 64 are used")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="for ngram: a name or directory")
    parser.add_argument("--shape", default="qwen3-4b", help="for speed: a name in shapes.py")
    parser.add_argument("--drafts", type=int, default=2, help="for speed: --speculative-num-steps")
    parser.add_argument("--scale", type=float, default=1.0, help="for speed: a factor on the workload's lengths")
    parser.add_argument("--output", type=Path, default=Path(__file__).parent / "results" / "speculation.json")
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    if args.part == "ngram" and not args.prompts:
        parser.error("ngram needs --prompts, for example the test.jsonl of GSM8K")
    device.setup_process()
    from megatron_rollout.distributed.parallel import init_megatron, init_world

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    for name in [args.part] if args.part else ["mtp", "speed"]:
        with tempfile.TemporaryDirectory() as directory:
            result = parts[name](args, Path(directory)) | {"machine": {name: machine()}}
        print(json.dumps(result))
        if not args.quick:
            kept = json.loads(args.output.read_text()) if args.output.exists() else {}
            kept |= {key: kept.get(key, {}) | new if isinstance(new, dict) else new for key, new in result.items()}
            args.output.write_text(json.dumps(kept, indent=1) + "\n")


if __name__ == "__main__":
    main()
