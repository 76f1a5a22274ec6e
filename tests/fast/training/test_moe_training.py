"""The trainer of an MoE model chooses the rollout's experts, replays them, and has transformers' gradients."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from tiny_models import MIXTURES
from training_support import TOLERANCE, _batch, _other_experts, _trainer, _whole_gradient


def _experts_case(rank: int, world: int, checkpoint: str, dtype: str) -> tuple[int, int]:
    """Return the number of rollout tokens, and how many of them training routes to different experts."""
    import torch
    from megatron_ranks import drain
    from refit_ranks import Layout, rollout_of
    from tiny_models import random_prompts

    from megatron_rollout.model.layers.moe import Router
    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = rollout_of(checkpoint, Layout(), dtype, load=True, return_routed_experts=True)
    for i, prompt in enumerate(random_prompts(30)):
        rollout.engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(max_new_tokens=40, seed=i)))
    outputs = list(drain(rollout.engine).values())
    rollout.engine.suspend()
    trainer = _trainer(checkpoint, dtype=dtype)
    routers = [module for module in trainer.model.modules() if isinstance(module, Router)]
    seen: list[Any] = []
    for router in routers:
        router.register_forward_hook(lambda _module, _args, out: seen.append(out[1]))
    tokens = others = 0
    for output in outputs:
        ids = [*output.prompt_ids, *output.output_ids]
        seen.clear()
        trainer.logprobs({"tokens": [ids], "response_lengths": [len(output.output_ids)]})
        own = torch.stack([chosen[: len(ids) - 1] for chosen in seen], 1).sort().values
        noted = torch.frombuffer(bytearray(output.routed_experts), dtype=torch.int32).view(own.shape).sort().values
        tokens += len(own)
        others += int((own != noted).flatten(1).any(1).sum())
    return tokens, others


@pytest.mark.e2e
@pytest.mark.parametrize(("dtype", "share"), [("float32", 0.0), ("bfloat16", 0.005)])
def test_training_routes_tokens_to_the_same_experts_as_the_rollout(
    one_rank: RankPool, checkpoints: dict[str, Path], dtype: str, share: float
) -> None:
    ((tokens, others),) = one_rank.run(_experts_case, str(checkpoints["qwen3_moe"]), dtype)
    assert tokens > 1000 and others <= share * tokens, (tokens, others)


def _replay_case(rank: int, world: int, checkpoint: str) -> tuple[list[float], float]:
    """Replay the routers' own choices, and return the routing mismatch and the relative gradient error."""
    import torch

    from megatron_rollout.model.layers.moe import Router

    trainer = _trainer(checkpoint, micro_batch_size=1)
    data, seen = _batch(5, per_token=True), []
    routers = [module for module in trainer.model.modules() if isinstance(module, Router)]
    hooks = [r.register_forward_hook(lambda _module, _args, out: seen.append(out[1])) for r in routers]
    trainer.forward_backward(data)
    whole = _whole_gradient(trainer)
    for hook in hooks:
        hook.remove()
    samples = [torch.stack(seen[at : at + len(routers)], 1).int().numpy() for at in range(0, len(seen), len(routers))]
    by_length = {len(sample): sample[:-1] for sample in samples}
    data["rollout_routed_experts"] = [by_length[len(tokens)] for tokens in data["tokens"]]
    metrics = trainer.forward_backward(data)
    error = float((_whole_gradient(trainer) - whole).norm() / whole.norm())
    return metrics["train_rollout_routing_diff"], error


def test_a_replay_of_the_routers_own_choices_changes_nothing(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    ((changed, error),) = one_rank.run(_replay_case, str(checkpoints["qwen3_moe"]))
    assert changed == 0.0
    assert error <= TOLERANCE


def _send_through(model: Any, experts: Any) -> None:
    """Force transformers' routers to use `experts` [tokens - 1, layers, top_k] for the next sequence."""
    import torch

    for number, layer in enumerate(model.model.layers):

        def replace(_module: Any, _args: Any, out: Any, number: int = number) -> Any:
            logits, _, own = out
            chosen = torch.cat([torch.from_numpy(experts[:, number]).long(), own[-1:]])
            return logits, logits.gather(-1, chosen).softmax(-1), chosen

        layer.mlp.gate._forward_hooks.clear()
        layer.mlp.gate.register_forward_hook(replace)


def _gradient_case(rank: int, world: int, checkpoint: str, directory: str, replay: bool) -> dict[str, float]:
    """Return the relative error of each tensor's gradient against transformers."""
    import torch
    from safetensors.torch import load_file
    from tiny_models import load_reference

    from megatron_rollout.model.weights import gathered

    trainer = _trainer(checkpoint, temperature=1.0)
    data = _batch(5, per_token=True)
    if replay:
        data = _other_experts(trainer, data)
    data["log_probs"] = [
        x.tolist() for x in trainer.logprobs(data)
    ]  # The ratio is 1, so the loss is linear in the logprobs.
    metrics = trainer.forward_backward(data)
    assert not replay or 0.5 < metrics["train_rollout_routing_diff"] < 1
    ours = {}
    for name, parameter in trainer.model.named_parameters():
        if parameter.requires_grad:
            ours |= {hf_name: g.clone() for hf_name, g in gathered(trainer, name, parameter.main_grad)}

    model = load_reference(checkpoint)
    for i, (tokens, length, weights, advantages) in enumerate(
        zip(data["tokens"], data["response_lengths"], data["weights"], data["advantages"], strict=True)
    ):
        if replay:
            _send_through(model, data["rollout_routed_experts"][i])
        if length:
            ids = torch.tensor([tokens])
            scores = torch.log_softmax(model(ids).logits[0, :-1], -1).gather(-1, ids[0, 1:, None])[:, 0]
            (-(scores[-length:] * torch.tensor(weights) * torch.tensor(advantages)).sum()).backward()
    for parameter in model.parameters():
        parameter.data = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    model.save_pretrained(directory)  # This writes checkpoint names, with one tensor per expert.
    theirs = load_file(f"{directory}/model.safetensors")
    assert ours.keys() <= theirs.keys() and len(theirs) - len(ours) <= 2, "all but the bias of each layer's router"
    return {name: float((g - theirs[name]).norm() / theirs[name].norm()) for name, g in ours.items() if g.any()}


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "replay"), [*((family, False) for family in MIXTURES), ("qwen3_moe", True)])
def test_moe_gradients_match_transformers(
    one_rank: RankPool, checkpoints: dict[str, Path], tmp_path: Path, family: str, replay: bool
) -> None:
    """With `replay`, the recorded experts differ from those that the routers would choose."""
    (errors,) = one_rank.run(_gradient_case, str(checkpoints[family]), str(tmp_path), replay)
    assert any("gate.weight" in name for name in errors), "the router's too"
    assert max(errors.values()) <= 1e-4, max(errors, key=lambda name: errors[name])
