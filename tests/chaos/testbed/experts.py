"""Turn the testbed's tiny dense checkpoint into an MoE model."""

from __future__ import annotations

import json
from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file


def replace_by_experts(directory: Path, experts: int) -> None:
    """Write an MoE checkpoint with one tensor per expert, as on the Hub. `save_pretrained` would fuse them."""
    dense = json.loads((directory / "config.json").read_text())
    sizes = ("vocab_size", "hidden_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads", "head_dim")
    more_fields = (
        "intermediate_size",
        "max_position_embeddings",
        "tie_word_embeddings",
        "eos_token_id",
        "pad_token_id",
    )
    config = transformers.Qwen3MoeConfig(
        **{name: dense[name] for name in (*sizes, *more_fields)},
        bos_token_id=None,
        num_experts=experts,
        num_experts_per_tok=2,
        moe_intermediate_size=32,
        norm_topk_prob=True,
        mlp_only_layers=[],
        architectures=["Qwen3MoeForCausalLM"],
        dtype="float32",
    )
    torch.manual_seed(0)
    tensors = {}
    for name, tensor in transformers.Qwen3MoeForCausalLM(config).state_dict().items():
        if name.endswith("experts.gate_up_proj"):
            for i, (gate, up) in enumerate(expert.chunk(2) for expert in tensor):
                tensors[name.replace("gate_up_proj", f"{i}.gate_proj.weight")] = gate.contiguous()
                tensors[name.replace("gate_up_proj", f"{i}.up_proj.weight")] = up.contiguous()
        elif name.endswith("experts.down_proj"):
            for i, down in enumerate(tensor):
                tensors[name.replace("down_proj", f"{i}.down_proj.weight")] = down.contiguous()
        elif name.endswith("mlp.gate.weight"):
            tensors[name] = tensor * 20  # Large router weights avoid near-ties that rounding could flip.
            tensors[name.replace("weight", "e_score_correction_bias")] = torch.zeros(experts)
        else:
            tensors[name] = tensor.contiguous()
    save_file(tensors, directory / "model.safetensors", metadata={"format": "pt"})
    saved = config.to_dict() | {"num_experts": experts, "model_type": "qwen3_moe"}
    (directory / "config.json").write_text(json.dumps(saved, indent=2, default=str))
