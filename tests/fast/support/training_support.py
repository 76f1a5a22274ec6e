"""Batches and trainer ranks for tests of training steps."""

from __future__ import annotations

from typing import Any

TOLERANCE = 1e-5


def _batch(samples: int, *, per_token: bool) -> dict[str, Any]:
    """Return a batch with uneven lengths, one empty response and one fully masked sample."""
    import random

    from megatron_rollout.sharding.split import normalisation
    from trainer_hooks.trainer.step.losses import loss_weights

    rng = random.Random(3)
    prompts = [rng.randint(2, 9) for _ in range(samples)]
    responses = [rng.randint(1, 12) for _ in range(samples)]
    responses[samples // 2] = 0
    masks = [[1] * n for n in responses]
    masks[-1] = [0] * responses[-1]
    data: dict[str, Any] = {
        "tokens": [[rng.randrange(120) for _ in range(p + r)] for p, r in zip(prompts, responses, strict=True)],
        "response_lengths": responses,
        "loss_masks": masks,
        "advantages": [[(-1.0) ** i * (1 + i / 10)] * n for i, n in enumerate(responses)],
        "log_probs": [[-3.0 - 0.1 * i] * n for i, n in enumerate(responses)],
        "rollout_log_probs": [[-3.0] * n for n in responses],
        "rollout_ids": list(range(samples)),
        "sample_indices": list(range(samples)),
    }
    counts = normalisation(data)
    weights = loss_weights(
        masks,
        calculate_per_token_loss=per_token,
        global_tokens=counts.num_tokens,
        global_rollouts=counts.num_rollouts,
        rollout_mask_sums=counts.rollout_mask_sums,
    )
    return data | {"weights": [w.tolist() for w in weights]}


def _trainer(checkpoint: str, *, tp: int = 1, pp: int = 1, cp: int = 1, **spec: Any) -> Any:
    from megatron.core.inference.utils import InferenceMode
    from megatron_ranks import use_layout

    from trainer_hooks.trainer.step.driver import OptimizerSpec, TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    use_layout(tp, pp, cp)
    InferenceMode.unset_active()  # An earlier test's engine may have left it active.
    options: dict[str, Any] = dict(temperature=0.7, optimizer=OptimizerSpec(lr=1e-3), max_sequence_length=128)
    return TrainerRank(TrainSpec(checkpoint, tp=tp, pp=pp, cp=cp, **options | spec))


def _whole_gradient(trainer: Any) -> Any:
    import torch

    return torch.cat([g.flatten().double() for g in trainer.gradients()])


def _other_experts(trainer: Any, data: dict[str, Any]) -> dict[str, Any]:
    """Return `data` with random routed experts for routing replay."""
    import numpy as np

    rng, experts = np.random.default_rng(7), trainer.architecture.experts
    layers = np.arange(experts.num_experts, dtype=np.int32) * np.ones((trainer.architecture.num_layers, 1), np.int32)
    drawn = [rng.permuted([layers] * (len(t) - 1), axis=-1)[..., : experts.top_k] for t in data["tokens"]]
    return data | {"rollout_routed_experts": drawn}
