"""Repetition, frequency and presence penalties, and `min_new_tokens`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from dist_utils import RankPool

LOGPROB_TOLERANCE = 1e-4


def _penalties_case(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from collections import Counter

    from megatron_ranks import build_rank, drain
    from tiny_models import greedy, load_reference, logprobs, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint).engine
    model, prompts, wrong = load_reference(checkpoint), random_prompts(6), []

    def add(name: str, prompt: list[int], **params: Any) -> None:
        engine.add(
            GenerationRequest(name, tuple(prompt), SamplingParams(**dict(temperature=0, max_new_tokens=24) | params))
        )

    def expected(
        prompt: list[int], output: list[int], repetition: float = 1, frequency: float = 0, presence: float = 0
    ) -> list[int]:
        """Return the greedy token at each position of `output`, with penalties for the preceding tokens."""
        import torch

        with torch.no_grad():
            scores = model(torch.tensor([[*prompt, *output]])).logits[0, len(prompt) - 1 : -1]
        for place, logits in enumerate(scores):
            for token, count in Counter(output[:place]).items():
                penalised = logits[token] / repetition if logits[token] > 0 else logits[token] * repetition
                logits[token] = penalised - frequency * count - presence
        return scores.argmax(-1).tolist()

    kinds: dict[str, dict[str, float]] = {
        "none": {},
        "repetition": {"repetition": 1.3},
        "frequency": {"frequency": 0.7},
        "presence": {"presence": 2.0},
        "all": {"repetition": 1.1, "frequency": 0.2, "presence": -0.5},
    }
    for i, prompt in enumerate(prompts):
        for kind, strengths in kinds.items():
            add(f"{kind}{i}", prompt, **{f"{name}_penalty": value for name, value in strengths.items()})
    outputs = drain(engine)
    for i, prompt in enumerate(prompts):
        for kind, strengths in kinds.items():
            ids = list(outputs[f"{kind}{i}"].output_ids)
            if len(ids) != 24 or ids != expected(prompt, ids, **strengths):
                wrong.append(f"{kind}{i}")
    output = outputs["all0"]
    scores = logprobs(model, prompts[0], list(output.output_ids))
    first = greedy(model, prompts[0], 24)
    stop = first[3]
    add("short", prompts[0], stop_token_ids=(stop,))
    add("long", prompts[0], stop_token_ids=(stop,), min_new_tokens=10)
    partial = GenerationRequest(
        "resumed", tuple(prompts[0]), SamplingParams(temperature=0, max_new_tokens=24, frequency_penalty=0.7)
    )
    half = outputs["frequency0"]
    engine.add(
        replace(partial, output_ids=half.output_ids[:10], logprobs=half.logprobs[:10], weight_versions=((0, 0),))
    )
    ended = drain(engine)
    return {
        "wrong": wrong,
        "worst": max(abs(a - b) for a, b in zip(output.logprobs, scores, strict=True)),
        "short": len(ended["short"].output_ids) <= 4,
        "long": stop not in ended["long"].output_ids[:10] and len(ended["long"].output_ids) >= 10,
        "resumed": ended["resumed"].output_ids == half.output_ids,
        "left": engine.sampler.penalties._samples,
    }


def test_penalties_change_the_tokens_but_not_their_logprobs(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    (result,) = one_rank.run(_penalties_case, str(checkpoints["qwen3"]))
    assert result["wrong"] == []
    assert result["worst"] <= LOGPROB_TOLERANCE
    assert result["short"] and result["long"] and result["resumed"]
    assert result["left"] == {}
