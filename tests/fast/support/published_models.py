"""Published configs in the form in which they are distributed, and small random checkpoints of the same structure."""

import json
import math

import torch
import transformers
from safetensors.torch import save_file

SLIDING, FULL = "sliding_attention", "full_attention"
WINDOW = 8


def _gemma4(layers, **sizes):
    text = dict(
        model_type="gemma4_text", attention_bias=False, attention_k_eq_v=True, final_logit_softcapping=30.0,
        global_head_dim=512, head_dim=256, hidden_activation="gelu_pytorch_tanh", hidden_size_per_layer_input=0,
        layer_types=([SLIDING] * 5 + [FULL]) * (layers // 6), max_position_embeddings=262144, num_hidden_layers=layers,
        num_kv_shared_layers=0, pad_token_id=0, rms_norm_eps=1e-6, sliding_window=1024, tie_word_embeddings=True,
        use_bidirectional_attention="vision", use_double_wide_mlp=False, vocab_size=262144,
        rope_parameters={
            FULL: dict(rope_type="proportional", partial_rotary_factor=0.25, rope_theta=1000000.0),
            SLIDING: dict(rope_type="default", rope_theta=10000.0),
        },
    )  # fmt: skip
    vision = dict(model_type="gemma4_vision", hidden_size=1152, num_hidden_layers=27)
    return dict(model_type="gemma4", tie_word_embeddings=True, text_config=text | sizes, vision_config=vision)


# Token ids and keys that only concern training are left out.
PUBLISHED = {
    "gpt-oss-20b": dict(
        model_type="gpt_oss", attention_bias=True, experts_per_token=4, head_dim=64, hidden_act="silu", hidden_size=2880,
        initial_context_length=4096, intermediate_size=2880, layer_types=[SLIDING, FULL] * 12,
        max_position_embeddings=131072, num_attention_heads=64, num_experts_per_tok=4, num_hidden_layers=24,
        num_key_value_heads=8, num_local_experts=32, quantization_config=dict(quant_method="mxfp4"), rms_norm_eps=1e-5,
        rope_theta=150000, sliding_window=128, swiglu_limit=7.0, tie_word_embeddings=False, vocab_size=201088,
        rope_scaling=dict(
            rope_type="yarn", beta_fast=32.0, beta_slow=1.0, factor=32.0, original_max_position_embeddings=4096,
            truncate=False,
        ),
    ),
    "gemma-4-26B-A4B": _gemma4(
        30, hidden_size=2816, intermediate_size=2112, num_attention_heads=16, num_key_value_heads=8,
        num_global_key_value_heads=2, enable_moe_block=True, num_experts=128, top_k_experts=8, moe_intermediate_size=704,
    ),
    "gemma-4-31B": _gemma4(
        60, hidden_size=5376, intermediate_size=21504, num_attention_heads=32, num_key_value_heads=16,
        num_global_key_value_heads=4, enable_moe_block=False, num_experts=None, top_k_experts=None,
    ),
    "MiniMax-M2": dict(
        model_type="minimax_m2", attn_type_list=[1] * 62, head_dim=128, hidden_act="silu", hidden_size=3072,
        intermediate_size=1536, max_position_embeddings=196608, mtp_transformer_layers=1, num_attention_heads=48,
        num_experts_per_tok=8, num_hidden_layers=62, num_key_value_heads=8, num_local_experts=256, num_mtp_modules=3,
        qk_norm_type="per_layer", rms_norm_eps=1e-6, rope_theta=5000000, rotary_dim=64, scoring_func="sigmoid",
        shared_intermediate_size=0, sliding_window=None, tie_word_embeddings=False, use_mtp=True, use_qk_norm=True,
        use_routing_bias=True, vocab_size=200064,
        quantization_config=dict(
            quant_method="fp8", activation_scheme="dynamic", fmt="float8_e4m3fn", weight_block_size=[128, 128],
            modules_to_not_convert=["gate", "e_score_correction_bias", "lm_head"],
        ),
    ),
    "Mistral-7B-v0.1": dict(
        model_type="mistral", hidden_act="silu", hidden_size=4096, intermediate_size=14336, max_position_embeddings=32768,
        num_attention_heads=32, num_hidden_layers=32, num_key_value_heads=8, rms_norm_eps=1e-5, rope_theta=10000.0,
        sliding_window=4096, tie_word_embeddings=False, vocab_size=32000,
    ),
    "SmolLM3-3B": dict(
        model_type="smollm3", attention_bias=False, hidden_act="silu", hidden_size=2048, intermediate_size=11008,
        layer_types=[FULL] * 36, max_position_embeddings=65536, max_window_layers=28, mlp_bias=False,
        no_rope_layer_interval=4, no_rope_layers=[1, 1, 1, 0] * 9, num_attention_heads=16, num_hidden_layers=36,
        num_key_value_heads=4, pad_token_id=0, pretraining_tp=2, rms_norm_eps=1e-6, rope_scaling=None,
        rope_theta=5000000.0, sliding_window=None, tie_word_embeddings=True, use_sliding_window=False, vocab_size=128256,
    ),
    "Olmo-3-7B": dict(
        model_type="olmo3", attention_bias=False, hidden_act="silu", hidden_size=4096, intermediate_size=11008,
        layer_types=([SLIDING] * 3 + [FULL]) * 8, max_position_embeddings=65536, num_attention_heads=32,
        num_hidden_layers=32, num_key_value_heads=32, rms_norm_eps=1e-6, rope_theta=500000, sliding_window=4096,
        tie_word_embeddings=False, vocab_size=100278,
        rope_scaling=dict(
            rope_type="yarn", attention_factor=1.2079441541679836, beta_fast=32, beta_slow=1, factor=8.0,
            original_max_position_embeddings=8192,
        ),
    ),
}  # fmt: skip
_NEMOTRON = dict(
    model_type="nemotron_h", architectures=["NemotronHForCausalLM"], attention_bias=False, chunk_size=128, conv_kernel=4,
    expand=2, head_dim=128, layer_norm_epsilon=1e-5, mamba_head_dim=64, mamba_hidden_act="silu", mamba_proj_bias=False,
    max_position_embeddings=262144, mlp_bias=False, mlp_hidden_act="relu2", n_groups=8, ssm_state_size=128,
    tie_word_embeddings=False, use_bias=False, use_conv_bias=True, vocab_size=131072,
)  # fmt: skip
_NEMOTRON_MOE = _NEMOTRON | dict(
    mamba_ssm_cache_dtype="float32", n_group=1, n_shared_experts=1, norm_eps=1e-5, norm_topk_prob=True,
    num_key_value_heads=2, num_logits_to_keep=1, partial_rotary_factor=1.0, residual_in_fp32=False, rope_theta=10000,
    sliding_window=None, time_step_floor=0.0001, time_step_max=0.1, time_step_min=0.001, topk_group=1,
    use_mamba_kernels=True,
)  # fmt: skip
_NEMOTRON_LATENT = _NEMOTRON_MOE | dict(
    moe_shared_expert_overlap=False, n_routed_experts=512, num_experts_per_tok=22, num_nextn_predict_layers=1,
    routed_scaling_factor=5.0, time_step_limit=[0.0, math.inf],
)  # fmt: skip
_ULTRA = "MEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME"
#: NVIDIA's Nemotron 3 models, which the built-in trainer rejects. The MoE configs are those that the project
#: ai-dynamo/aiconfigurator keeps of Nano in BF16, Super in NVFP4 and an RL checkpoint of Ultra. The dense one has only the
#: keys that other projects quote.
NEMOTRON = {
    "Nano-4B": _NEMOTRON | dict(
        chunk_size=256, hidden_size=3136, hybrid_override_pattern="M-M-M-MM-M-M*-M-M*-M-M-M*-M-M-MM*-MMM-M-M-",
        intermediate_size=12544, mamba_head_dim=80, mamba_num_heads=96, num_attention_heads=40, num_hidden_layers=42,
        num_key_value_heads=8, rms_norm_eps=1e-5, time_step_limit=[0.0, math.inf],
    ),
    "Nano-30B-A3B": _NEMOTRON_MOE | dict(
        hidden_size=2688, hybrid_override_pattern="MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME",
        intermediate_size=1856, mamba_num_heads=64, moe_intermediate_size=1856, moe_shared_expert_intermediate_size=3712,
        n_routed_experts=128, num_attention_heads=32, num_experts_per_tok=6, num_hidden_layers=52,
        routed_scaling_factor=2.5,
    ),
    "Super-120B-A12B": _NEMOTRON_LATENT | dict(
        hidden_size=4096, intermediate_size=2688, mamba_num_heads=128, moe_intermediate_size=2688, moe_latent_size=1024,
        moe_shared_expert_intermediate_size=5376, mtp_hybrid_override_pattern="*E", num_attention_heads=32,
        num_hidden_layers=88,
        hybrid_override_pattern="MEMEMEM*EMEMEMEM*EMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEM*EMEMEMEME",
    ),
    "Ultra-550B-A55B": _NEMOTRON_LATENT | dict(
        hidden_size=8192, intermediate_size=5120, mamba_num_heads=256, moe_intermediate_size=5120, moe_latent_size=2048,
        moe_shared_expert_intermediate_size=10240, mtp_layers_block_type=["attention", "moe"], num_attention_heads=64,
        layers_block_type=[{"M": "mamba", "E": "moe", "*": "attention"}[symbol] for symbol in _ULTRA],
    ),
}  # fmt: skip
_SMALL = dict(
    hidden_size=64, intermediate_size=64, moe_intermediate_size=32, num_attention_heads=4, num_key_value_heads=2,
    num_global_key_value_heads=2, head_dim=16, global_head_dim=32, rotary_dim=8, num_local_experts=8, num_experts=8,
    num_experts_per_tok=2, experts_per_token=2, top_k_experts=2, sliding_window=WINDOW, vocab_size=128,
)  # fmt: skip

#: To save time, these models keep only their first layers, among which is every kind that they have. Any other model keeps
#: all of them, because a config can make its layers differ in ways that this file does not know.
_FIRST_LAYERS = {
    "gpt-oss-20b": 2, "gemma-4-26B-A4B": 6, "gemma-4-31B": 6, "MiniMax-M2": 2, "Mistral-7B-v0.1": 2, "Olmo-3-7B": 4,
}  # fmt: skip


def shrunk(name, **changes):
    """Return a published config with small widths and no quantization."""
    config = json.loads(json.dumps(PUBLISHED[name]))
    config.pop("quantization_config", None)
    text = config.get("text_config", config)
    text |= {key: size for key, size in _SMALL.items() if text.get(key)} | changes
    layers = text["num_hidden_layers"] = _FIRST_LAYERS.get(name, text["num_hidden_layers"])
    text |= {key: text[key][:layers] for key in ("layer_types", "attn_type_list") if key in text}
    if "vision_config" in config:
        config["vision_config"] |= dict(
            hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1, num_key_value_heads=1,
            head_dim=16, position_embedding_size=4,
        )  # fmt: skip
    return config


def random_model(config, seed):
    """Build transformers' model in float32. No norm, bias or scale keeps a value that would hide its omission."""
    torch.manual_seed(seed)
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(**json.loads(json.dumps(config)))
    )
    for name, tensor in model.state_dict().items():
        if name.endswith(("q_norm.weight", "k_norm.weight")) and "text_config" in config:
            tensor.normal_(0.5, 0.1)  # Gemma 4 does not scale its scores, so these weights are small.
        elif "norm" in name or name.endswith(("scale", "scalar")):
            tensor.normal_(1, 0.2)
        elif tensor.ndim:
            tensor.normal_(0, 0.5 if "experts.gate_up" in name else 0.15)  # This reaches gpt-oss's limit.
    return model.eval()


def save(model, config, directory):
    """Write the model under transformers' names for checkpoints, with the config as it is given."""
    transformers.logging.disable_progress_bar()
    model.save_pretrained(directory)
    (directory / "config.json").write_text(json.dumps(config))
    return str(directory)


def save_tensors(tensors, config, directory):
    directory.mkdir(exist_ok=True)
    save_file(tensors, directory / "model.safetensors", metadata={"format": "pt"})
    (directory / "config.json").write_text(json.dumps(config))
    return str(directory)
