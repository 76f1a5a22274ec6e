"""Which weights a save refuses."""

import pytest
import torch

from trainer_hooks.cells.ranks.undefined_weights import UndefinedWeights, check_model


def _problem_after(rank, world, damage):
    """Damage rank 1's model, which has a frozen base with an adapter, and return what `check_model` says on this rank."""
    model = torch.nn.ModuleDict({name: torch.nn.Linear(2, 2) for name in ("base", "other_base", "lora_A", "lora_B")})
    model.base.requires_grad_(False), model.other_base.requires_grad_(False)
    model.register_buffer("expert_bias", torch.zeros(2))
    model.register_buffer("attention_mask", torch.full((2, 2), -torch.inf))
    for name, value in damage.items() if rank == 1 else ():
        model.state_dict()[name].fill_(value)
    try:
        check_model([model])
    except UndefinedWeights as error:
        return str(error)


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        ({}, None),
        ({"lora_B.weight": 0.0, "lora_A.bias": 0.0, "base.weight": 0.0}, None),
        ({"lora_A.weight": 0.0, "lora_B.weight": 0.0}, "all 2 matrices of the trainable weights are zero"),
        ({"base.weight": 0.0, "other_base.weight": 0.0}, "all 2 matrices of the frozen weights are zero"),
        ({"lora_B.bias": torch.nan}, "the weight lora_B.bias is not finite"),
        ({"base.weight": torch.inf}, "the weight base.weight is not finite"),
        ({"expert_bias": -torch.inf}, "the weight expert_bias is not finite"),
    ],
)
def test_all_ranks_refuse_the_undefined_weights_of_one(two_ranks, damage, problem):
    assert two_ranks.run(_problem_after, damage) == [problem and f"on rank 1, {problem}"] * 2
