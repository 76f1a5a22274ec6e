"""The trainer computes the rollout's logprobs again."""

from __future__ import annotations

from pathlib import Path

import pytest
from dist_utils import RankPool
from training_support import _trainer


def _rollout_against_training(rank: int, world: int, checkpoint: str) -> float:
    """Return the largest difference between the rollout's logprobs and those that training recomputes."""
    from dataclasses import replace

    from megatron_ranks import build_rank, drain
    from tiny_models import random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint)
    rollout.engine.suspend()  # Training runs first, and `resume` wakes the engine.
    trainer = _trainer(checkpoint)
    spec = trainer.spec
    worst = 0.0
    for temperature in (0.6, 1.0, 1.3, 0.0):
        rollout.engine.resume()
        for i, prompt in enumerate(random_prompts(8)):
            sampling = SamplingParams(temperature=temperature, max_new_tokens=12, seed=i)
            rollout.engine.add(GenerationRequest(str(i), tuple(prompt), sampling))
        outputs = list(drain(rollout.engine).values())
        rollout.engine.suspend()
        trainer.spec = replace(spec, temperature=temperature)
        shard = {
            "tokens": [[*o.prompt_ids, *o.output_ids] for o in outputs],
            "response_lengths": [len(o.output_ids) for o in outputs],
        }
        for output, recomputed in zip(outputs, trainer.logprobs(shard), strict=True):
            worst = max(worst, *(abs(a - b) for a, b in zip(output.logprobs, recomputed.tolist(), strict=True)))
    return worst


@pytest.mark.parametrize("family", ["qwen3", "qwen3_moe"])
def test_training_recomputes_the_rollouts_logprobs(
    one_rank: RankPool, checkpoints: dict[str, Path], family: str
) -> None:
    (worst,) = one_rank.run(_rollout_against_training, str(checkpoints[family]))
    assert worst <= 1e-4


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen3", "qwen3_moe"])
def test_the_built_in_model_agrees_to_a_millionth(one_rank: RankPool, tmp_path: Path, family: str) -> None:
    """This uses float32 and the usual small weights. The other tests' weights are ten times as large."""
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    characters = "".join(map(chr, range(200, 340)))
    checkpoint = make_checkpoint(tmp_path / family, characters=characters, kind=family, max_positions=128)
    (worst,) = one_rank.run(_rollout_against_training, str(checkpoint))
    assert worst <= 1e-6
