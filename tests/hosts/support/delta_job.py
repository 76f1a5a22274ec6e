"""A tiny Qwen3.5 or Qwen3-Next for a training job, here and in `tests/image`. Their layers need Transformer Engine."""

import json

import torch
import transformers

_SAME = """vocab_size hidden_size num_hidden_layers num_attention_heads num_key_value_heads head_dim intermediate_size
    max_position_embeddings tie_word_embeddings eos_token_id pad_token_id bos_token_id rms_norm_eps"""
_DELTA = dict(linear_num_key_heads=2, linear_num_value_heads=4, linear_key_head_dim=16, linear_value_head_dim=8)
_EXPERTS = dict(num_experts=8, num_experts_per_tok=2, moe_intermediate_size=32, shared_expert_intermediate_size=32)
_VISION = dict(depth=1, hidden_size=16, intermediate_size=16, num_heads=1, num_position_embeddings=4)


def replace_by_delta(folder, family, dtype="bfloat16", **sizes):
    """Replace the Qwen3 in `folder` by a model of `family` with its sizes, whose first of two layers is Gated DeltaNet."""
    dense = json.loads((folder / "config.json").read_text())
    text = {name: dense[name] for name in _SAME.split()} | _DELTA | ({} if family == "qwen3_5" else _EXPERTS)
    text |= dict(layer_types=["linear_attention", "full_attention"], initializer_range=0.1, dtype=dtype)
    text |= dict(rope_parameters=dense["rope_parameters"] | {"partial_rotary_factor": 0.25}) | sizes
    torch.manual_seed(0)
    if family == "qwen3_next":
        model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(family, **text))
    else:  # The published checkpoints have an image encoder, and the frameworks expect their names of tensors.
        vision = _VISION | {"out_hidden_size": text["hidden_size"]}
        config = transformers.AutoConfig.for_model(family, text_config=text, vision_config=vision)
        model = transformers.AutoModelForImageTextToText.from_config(config)
    with torch.no_grad():
        for name, tensor in model.named_parameters():
            if name.endswith("norm.weight"):  # Otherwise one norm could take the place of another.
                tensor.add_(torch.randn_like(tensor), alpha=0.2)
            elif name.endswith(("A_log", "dt_bias")):  # The states fade slowly.
                tensor.normal_(-1.0, 0.5)
        # The padding token's row starts as zeros. If that token is sampled, the norms magnify the gradient a thousandfold.
        embedding = model.get_input_embeddings()
        if embedding.padding_idx is not None:
            embedding.weight[embedding.padding_idx].normal_(0, text["initializer_range"])
    # As published, Qwen3.5 has one tensor for all experts of a layer, and Qwen3-Next one for each.
    model.to(getattr(torch, dtype)).save_pretrained(folder, save_original_format=family != "qwen3_5_moe")
    saved = json.loads((folder / "config.json").read_text())
    saved.get("text_config", saved)["dtype"] = dtype  # The published configs have this, and Miles needs it.
    (folder / "config.json").write_text(json.dumps(saved, indent=2))


def delta_options(framework, family):
    """Return what the framework's scripts for `family` add to the options of a Qwen3."""
    module = family.removesuffix("_moe")
    options = f"""--transformer-impl transformer_engine --spec {framework}_plugins.models.{module} get_{module}_spec
        --attention-output-gate --apply-layernorm-1p --rotary-percent 0.25"""
    experts = """--moe-grouped-gemm --moe-shared-expert-intermediate-size 32 --moe-shared-expert-gate
        --moe-layer-freq [1,1]"""
    return options if family == "qwen3_5" else f"{options} {experts}"
