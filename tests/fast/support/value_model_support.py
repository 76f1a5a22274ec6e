"""Build a model and measure its outputs and gradients under different batching schemes."""

from __future__ import annotations

from typing import Any

PACKED: dict[str, Any] = {"micro_batch_size": 4}
PADDED: dict[str, Any] = {"micro_batch_size": 4, "qkv_format": "bshd"}
DYNAMIC: dict[str, Any] = {"use_dynamic_batch_size": True, "max_tokens_per_gpu": 32}
DYNAMIC_PADDED: dict[str, Any] = DYNAMIC | {"qkv_format": "bshd"}


def batch(samples: int = 12, *, seed: int = 3) -> dict[str, Any]:
    """Return a batch of uneven lengths with a fully masked, a partly masked and a one-token response.

    Token 0 is avoided. Its embedding is zero in these checkpoints, which a norm turns into huge gradients, and
    transformers gives it no gradient.
    """
    import random

    rng = random.Random(seed)
    prompts = [rng.randint(2, 9) for _ in range(samples)]
    responses = [rng.randint(2, 12) for _ in range(samples)]
    prompts[1], responses[1] = 1, 1
    masks = [[1.0] * n for n in responses]
    masks[2] = [0.0] * responses[2]
    masks[3][1:2] = [0.0]
    tokens = sum(map(sum, masks))
    return {
        "tokens": [[rng.randrange(1, 120) for _ in range(p + r)] for p, r in zip(prompts, responses, strict=True)],
        "response_lengths": responses,
        "loss_masks": masks,
        "weights": [[m / tokens for m in mask] for mask in masks],
        "returns": [[rng.gauss(0, 1) for _ in range(n)] for n in responses],
        "values": [[rng.gauss(0, 0.3) for _ in range(n)] for n in responses],
        "advantages": [[rng.gauss(0, 1) for _ in range(n)] for n in responses],
        "log_probs": [[rng.gauss(-4, 1) for _ in range(n)] for n in responses],
        "sample_indices": list(range(samples)),
    }


def build(checkpoint: str, role: str = "critic", **spec: Any) -> Any:
    from megatron_ranks import use_layout

    from trainer_hooks.trainer.step.driver import OptimizerSpec, TrainSpec
    from trainer_hooks.trainer.step.training_rank import TrainerRank

    use_layout(spec.get("tp", 1), spec.get("pp", 1), spec.get("cp", 1))
    options: dict[str, Any] = dict(optimizer=OptimizerSpec(lr=1e-3), max_sequence_length=128)
    return TrainerRank(TrainSpec(checkpoint, role=role, **options | spec))


def sharpened(trainer: Any, factor: float = 10.0) -> Any:
    """Scale up the trainer's value head so that differences become visible."""
    import torch

    with torch.no_grad():
        for name, parameter in trainer.model.named_parameters():
            if name == "output_layer.weight":
                parameter.mul_(factor)
    return trainer


def gradients(trainer: Any) -> Any:
    """Return the cell's full gradient in float64, ordered by Hugging Face name so that layouts are comparable."""
    import torch
    import torch.distributed as dist

    from megatron_rollout.model.weights import gathered

    mine = {}
    for name, parameter in trainer.model.named_parameters():
        for hf_name, tensor in gathered(trainer, name, parameter.main_grad):
            mine[hf_name] = tensor.double().flatten().cpu()
    stages: list[Any] = [{} for _ in range(trainer.groups.pp.size())]
    dist.all_gather_object(stages, mine, group=trainer.groups.pp)
    found = {name: part for stage in stages for name, part in stage.items()}
    return torch.cat([found[name] for name in sorted(found)])


def relative(a: Any, b: Any) -> float:
    return float((a - b).norm() / b.norm())


def measure(
    rank: int,
    world: int,
    checkpoint: str,
    layout: dict[str, Any],
    cuts: list[dict[str, Any]],
    role: str,
    sharpen: float = 10.0,
) -> list[dict[str, Any]]:
    """Compute the values, loss and gradient of `batch()` under each batching scheme."""
    from dataclasses import replace

    from megatron.core.inference.utils import InferenceMode

    InferenceMode.unset_active()  # An earlier test's engine may have left it active.
    trainer = build(checkpoint, role, **layout)
    objective = "policy"
    if role == "critic":
        sharpened(trainer, sharpen)
        objective = "value"
    spec, results = trainer.spec, []
    for cut in cuts:
        trainer.spec = replace(spec, **cut)
        metrics = trainer.forward_backward(batch(), objective=objective)
        result = {"loss": metrics["value_loss" if role == "critic" else "loss"], "gradient": gradients(trainer)}
        if role == "critic":
            result["values"] = trainer.values(batch())
        results.append(result)
    return results


def many_values(rank: int, world: int, checkpoint: str, layout: dict[str, Any], cuts: list[dict[str, Any]]) -> Any:
    """Return the critic's values under each batching scheme, for enough tokens to measure their mean rounding error."""
    from dataclasses import replace

    import torch

    trainer = build(checkpoint, **layout)
    spec, results = trainer.spec, []
    for cut in cuts:
        trainer.spec = replace(spec, **cut)
        results.append(torch.cat(trainer.values(batch(96))))
    return results
