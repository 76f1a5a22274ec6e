"""With --true-on-policy on a GPU, rollout and training logprobs are bitwise equal."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from engine_support import finish, prompts

from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams

TEMPERATURES = (1.0, 0.7, 1.3)

pytestmark = pytest.mark.timeout(600)


def test_logprobs_of_ten_thousand_tokens_are_bitwise_equal(world: None, tmp_path: Path) -> None:
    """One model trains and generates. Requests arrive in waves, and the trainer batches them differently."""
    from shapes import write_checkpoint

    from megatron_rollout.config import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import RolloutSpec
    from trainer_hooks.trainer.step.driver import TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    checkpoint = str(write_checkpoint("0.5b", tmp_path))
    trainer = TrainerRank(TrainSpec(checkpoint, dtype="bfloat16", max_sequence_length=1024, true_on_policy=True))
    config = EngineConfig.for_device(
        "cuda", max_sequence_length=1024, max_requests=64, buffer_size_gb=4.0, num_cuda_graphs=4, true_on_policy=True
    )
    rank = RolloutRank(RolloutSpec(checkpoint, config), model=trainer.model)
    texts, sent = prompts(96, rank.architecture.vocab_size, longest=400), 0
    outputs: dict[str, GenerationOutput] = {}
    began = time.monotonic()
    for wave in (1, 40, 7, 48):
        for text in texts[sent : sent + wave]:
            sampling = SamplingParams(
                temperature=TEMPERATURES[sent % 3], max_new_tokens=60 + sent, ignore_eos=True, seed=sent
            )
            rank.engine.add(GenerationRequest(str(sent), text, sampling))
            sent += 1
        for _ in range(20):
            outputs |= {o.request_id: o for o in rank.engine.step().finished}
    outputs |= finish(rank.engine)
    seconds = time.monotonic() - began
    rank.engine.suspend()
    tokens = sum(len(o.output_ids) for o in outputs.values())
    print(f"{tokens} tokens, {tokens / seconds:.0f} tokens/s")
    assert tokens >= 10_000

    spec = trainer.spec
    cuts: list[dict[str, Any]] = [
        {"use_dynamic_batch_size": True, "max_tokens_per_gpu": 8192},
        {"micro_batch_size": 5, "qkv_format": "bshd"},
    ]
    for t, temperature in enumerate(TEMPERATURES):
        mine = [outputs[str(i)] for i in range(t, sent, 3)]
        shard = {
            "tokens": [[*o.prompt_ids, *o.output_ids] for o in mine],
            "response_lengths": [len(o.output_ids) for o in mine],
        }
        for cut in cuts:
            trainer.spec = replace(spec, temperature=temperature, **cut)
            for output, recomputed in zip(mine, trainer.logprobs(shard), strict=True):
                difference = (torch.tensor(output.logprobs) - recomputed).abs().max()
                assert float(difference) == 0.0, (temperature, cut, output.request_id)
