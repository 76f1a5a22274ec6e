"""What an FP8 KV cache adds to the difference between the logprobs of rollout and training, with real weights.

    python -m benchmarks.server.bench_fp8_cache [--model HuggingFaceTB/SmolLM2-135M-Instruct] [--tokens 64]

The same questions are answered at temperature 1 with each type of cache, in float32 on a CPU and in bfloat16 on a GPU.
The forward pass of training then scores the answers. The last line is JSON with the mean and the largest absolute
difference per token, and `kl`, the k3 estimate of the KL divergence from the rollout's distribution to training's.
"""

from __future__ import annotations

import argparse
import json

import torch

from megatron_rollout.runtime import device

_QUESTIONS = (
    "A train covers 180 km in 2.5 hours. How long does it need for 450 km? Reason step by step.",
    "Write a Python function that merges two sorted lists, and explain it.",
    "Why is the sky blue?",
    "Tell a story about a lighthouse keeper.",
    "How many primes are there below 50? List them and check each.",
    "Compare TCP and UDP.",
    "Solve 3x + 7 = 2(x - 4) and verify the solution.",
    "Give a recipe for pancakes.",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a directory or a Hub name")
    parser.add_argument("--tokens", type=int, default=64, help="the length of each answer")
    args = parser.parse_args()
    device.setup_process()
    from transformers import AutoTokenizer

    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.model.hub import local_checkpoint
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    checkpoint = local_checkpoint(args.model)
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    chats = [[{"role": "user", "content": question}] for question in _QUESTIONS]
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    results = {}
    for kind in ("auto", "fp8_e4m3"):
        config = EngineConfig.for_device(device.device().type, kv_cache_dtype=kind, max_requests=len(prompts))
        engine = RolloutRank(RolloutSpec(checkpoint, config)).engine
        for seed, prompt in enumerate(prompts):
            sampling = SamplingParams(max_new_tokens=args.tokens, ignore_eos=True, seed=seed)
            engine.add(GenerationRequest(str(seed), tuple(prompt), sampling))
        outputs = []
        while engine.has_work:
            outputs += engine.step().finished
        scored = SamplingParams(max_new_tokens=0, prompt_logprobs=True)
        requests = (GenerationRequest("scored", o.prompt_ids + o.output_ids, scored) for o in outputs)
        scores = [engine.reference_scores(request)["prompt_logprobs"][-args.tokens :] for request in requests]
        ratios = torch.tensor(scores, dtype=torch.float64) - torch.tensor([o.logprobs for o in outputs])
        figures = {"mean": ratios.abs().mean(), "largest": ratios.abs().max(), "kl": (ratios.expm1() - ratios).mean()}
        results[config.cache_dtype] = {name: float(f"{value:.2g}") for name, value in figures.items()}
    print(json.dumps({"tokens": len(prompts) * args.tokens} | results))


if __name__ == "__main__":
    main()
