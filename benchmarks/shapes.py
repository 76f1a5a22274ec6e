"""Named model shapes as Hugging Face configs. Benchmarks fill them with random weights."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

_COMMON: dict[str, Any] = dict(
    max_position_embeddings=32768,
    rms_norm_eps=1e-6,
    rope_theta=1_000_000.0,
    hidden_act="silu",
    eos_token_id=0,
    torch_dtype="bfloat16",
)
#: Qwen2, Llama-3 and Qwen3 proportions; the tiny ones are for a CPU core.
SHAPES: dict[str, dict[str, Any]] = {
    "tiny-cpu": dict(
        model_type="qwen2", num_hidden_layers=4, hidden_size=256, intermediate_size=704, num_attention_heads=4,
        num_key_value_heads=2, vocab_size=2048, tie_word_embeddings=True, architectures=["Qwen2ForCausalLM"],
    ),
    "small-cpu": dict(
        model_type="qwen2", num_hidden_layers=8, hidden_size=512, intermediate_size=1408, num_attention_heads=8,
        num_key_value_heads=2, vocab_size=8192, tie_word_embeddings=True,
    ),
    "mixture": dict(
        model_type="qwen3_moe", num_hidden_layers=4, hidden_size=512, intermediate_size=1408, num_attention_heads=8,
        num_key_value_heads=2, head_dim=64, vocab_size=8192, tie_word_embeddings=True, num_experts=16,
        num_experts_per_tok=4, moe_intermediate_size=256, norm_topk_prob=True,
    ),
    "latent": dict(
        model_type="deepseek_v3", num_hidden_layers=4, hidden_size=512, intermediate_size=1408, num_attention_heads=8,
        vocab_size=8192, tie_word_embeddings=True, kv_lora_rank=128, qk_nope_head_dim=64, qk_rope_head_dim=32, v_head_dim=64,
        n_routed_experts=16, num_experts_per_tok=4, moe_intermediate_size=256, n_shared_experts=1, first_k_dense_replace=1,
        q_lora_rank=None, n_group=1, topk_group=1,
    ),
    "sparse": dict(
        model_type="glm_moe_dsa", num_hidden_layers=4, hidden_size=512, intermediate_size=1408, num_attention_heads=8,
        vocab_size=8192, tie_word_embeddings=True, q_lora_rank=256, n_routed_experts=16, num_experts_per_tok=4,
        moe_intermediate_size=256, first_k_dense_replace=1, index_topk_freq=4,
    ),
    "delta": dict(
        model_type="qwen3_5_text", num_hidden_layers=4, hidden_size=512, intermediate_size=1408, num_attention_heads=8,
        num_key_value_heads=2, head_dim=64, partial_rotary_factor=0.25, vocab_size=8192, tie_word_embeddings=True,
        linear_num_key_heads=4, linear_num_value_heads=8, linear_key_head_dim=64, linear_value_head_dim=64,
        linear_conv_kernel_dim=4,
    ),
    "smollm2": dict(
        model_type="llama", num_hidden_layers=30, hidden_size=576, intermediate_size=1536, num_attention_heads=9,
        num_key_value_heads=3, vocab_size=49152, tie_word_embeddings=True,
    ),
    "0.5b": dict(
        model_type="qwen2", num_hidden_layers=24, hidden_size=896, intermediate_size=4864, num_attention_heads=14,
        num_key_value_heads=2, vocab_size=151936, tie_word_embeddings=True,
    ),
    "1.5b": dict(
        model_type="qwen2", num_hidden_layers=28, hidden_size=1536, intermediate_size=8960, num_attention_heads=12,
        num_key_value_heads=2, vocab_size=151936, tie_word_embeddings=True,
    ),
    "8b": dict(
        model_type="llama", num_hidden_layers=32, hidden_size=4096, intermediate_size=14336, num_attention_heads=32,
        num_key_value_heads=8, vocab_size=128256, tie_word_embeddings=False,
    ),
    "30b-a3b": dict(
        model_type="qwen3_moe", num_hidden_layers=48, hidden_size=2048, intermediate_size=6144, num_attention_heads=32,
        num_key_value_heads=4, head_dim=128, vocab_size=151936, tie_word_embeddings=False, num_experts=128,
        num_experts_per_tok=8, moe_intermediate_size=768, norm_topk_prob=True, architectures=["Qwen3MoeForCausalLM"],
    ),
    "qwen3-4b": dict(
        architectures=["Qwen3ForCausalLM"], model_type="qwen3", num_hidden_layers=36, hidden_size=2560,
        intermediate_size=9728, num_attention_heads=32, num_key_value_heads=8, head_dim=128, vocab_size=151936,
        tie_word_embeddings=True, max_position_embeddings=40960,
    ),
    "moonlight": dict(
        architectures=["DeepseekV3ForCausalLM"], model_type="deepseek_v3", num_hidden_layers=27, hidden_size=2048,
        intermediate_size=11264, num_attention_heads=16, num_key_value_heads=16, vocab_size=163840, q_lora_rank=None,
        kv_lora_rank=512, qk_nope_head_dim=128, qk_rope_head_dim=64, v_head_dim=128, n_routed_experts=64,
        num_experts_per_tok=6, moe_intermediate_size=1408, n_shared_experts=2, first_k_dense_replace=1, n_group=1,
        topk_group=1, norm_topk_prob=True, routed_scaling_factor=2.446, scoring_func="sigmoid", topk_method="noaux_tc",
        moe_layer_freq=1, tie_word_embeddings=False, max_position_embeddings=8192,
    ),
    "qwen3.5-4b": dict(
        architectures=["Qwen3_5ForCausalLM"], model_type="qwen3_5_text", num_hidden_layers=32, hidden_size=2560,
        intermediate_size=9216, num_attention_heads=16, num_key_value_heads=4, head_dim=256, partial_rotary_factor=0.25,
        vocab_size=248320, tie_word_embeddings=True, linear_num_key_heads=16, linear_num_value_heads=32,
        linear_key_head_dim=128, linear_value_head_dim=128, linear_conv_kernel_dim=4, full_attention_interval=4,
        max_position_embeddings=262144,
        # SGLang's config class for this family ignores a top-level rope_theta.
        rope_parameters=dict(rope_type="default", rope_theta=1_000_000.0, partial_rotary_factor=0.25),
    ),
    # The experts are in bfloat16 for both servers, as in Miles' script.
    "gpt-oss-20b": dict(
        architectures=["GptOssForCausalLM"], model_type="gpt_oss", num_hidden_layers=24, hidden_size=2880,
        intermediate_size=2880, num_attention_heads=64, num_key_value_heads=8, head_dim=64, vocab_size=201088,
        num_local_experts=32, num_experts_per_tok=4, sliding_window=128, swiglu_limit=7.0, attention_bias=True,
        layer_types=["sliding_attention", "full_attention"] * 12, tie_word_embeddings=False, rope_theta=150_000.0,
        max_position_embeddings=131072,
        rope_scaling=dict(
            rope_type="yarn", factor=32.0, beta_fast=32.0, beta_slow=1.0, original_max_position_embeddings=4096,
            truncate=False,
        ),
    ),
    "gemma-4-26b-a4b": dict(
        architectures=["Gemma4ForCausalLM"], model_type="gemma4_text", num_hidden_layers=30, hidden_size=2816,
        intermediate_size=2112, num_attention_heads=16, num_key_value_heads=8, head_dim=256, global_head_dim=512,
        num_global_key_value_heads=2, attention_k_eq_v=True, vocab_size=262144, enable_moe_block=True, num_experts=128,
        top_k_experts=8, moe_intermediate_size=704, sliding_window=1024, final_logit_softcapping=30.0,
        hidden_size_per_layer_input=0, tie_word_embeddings=True, rope_theta=None,
    ),
    "nemotron-3-nano": dict(
        architectures=["NemotronHForCausalLM"], model_type="nemotron_h", num_hidden_layers=52, hidden_size=2688,
        hybrid_override_pattern="MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME", intermediate_size=1856,
        num_attention_heads=32, num_key_value_heads=2, head_dim=128, vocab_size=131072, mamba_num_heads=64,
        mamba_head_dim=64, n_groups=8, ssm_state_size=128, conv_kernel=4, chunk_size=128, n_routed_experts=128,
        num_experts_per_tok=6, moe_intermediate_size=1856, moe_shared_expert_intermediate_size=3712, n_shared_experts=1,
        n_group=1, topk_group=1, norm_topk_prob=True, routed_scaling_factor=2.5, mlp_hidden_act="relu2",
        mamba_ssm_cache_dtype="float32", tie_word_embeddings=False, max_position_embeddings=262144,
    ),
}  # fmt: skip
# One period of the pattern of layers, with fewer experts and a smaller vocabulary, for tests.
SHAPES |= {
    "gpt-oss-2-layers": SHAPES["gpt-oss-20b"]
    | dict(
        num_hidden_layers=2, layer_types=["sliding_attention", "full_attention"], num_local_experts=8, vocab_size=8192
    ),
    "gemma-4-6-layers": SHAPES["gemma-4-26b-a4b"]
    | dict(num_hidden_layers=6, num_experts=16, sliding_window=128, vocab_size=8192),
    "qwen3.5-4-layers": SHAPES["qwen3.5-4b"] | dict(num_hidden_layers=4, vocab_size=8192),
    "qwen3.5-moe-4-layers": SHAPES["qwen3.5-4b"]
    | dict(architectures=["Qwen3_5MoeForCausalLM"], model_type="qwen3_5_moe_text", num_hidden_layers=4, vocab_size=8192)
    | dict(hidden_size=2048, num_key_value_heads=2, num_experts=16, num_experts_per_tok=8)
    | dict(moe_intermediate_size=512, shared_expert_intermediate_size=512),
    # The experts are latent, as in Nemotron 3 Super.
    "nemotron-5-layers": SHAPES["nemotron-3-nano"]
    | dict(num_hidden_layers=5, hybrid_override_pattern="MEM*-", n_routed_experts=16, moe_latent_size=1024)
    | dict(vocab_size=8192),
}
_FP8 = dict(quant_method="fp8", fmt="e4m3", activation_scheme="dynamic", weight_block_size=[128, 128])
SHAPES |= {f"{name}-fp8": SHAPES[name] | {"quantization_config": _FP8} for name in ("qwen3-4b", "30b-a3b")}
SHAPES["tiny-delta"] = SHAPES["delta"] | dict(
    num_hidden_layers=2, full_attention_interval=2, hidden_size=128, intermediate_size=256, vocab_size=2048
)
SHAPES["qwen3.5-4b-mtp"] = SHAPES["qwen3.5-4b"] | dict(mtp_num_hidden_layers=1)
# These are the layers that one tensor-parallel rank computes, without communication. The vocabulary stays whole, because
# each rank samples from all of it. Our rank has an eighth of the experts, and SGLang's has an eighth of each expert.
_RANK_OF_8 = SHAPES["30b-a3b"] | dict(num_attention_heads=4, num_key_value_heads=1)
SHAPES |= {
    "qwen3-4b-rank-of-2": SHAPES["qwen3-4b"]
    | dict(num_attention_heads=16, num_key_value_heads=4, intermediate_size=4864),
    "30b-a3b-rank-of-8": _RANK_OF_8 | dict(num_experts=16, num_experts_per_tok=1),
    "30b-a3b-sliced-rank-of-8": _RANK_OF_8 | dict(moe_intermediate_size=96),
}
# Both servers have an eighth of the experts here, as with SGLang's --ep-size 8. A token uses three, for 22 / 8.
SHAPES["nemotron-3-super-rank-of-8"] = SHAPES["nemotron-3-nano"] | dict(
    hybrid_override_pattern="MEMEMEM*EMEMEMEM*EMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEMEM*EMEMEMEM*EMEMEMEME",
    num_hidden_layers=88, hidden_size=4096, intermediate_size=336, num_attention_heads=4, num_key_value_heads=1,
    mamba_num_heads=16, n_groups=1, n_routed_experts=64, num_experts_per_tok=3, moe_intermediate_size=2688,
    moe_latent_size=1024, moe_shared_expert_intermediate_size=672, routed_scaling_factor=5.0,
)  # fmt: skip


def hold_all(name: str, engine: Any) -> Any:
    """Return the `EngineConfig` with a KV cache that holds a full batch of maximum-length requests."""
    from megatron_rollout.model.hf_config import architecture_from_config

    a = architecture_from_config(_COMMON | SHAPES[name])
    values, block = 2 * a.num_layers * a.num_kv_heads * a.head_dim, engine.block_size_tokens
    # One block is reserved and belongs to no request.
    blocks = 2 + engine.max_requests * -(-(engine.max_sequence_length + 1) // block)
    needed = blocks * block * values * (2 if engine.dtype == "bfloat16" else 4) / 2**30
    return replace(engine, buffer_size_gb=max(engine.buffer_size_gb, needed))


def write_config(name: str, directory: Path, *, tokenizer: bool = False) -> Path:
    """Write the config.json of shape `name`, and optionally a tokenizer, and return their directory.

    Raises:
        ValueError: `name` is unknown.
    """
    if name not in SHAPES:
        raise ValueError(f"--model must be one of {', '.join(SHAPES)}, got {name!r}")
    path = directory / name
    path.mkdir(parents=True, exist_ok=True)
    (path / "config.json").write_text(json.dumps(_COMMON | SHAPES[name]))
    if tokenizer:
        _write_tokenizer(SHAPES[name]["vocab_size"], path)
    return path


def write_checkpoint(name: str, directory: Path) -> Path:
    """Write a config, a tokenizer and random bfloat16 or FP8 weights, which are drawn on a GPU if there is one."""
    import torch
    from safetensors.torch import save_file

    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.model.quantization import Fp8Matrix
    from megatron_rollout.model.weights import MTPWeightMap, hf_shapes

    path = write_config(name, directory, tokenizer=True)
    device = f"cuda:{torch.cuda.current_device()}" if torch.cuda.is_available() else "cpu"  # Threads begin on GPU 0.
    shapes = list(hf_shapes(architecture := read_architecture(path)).items())
    if "mtp_num_hidden_layers" in SHAPES[name]:
        shapes += MTPWeightMap.for_rank(architecture).shapes().items()
    files = 1 + sum(torch.Size(shape).numel() for _, shape in shapes) // 2**29  # Each file has about 1 GB.

    def write(number: int) -> dict[str, str]:
        weights, file = {}, f"model-{number:05}.safetensors" if files > 1 else "model.safetensors"
        for index in range(number * len(shapes) // files, (number + 1) * len(shapes) // files):
            key, shape = shapes[index]
            drawn = torch.empty(shape, dtype=torch.bfloat16, device=device)
            if drawn.ndim > 1:
                drawn.normal_(0.0, 0.02, generator=torch.Generator(device).manual_seed(index))
            elif key.endswith("norm.weight"):
                drawn.uniform_(0.7, 1.3, generator=torch.Generator(device).manual_seed(index))
            else:
                drawn.fill_(0.0 if key.endswith("bias") else 1.0)
            if "quantization_config" in SHAPES[name] and key.endswith("_proj.weight"):
                matrix = Fp8Matrix.quantize(drawn)
                drawn, weights[f"{key}_scale_inv"] = matrix.values.contiguous(), matrix.scale.cpu()
            weights[key] = drawn.cpu()
        save_file(weights, path / file, metadata={"format": "pt"})
        return dict.fromkeys(weights, file)

    with ThreadPoolExecutor(6) as pool:
        places = {key: file for part in pool.map(write, range(files)) for key, file in part.items()}
    (path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": places}))
    return path


def _write_tokenizer(vocab_size: int, path: Path) -> None:
    """Write a byte-level tokenizer with synthetic words, so that detokenization has a realistic cost."""
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    tokens = ["<eos>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokens += [f"Ġ{i:x}" for i in range(len(tokens), vocab_size)]
    words = Tokenizer(models.BPE({token: i for i, token in enumerate(tokens)}, []))
    words.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    words.decoder = decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<eos>").save_pretrained(str(path))


if __name__ == "__main__":
    write_checkpoint(sys.argv[1], Path(sys.argv[2]))
