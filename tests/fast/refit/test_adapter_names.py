"""Adapters for parts of a fused weight, and for all experts in one tensor, against transformers with merged weights."""

import pickle
import shutil

import pytest
import torch
from megatron_ranks import build_rank, drain
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, logprobs

from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(range(3, 120, 5))
EXPERTS = 8


def _draw(*shape):
    return 0.1 * torch.randn(shape)


def _split(weights, fused, sizes):
    """Adapt the parts of each weight `fused` that `sizes` names, in its order of rows. None is a part without adapter."""
    pairs = {}
    for name in [name for name in weights if name.endswith(f".{fused}.weight")]:
        for (part, size), rows in zip(sizes, weights[name].split([size for _, size in sizes]), strict=True):
            if part:
                a, b = pairs[name.replace(f"{fused}.weight", part)] = _draw(4, rows.shape[1]), _draw(size, 4)
                rows += b @ a
    return pairs


def _stacked(weights, projections, shared=()):
    """Adapt all experts by one pair for each of `projections`. `shared` has the matrices with a first dimension of 1."""
    pairs = {}
    for at in sorted({name.partition(".0.down_proj")[0] for name in weights if ".experts.0.down_proj" in name}):
        for projection in projections:
            parts = projection.split("_")[:-1]
            rows, columns = weights[f"{at}.0.{parts[0]}_proj.weight"].shape
            counts = [1 if f"{projection}.{which}" in shared else EXPERTS for which in "AB"]
            a, b = pairs[f"{at}.{projection}"] = _draw(counts[0], 4, columns), _draw(counts[1], len(parts) * rows, 4)
            for expert, delta in enumerate(b @ a):
                for part, piece in zip(parts, delta.split(rows), strict=True):
                    weights[f"{at}.{expert}.{part}_proj.weight"] += piece
    return pairs


def _qwen3_5(weights):
    pairs = _split(weights, "in_proj_qkv", [("in_proj_q", 32), ("in_proj_k", 32), ("in_proj_v", 32)])
    return pairs | _split(weights, "in_proj_z", [("in_proj_z", 32)])


CASES = {
    "Gated DeltaNet": ("qwen3_5_text", _qwen3_5),
    "only its keys": ("qwen3_5_text", lambda w: _split(w, "in_proj_qkv", [(None, 32), ("in_proj_k", 32), (None, 32)])),
    "gate and up": ("glm4", lambda w: _split(w, "gate_up_proj", [("gate_proj", 128), ("up_proj", 128)])),
    "Nemotron's experts": ("nemotron_h", lambda w: _stacked(w, ("up_proj", "down_proj"))),
    "each projection": ("qwen3_moe", lambda w: _stacked(w, ("gate_proj", "up_proj", "down_proj"))),
    "shared outer matrices": (
        "qwen3_5_moe_text",
        lambda w: _qwen3_5(w) | _stacked(w, ("gate_up_proj", "down_proj"), ("gate_up_proj.A", "down_proj.B")),
    ),
}


def _load(rollout, pairs):
    tensors = {f"{name}.lora_{x}.weight": m for name, pair in pairs.items() for x, m in zip("AB", pair, strict=True)}
    rollout.do_load_lora_adapter_from_tensors("a", {"r": 4, "lora_alpha": 4}, [pickle.dumps(tensors)])


def _compare(rank, world, checkpoint, directory, case):
    torch.manual_seed(0)
    weights = {name: tensor.clone() for name, tensor in load_file(checkpoint / "model.safetensors").items()}
    pairs = CASES[case][1](weights)
    merged = shutil.copytree(checkpoint, directory / str(rank))
    save_file(weights, merged / "model.safetensors", metadata={"format": "pt"})
    rollout = build_rank(str(checkpoint), tp=world)
    _load(rollout, pairs)
    rollout.engine.add(GenerationRequest("x", PROMPT, SamplingParams(max_new_tokens=4, seed=0, prompt_logprobs=True)))
    output = drain(rollout.engine)["x"]
    found, text = [*output.prompt_logprobs[1:], *output.logprobs], PROMPT + output.output_ids
    assert found == pytest.approx(logprobs(load_reference(merged), text[:1], text[1:]), abs=1e-4)
    assert found != pytest.approx(logprobs(load_reference(checkpoint), text[:1], text[1:]), abs=1e-2)


@pytest.mark.e2e
@pytest.mark.parametrize("case", CASES)
def test_logprobs_match_transformers_with_merged_weights(two_ranks, checkpoints, tmp_path, case):
    two_ranks.run(_compare, checkpoints[CASES[case][0]], tmp_path, case)


def _refusals(rank, world, checkpoint):
    rollout = build_rank(checkpoint)
    for name, shapes, said in (
        ("mlp.experts.down_proj", ((3, 4, 32), (8, 64, 4)), r"\[3, 4, 32\], but needs \[8 experts or 1"),
        ("mlp.experts.gate_up_proj", ((8, 4, 64), (8, 32, 4)), r"experts.0.gate_proj.weight of shape \[32, 64\] has"),
        ("mlp.experts.gate_up_proj", ((4,), (4,)), r"has shape \[4\]"),
        ("mlp.experts.gate_up_proj", ((1, 4, 64), (64, 4)), r"has shape \[64, 4\], but needs"),
        ("linear_attn.in_proj_v", ((4, 64), (96, 4)), r"in_proj_v.weight of shape \[32, 64\] has"),
    ):
        with pytest.raises(ValueError, match=said):
            _load(rollout, {f"model.layers.0.{name}": tuple(map(torch.zeros, shapes))})
    at = "model.layers.0.mlp.experts.down_proj"
    in_turn = [(f"{at}.lora_A.weight", torch.zeros(4, 32))] * EXPERTS + [(f"{at}.lora_B.weight", torch.zeros(1, 64, 4))]
    with pytest.raises(ValueError, match="8 experts or 1"):
        rollout.do_load_lora_adapter_from_tensors("a", {"r": 4, "lora_alpha": 4}, [pickle.dumps(in_turn)])
    assert rollout.has_weights and not rollout.adapter.name


def test_wrong_shapes_are_refused_by_name(one_rank, checkpoints):
    one_rank.run(_refusals, str(checkpoints["qwen3_5_moe_text"]))
