"""Measure the peak memory of scoring a long prompt with top-k logprobs: a narrow model with a real vocabulary."""

from __future__ import annotations

import argparse
import resource

import torch
from bench_lora import start_rank
from shapes import SHAPES

from megatron_rollout import device
from megatron_rollout.config import EngineConfig
from megatron_rollout.types import GenerationRequest, PromptScoring, SamplingParams


def peak_gb() -> float:
    resident = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return (torch.cuda.max_memory_allocated() if device.on_gpu() else resident) / 1e9


def main() -> None:
    narrow = dict(num_hidden_layers=1, hidden_size=32, intermediate_size=64, num_attention_heads=2, vocab_size=151936)
    SHAPES["narrow"] = SHAPES["tiny-cpu"] | narrow
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=SHAPES, default="narrow")
    parser.add_argument("--tokens", type=int, default=32768)
    parser.add_argument("--top-k", type=int, default=16)
    args = parser.parse_args()
    config = EngineConfig.for_device("cuda" if device.on_gpu() else "cpu", max_sequence_length=args.tokens)
    engine = start_rank(args.model, config).engine
    sampling = SamplingParams(max_new_tokens=0, prompt_logprobs=True, prompt_scoring=PromptScoring(top_k=args.top_k))
    before = peak_gb()
    engine.add(GenerationRequest("prompt", tuple(i % 1000 for i in range(args.tokens)), sampling))
    while not (finished := engine.step().finished):
        pass
    (output,) = finished
    print(f"{len(output.prompt_top_ids) // 4} top logprobs; the peak memory grew by {peak_gb() - before:.2f} GB")


if __name__ == "__main__":
    main()
