"""Greedy tokens and logprobs match transformers for every model family and parallel layout."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from tiny_models import FAMILIES, MIXTURES, OTHERS

LOGPROB_TOLERANCE = 1e-4


def _greedy_case(rank: int, world: int, checkpoint: str, tp: int, pp: int, sp: bool = False) -> dict[str, Any]:
    from megatron_ranks import build_rank, drain
    from tiny_models import likeliest, load_reference, logprobs, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, tp=tp, pp=pp, sequence_parallel=sp).engine
    prompts = random_prompts(12)
    for i, prompt in enumerate(prompts):
        engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(temperature=0, max_new_tokens=16)))
    scored = SamplingParams(temperature=0.6, max_new_tokens=0, prompt_logprobs=True)
    engine.add(GenerationRequest("scored", tuple(prompts[3]), scored))
    outputs = drain(engine)
    scores = outputs.pop("scored")
    if rank:
        return {"tokens": [outputs[str(i)].output_ids for i in range(len(prompts))]}
    model = load_reference(checkpoint)
    wrong, worst = [], 0.0
    for i, prompt in enumerate(prompts):
        output = outputs[str(i)]
        if len(output.output_ids) != 16 or list(output.output_ids) != likeliest(model, prompt, list(output.output_ids)):
            wrong.append(i)
        expected = logprobs(model, prompt, list(output.output_ids))
        worst = max(worst, *(abs(a - b) for a, b in zip(output.logprobs, expected, strict=True)))
    expected = logprobs(model, prompts[3][:1], prompts[3][1:], 0.6)
    assert scores.prompt_logprobs is not None and scores.prompt_logprobs[0] is None and scores.output_ids == ()
    worst = max(worst, *(abs(a - b) for a, b in zip(scores.prompt_logprobs[1:], expected, strict=True)))
    tokens = [outputs[str(i)].output_ids for i in range(len(prompts))]
    return {"wrong": wrong, "worst": worst, "tokens": tokens, "reasons": {o.finish_reason for o in outputs.values()}}


@pytest.mark.parametrize(
    "family",
    [*FAMILIES, *(pytest.param(one, marks=pytest.mark.e2e) for one in sorted({*MIXTURES, *OTHERS} - {*FAMILIES}))],
)
def test_greedy_output_matches_transformers(one_rank: RankPool, checkpoints: dict[str, Path], family: str) -> None:
    (result,) = one_rank.run(_greedy_case, str(checkpoints[family]), 1, 1)
    assert result["wrong"] == []
    assert result["worst"] <= LOGPROB_TOLERANCE
    assert result["reasons"] == {"length"}


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "tp", "pp", "sp"),
    [("llama", 2, 1, False), ("qwen2", 1, 2, False), ("qwen3", 2, 1, True), ("qwen3-tied", 1, 2, False)]
    + [("qwen3_moe", 2, 1, False), ("qwen2_moe", 2, 1, True), ("mixtral", 1, 2, False), ("glm4_moe", 2, 1, True)]
    + [("deepseek_v3", 2, 1, False), ("glm4_moe_lite", 2, 1, True), ("glm4", 2, 1, True)]
    + [("glm4_moe_lite", 1, 2, False), ("glm", 2, 1, True), ("qwen3_5_text-one", 2, 1, False)]
    + [("qwen3_next", 2, 1, True), ("qwen3_5_text", 2, 1, False)],
)
def test_greedy_output_on_two_ranks_matches_transformers(
    two_ranks: RankPool, checkpoints: dict[str, Path], family: str, tp: int, pp: int, sp: bool
) -> None:
    first, second = two_ranks.run(_greedy_case, str(checkpoints[family]), tp, pp, sp)
    assert first["wrong"] == []
    assert first["worst"] <= LOGPROB_TOLERANCE
    assert first["tokens"] == second["tokens"], "the ranks of a cell sample the same tokens"


def _weights_case(rank: int, world: int, checkpoint: str) -> dict[str, str]:
    from refit_ranks import Layout, checksums, rollout_of

    return checksums(rollout_of(checkpoint, Layout(tp=world), load=True))


@pytest.mark.slow
def test_kv_heads_are_replicated_when_tp_exceeds_them(
    one_rank: RankPool, four_ranks: RankPool, checkpoints: dict[str, Path]
) -> None:
    checkpoint = str(checkpoints["qwen2"])  # This model has two KV heads.
    first, *others = four_ranks.run(_greedy_case, checkpoint, 4, 1, True)
    assert first["wrong"] == [] and first["worst"] <= LOGPROB_TOLERANCE
    assert all(other["tokens"] == first["tokens"] for other in others)
    assert four_ranks.run(_weights_case, checkpoint) == 4 * one_rank.run(_weights_case, checkpoint)
