"""Tiny Hugging Face models with random weights, and their reference outputs."""

from __future__ import annotations

import contextlib
import io
import warnings
from pathlib import Path
from typing import Any

FAMILIES = ("llama", "qwen2", "qwen3", "qwen3-tied", "qwen3_moe")
# These dense families have layers that differ from those of `FAMILIES`.
OTHERS = (
    "arcee",
    "glm",
    "glm4",
    "mistral",
    "ministral",
    "qwen3_5_text",
    "qwen3_5_text-one",
    "qwen3_5_moe_text",
    "llama-llama3",
    "llama-linear",
    "qwen3-yarn",
    "glm4-yarn",
    "deepseek_v3-mscale",
    "deepseek_v3-yarn",
    "deepseek_v32",
    "glm_moe_dsa",
    "olmo3",
    "smollm3",
    "smollm3-yarn",
    "gpt_oss",
    "gemma4_text",
    "gemma4_unified_text",
    "nemotron_h",
    "nemotron_h-dense",
)
_YARN = dict(rope_type="yarn", rope_theta=10000.0, factor=4.0, original_max_position_embeddings=16)
_LLAMA3 = _YARN | dict(rope_type="llama3", low_freq_factor=1.0, high_freq_factor=4.0)
MIXTURES = ("qwen3_moe", "qwen2_moe", "mixtral", "glm4_moe", "deepseek_v3", "glm4_moe_lite", "qwen3_next", "minimax_m2")
_LATENT = dict(
    head_dim=8,  # transformers uses this as the RoPE dimension.
    num_key_value_heads=4,
    kv_lora_rank=32,
    qk_nope_head_dim=16,
    qk_rope_head_dim=8,
    n_routed_experts=8,
    num_experts_per_tok=4,
    moe_intermediate_size=32,
    first_k_dense_replace=1,
)
_DELTA = dict(
    layer_types=["linear_attention", "full_attention"],
    linear_num_key_heads=2,
    linear_num_value_heads=4,
    linear_key_head_dim=16,
    linear_value_head_dim=8,
)
_SHARED = dict(num_experts=8, num_experts_per_tok=2, moe_intermediate_size=32, shared_expert_intermediate_size=48)
_ONE_HEAD = dict(num_key_value_heads=1)  # With TP 2, this KV head is replicated.
_WINDOWS = dict(layer_types=["sliding_attention", "full_attention"], sliding_window=8)
_GEMMA4 = _WINDOWS | dict(
    global_head_dim=32, num_global_key_value_heads=1, attention_k_eq_v=True, final_logit_softcapping=4.0
)
# Extra config values by family, added to those in `make_model`.
OPTIONS: dict[str, dict[str, Any]] = {
    "qwen3_5_text": _DELTA,
    "qwen3_5_text-one": _DELTA | _ONE_HEAD,
    "qwen3_next": _DELTA | _SHARED,
    "qwen3_5_moe_text": _DELTA | _SHARED,
    "glm": dict(partial_rotary_factor=0.5, attention_bias=True) | _ONE_HEAD,
    "glm4": dict(partial_rotary_factor=0.5, attention_bias=True),
    "mistral": dict(sliding_window=21),
    "ministral": dict(sliding_window=8, layer_types=["full_attention", "sliding_attention"]),
    "llama-llama3": dict(rope_parameters=_LLAMA3),
    "llama-linear": dict(rope_parameters=dict(rope_type="linear", rope_theta=10000.0, factor=2.0)),
    "qwen3-yarn": dict(rope_parameters=_YARN),
    "qwen3_moe": dict(num_experts=8, num_experts_per_tok=2, moe_intermediate_size=32, norm_topk_prob=True),
    "qwen2_moe": dict(
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=32,
        shared_expert_intermediate_size=48,
        mlp_only_layers=[0],
    ),
    "minimax_m2": dict(num_local_experts=4, num_experts_per_tok=2, rotary_dim=8),
    "olmo3": _WINDOWS | dict(rope_scaling=_YARN),
    "smollm3": dict(no_rope_layer_interval=2),  # By default, the first layer without RoPE is the fourth.
    "smollm3-yarn": dict(no_rope_layer_interval=2, rope_parameters=dict(_YARN)),
    "gpt_oss": _WINDOWS | dict(num_local_experts=4, num_experts_per_tok=2, swiglu_limit=2.0),
    "gemma4_unified_text": _GEMMA4,
    "gemma4_text": _GEMMA4
    | dict(
        hidden_size_per_layer_input=0, enable_moe_block=True, num_experts=4, top_k_experts=2, moe_intermediate_size=32
    ),
    "mixtral": dict(num_local_experts=4, num_experts_per_tok=2),
    "glm4_moe": dict(
        n_routed_experts=8,
        num_experts_per_tok=4,
        n_group=4,
        topk_group=2,
        moe_intermediate_size=32,
        routed_scaling_factor=1.5,
        attention_bias=True,
        use_qk_norm=True,
        partial_rotary_factor=0.5,
    ),
    "deepseek_v3": _LATENT | dict(q_lora_rank=None, v_head_dim=16, n_group=4, topk_group=2),
    # Two pipeline stages get different numbers of layers.
    "glm4_moe_lite": _LATENT | dict(q_lora_rank=40, v_head_dim=24, num_hidden_layers=3),
}
OPTIONS["deepseek_v3-yarn"] = OPTIONS["deepseek_v3"] | dict(
    rope_parameters=_YARN | dict(mscale=1.0, mscale_all_dim=1.0), q_lora_rank=40
)
OPTIONS["glm4-yarn"] = OPTIONS["glm4"] | dict(rope_parameters=dict(_YARN))
OPTIONS["deepseek_v3-mscale"] = OPTIONS["deepseek_v3"] | dict(
    rope_parameters=_YARN | dict(mscale=1.0, mscale_all_dim=0.5)
)
# transformers breaks ties arbitrarily. Few heads, or a padding token's zero embedding, would make many scores exactly 0.
_INDEXER = dict(index_n_heads=24, index_head_dim=16, index_topk=8, q_lora_rank=40, pad_token_id=None)
OPTIONS["deepseek_v32"] = OPTIONS["deepseek_v3-mscale"] | _INDEXER
# Layers 0 and 1 have indexers, and layers 2 and 3 reuse the second. So two pipeline stages get one layer and three.
OPTIONS["glm_moe_dsa"] = OPTIONS["glm4_moe_lite"] | _INDEXER | dict(num_hidden_layers=4, index_topk_freq=4)
# The second of two pipeline stages has no attention. The dense model's heads have a size that is no power of two.
_MAMBA = dict(mamba_num_heads=8, mamba_head_dim=8, n_groups=2, ssm_state_size=16, chunk_size=16)
OPTIONS["nemotron_h"] = _MAMBA | dict(
    hybrid_override_pattern="M*-EME",
    n_routed_experts=8,
    num_experts_per_tok=3,
    moe_intermediate_size=48,
    moe_shared_expert_intermediate_size=80,
    moe_latent_size=32,
    routed_scaling_factor=2.5,
)
OPTIONS["nemotron_h-dense"] = _MAMBA | dict(hybrid_override_pattern="M-MM*-", mamba_head_dim=20, use_conv_bias=False)
VOCAB = 128


def make_config(family: str, *, layers: int = 2, vocab: int = VOCAB, **overrides: Any) -> Any:
    """Return transformers' config of a tiny model."""
    import transformers

    options: dict[str, Any] = dict(
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=layers,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=16,
        vocab_size=vocab,
        rms_norm_eps=1e-6,
        max_position_embeddings=512,
        tie_word_embeddings=family.endswith("-tied"),
        initializer_range=0.2,
        bos_token_id=None,
        eos_token_id=None,
        pad_token_id=0,
    )
    options |= OPTIONS.get(family, {}) | overrides
    if "hybrid_override_pattern" in options:
        del options["num_hidden_layers"]
    return transformers.AutoConfig.for_model(family.partition("-")[0], **options)


def make_model(
    family: str, directory: Path, *, seed: int = 0, layers: int = 2, vocab: int = VOCAB, **overrides: Any
) -> Path:
    """Write the config and safetensors of a random model, and return the directory."""
    import torch
    import transformers

    torch.manual_seed(seed)
    config = make_config(family, layers=layers, vocab=vocab, **overrides)
    model = transformers.AutoModelForCausalLM.from_config(config).eval().float()
    norms = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            if name.endswith(("proj.bias", "correction_bias", "dt_bias")):
                tensor.normal_(0, 0.2)
            elif family in ("qwen3_5_text", "qwen3_5_moe_text", "qwen3_next") and name.endswith("norm.weight"):
                tensor.add_(torch.randn_like(tensor), alpha=0.2)
            elif ".indexer.k_norm." in name:
                tensor.add_(torch.randn_like(tensor), alpha=0.3)
            elif name.endswith("norm.weight"):  # With weights of 1, one norm could take the place of another.
                tensor.add_(torch.empty_like(tensor).uniform_(-0.3, 0.3, generator=norms))
    if config.model_type == "nemotron_h":
        vary_nemotron(model)
    model.save_pretrained(directory)
    return directory


class Checkpoints(dict):
    """The directory of each family's model. One is written at its first use, unnoticed by the test that asks for it."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def __missing__(self, family: str) -> Path:
        import torch

        if family not in (*FAMILIES, *MIXTURES, *OTHERS):
            raise KeyError(family)
        quiet = contextlib.redirect_stderr(io.StringIO())
        with quiet, warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
            self[family] = make_model(family, self._root / family)
        return self[family]


def vary_nemotron(model: Any) -> None:
    """Give Mamba-2 heads whose memories range from one token to thousands, with time steps below `time_step_min` too."""
    for name, tensor in model.state_dict().items():
        if name.endswith("A_log"):
            tensor.uniform_(-2, 2)
        elif name.endswith("dt_bias"):
            tensor.uniform_(-7, 1)
        elif name.endswith((".D", "norm_f.weight")):
            tensor.uniform_(0.5, 1.5)
        elif ".conv1d." in name:
            tensor.normal_(0, 0.4)
        elif name.endswith(("out_proj.weight", "down_proj.weight", "down_proj")):
            tensor.normal_(0, 0.05)  # Squared ReLU would otherwise drown the other mixers.


def load_reference(directory: str | Path) -> Any:
    """Load the checkpoint with transformers."""
    import transformers

    return without_least_time_step(transformers.AutoModelForCausalLM.from_pretrained(directory).eval())


def without_least_time_step(model: Any) -> Any:
    """Undo the clamp that transformers 5.24 puts on Mamba-2's time step. 5.12.1 differs in more, and is no reference."""
    import transformers
    from packaging.version import Version

    if model.config.model_type == "nemotron_h" and Version(transformers.__version__) < Version("5.27.1"):
        for layer in model.model.layers:
            layer.mixer.time_step_limit, layer.mixer.time_step_min = (0.0, float("inf")), 0.0
    return model


def greedy(model: Any, prompt: list[int], tokens: int) -> list[int]:
    """Return the model's greedy continuation, computed with plain forward passes."""
    import torch

    ids = list(prompt)
    with torch.no_grad():
        for _ in range(tokens):
            ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
    return ids[len(prompt) :]


def likeliest(model: Any, prompt: list[int], output: list[int]) -> list[int]:
    """Return the argmax token at each position of `output`. This equals `output` exactly if it is greedy."""
    import torch

    with torch.no_grad():
        return model(torch.tensor([[*prompt, *output]])).logits[0, len(prompt) - 1 : -1].argmax(-1).tolist()


def logprobs(model: Any, prompt: list[int], output: list[int], temperature: float = 1.0) -> list[float]:
    """Return log_softmax(logits / temperature) at each token of the output."""
    import torch

    ids = [*prompt, *output]
    with torch.no_grad():
        scores = torch.log_softmax(model(torch.tensor([ids])).logits[0].float() / (temperature or 1.0), -1)
    return [float(scores[len(prompt) - 1 + i, token]) for i, token in enumerate(output)]


def random_prompts(count: int, *, shortest: int = 3, longest: int = 40, seed: int = 5) -> list[list[int]]:
    import random

    rng = random.Random(seed)
    return [[rng.randrange(120) for _ in range(rng.randint(shortest, longest))] for _ in range(count)]
