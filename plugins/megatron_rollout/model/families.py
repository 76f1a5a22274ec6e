"""The supported model families and how they differ. This module needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

Kind = Literal["silu", "gelu", "clamped", "relu2"]


class Activation(NamedTuple):
    """How an MLP combines its gate and up projections.

    "silu" is silu(gate) · up, and "gelu" the same with GELU's tanh approximation. "clamped" is gpt-oss's
    gate · sigmoid(alpha · gate) · (up + 1), with the gate at most `limit` and up within ±`limit`. "relu2" is relu(up)², and
    has no gate.
    """

    kind: Kind = "silu"
    alpha: float = 1.0
    limit: float = 0.0

    @property
    def inputs(self) -> int:
        """The number of input projections: 2 (gate and up), or 1 for an activation without a gate."""
        return 1 if self.kind == "relu2" else 2


SILU = Activation()


@dataclass(frozen=True)
class ExpertNames:
    """The Hugging Face names of an MoE layer's tensors, below `model.layers.N`.

    Attributes:
        parts: The gate (if there is one), up and down projections of one expert.
        shared, shared_gate: The shared expert and the gate on its output, or "" where there is none.
        correction_bias: The bias on a sigmoid router's selection. `{}` stands for the router.
        fused: Whether checkpoints hold all experts in two tensors, and transformers reads no other layout.
        biased: Whether the router and the experts have biases. As in gpt-oss, the fused tensors are then [experts,
            inputs, outputs], and gate and up alternate.
        latent: The projections into and out of the experts' latent space.
    """

    router: str = "mlp.gate"
    experts: str = "mlp.experts"
    parts: tuple[str, ...] = ("gate_proj", "up_proj", "down_proj")
    shared: str = ""
    shared_gate: str = ""
    correction_bias: str = "{}.e_score_correction_bias"
    fused: bool = False
    biased: bool = False
    latent: tuple[str, ...] = ()


@dataclass(frozen=True)
class _NormNames:
    """The Hugging Face names of a layer's norms, or "" where there is none. See `Family.norms_after`."""

    before_attention: str = "input_layernorm"
    before_mlp: str = "post_attention_layernorm"
    after_attention: str = "post_self_attn_layernorm"
    after_mlp: str = "post_mlp_layernorm"


@dataclass(frozen=True)
class MTPNames:
    """The Hugging Face names of a multi-token prediction (MTP) head. In each, `{}` stands for the prefix of its layer.

    Attributes:
        prefix: What precedes `layers.0.` in its layer's names, or None if it is numbered as the decoder's next layer.
        token_norm, hidden_norm: The norms of the next token's embedding and of the decoder's output.
        projection: The matrix that combines the two.
        final_norm: The norm before the output layer.
        hidden_first: Whether the decoder's output is the first half of the projection's input.
    """

    prefix: str | None = None
    token_norm: str = "{}enorm"
    hidden_norm: str = "{}hnorm"
    projection: str = "{}eh_proj"
    final_norm: str = "{}shared_head.norm"
    hidden_first: bool = False


@dataclass(frozen=True)
class Family:
    """What a `model_type` implies beyond the keys of its config.

    Attributes:
        qkv_bias, output_bias, qk_norm: A constant, or the name of the config key that decides.
        experts: The tensor names of an MoE model, or None for a dense one.
        normalized: Whether a token's routing weights sum to 1, for families without `norm_topk_prob`.
        sigmoid: Whether the router scores by sigmoid and selects experts with a correction bias.
        latent: Whether attention is MLA.
        norms_after: Whether the outputs of attention and MLP are normalized too.
        joint_gate_up: Whether checkpoints store a dense MLP's gate and up projections as one tensor.
        delta: The names of the input projections of Gated DeltaNet layers. Such models also have gated attention and
            zero-centered norms.
        prefix: The prefix of all tensor names but `head`. VLMs have their own.
        head: The name of the output layer's weight.
        partial_rotary: Whether the family reads `partial_rotary_factor`.
        config_type: The `model_type` whose config class in transformers applies, if it is not the family's own.
        mtp: The names of the MTP head, if the family's checkpoints may have one.
        indexer, interleaved_indexer: Whether MLA is sparse, and whether its indexer's RoPE is interleaved.
        wide_qk_norm: Whether one norm spans all query heads and another all key heads.
        value_norm: Whether values are normalized, without a weight.
        windows: Whether the family reads `sliding_window`, and `layer_types` if it has them.
        rope_by_type: Whether `rope_parameters` has an entry for each type of layer.
        score_scale: The factor on attention scores, if it is not 1 / sqrt(head_dim).
        activation: The kind of the MLPs' activation function.
        scaled: Whether embeddings are multiplied by sqrt(hidden_size), and each layer's output by a stored scalar.
        parallel_mlp: Whether an MoE layer keeps its dense MLP, as in Gemma 4.
        reads: The config keys that this family implements, and that are rejected for the others.
        embedding, final_norm: The names of those modules, after `prefix`.
        attention, mlp: The names of those modules within a layer.
    """

    qkv_bias: bool | str = False
    qk_norm: bool | str = False
    experts: ExpertNames | None = None
    normalized: bool = False
    sigmoid: bool = False
    latent: bool = False
    interleaved_rope: bool = False
    norms_after: bool = False
    joint_gate_up: bool = False
    delta: tuple[str, ...] = ()
    prefix: str = "model."
    head: str = "lm_head.weight"
    partial_rotary: bool = False
    config_type: str = ""
    mtp: MTPNames | None = None
    indexer: bool = False
    interleaved_indexer: bool = False
    norms: _NormNames = _NormNames()
    output_bias: bool | str = False
    wide_qk_norm: bool = False
    value_norm: bool = False
    windows: bool = False
    rope_by_type: bool = False
    sinks: bool = False
    score_scale: float | None = None
    activation: Kind = "silu"
    scaled: bool = False
    parallel_mlp: bool = False
    reads: tuple[str, ...] = ()
    embedding: str = "embed_tokens"
    final_norm: str = "norm"
    attention: str = "self_attn"
    mlp: str = "mlp"

    @property
    def text_only(self) -> bool:
        return "language_model" not in self.prefix

    @property
    def embedding_weight(self) -> str:
        return f"{self.prefix}{self.embedding}.weight"


_SHARED = ExpertNames(shared="mlp.shared_experts")
_GATED_SHARED = ExpertNames(shared="mlp.shared_expert", shared_gate="mlp.shared_expert_gate")
_MIMO_MTP = MTPNames("model.mtp_", "{}token_layernorm", "{}hidden_layernorm", "{}input_proj", "{}final_layernorm", True)
_QWEN_MTP = MTPNames("mtp.", "mtp.pre_fc_norm_embedding", "mtp.pre_fc_norm_hidden", "mtp.fc", "mtp.norm")
_GLM = Family(qkv_bias="attention_bias", partial_rotary=True, interleaved_rope=True, joint_gate_up=True)
_MLA = Family(experts=_SHARED, normalized=True, sigmoid=True, latent=True, mtp=MTPNames())
_QWEN3_5 = Family(
    qk_norm=True, partial_rotary=True, delta=("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a"), mtp=_QWEN_MTP
)
_QWEN3_5_MOE = replace(_QWEN3_5, experts=_GATED_SHARED, normalized=True)
_VLM_PREFIX = "model.language_model."
_MIXTRAL_EXPERTS = ExpertNames("block_sparse_moe.gate", "block_sparse_moe.experts", ("w1", "w3", "w2"))
_GEMMA4 = Family(
    qk_norm=True,
    value_norm=True,
    windows=True,
    rope_by_type=True,
    score_scale=1.0,
    norms=_NormNames(
        "input_layernorm", "pre_feedforward_layernorm", "post_attention_layernorm", "post_feedforward_layernorm"
    ),
    norms_after=True,
    activation="gelu",
    scaled=True,
    reads=("final_logit_softcapping", "per_layer_config"),
)
_GEMMA4_MOE = replace(
    _GEMMA4, experts=ExpertNames("router.proj", "experts", fused=True), normalized=True, parallel_mlp=True
)
_NEMOTRON_EXPERTS = ExpertNames(
    "mixer.gate",
    "mixer.experts",
    ("up_proj", "down_proj"),
    shared="mixer.shared_experts",
    latent=("mixer.fc1_latent_proj", "mixer.fc2_latent_proj"),
)

FAMILIES = {
    "llama": Family(),
    "arcee": Family(activation="relu2"),
    "smollm3": Family(windows=True, reads=("no_rope_layers",)),
    "mistral": Family(windows=True),
    "ministral": Family(windows=True),
    "qwen2": Family(qkv_bias=True),
    "mimo": Family(qkv_bias=True, config_type="qwen2", mtp=_MIMO_MTP),
    "qwen3": Family(qk_norm=True),
    "glm": _GLM,
    "glm4": replace(_GLM, norms_after=True),
    "qwen2_moe": Family(qkv_bias="qkv_bias", experts=_GATED_SHARED),
    "qwen3_moe": Family(qk_norm=True, experts=ExpertNames()),
    "mixtral": Family(experts=_MIXTRAL_EXPERTS, normalized=True),
    "minimax_m2": Family(
        wide_qk_norm=True,
        partial_rotary=True,
        experts=replace(_MIXTRAL_EXPERTS, correction_bias="block_sparse_moe.e_score_correction_bias"),
        normalized=True,
        sigmoid=True,
    ),
    "glm4_moe": Family(
        qkv_bias="attention_bias",
        qk_norm="use_qk_norm",
        partial_rotary=True,
        experts=_SHARED,
        normalized=True,
        sigmoid=True,
        mtp=MTPNames(),
    ),
    "glm4_moe_lite": _MLA,
    "deepseek_v3": _MLA,
    "deepseek_v32": replace(_MLA, indexer=True),
    "glm_moe_dsa": replace(_MLA, indexer=True, interleaved_indexer=True),
    "joyai_llm_flash": replace(_MLA, config_type="deepseek_v3"),
    "kimi_k2": replace(_MLA, config_type="deepseek_v3"),
    "kimi_k25": replace(
        _MLA, config_type="deepseek_v3", prefix="language_model.model.", head="language_model.lm_head.weight"
    ),
    "qwen3_next": replace(_QWEN3_5_MOE, delta=("in_proj_qkvz", "in_proj_ba")),
    "qwen3_vl": Family(qk_norm=True, prefix=_VLM_PREFIX, config_type="qwen3_vl_text"),
    "qwen3_vl_moe": Family(
        qk_norm=True, experts=ExpertNames(), normalized=True, prefix=_VLM_PREFIX, config_type="qwen3_vl_moe_text"
    ),
    "qwen3_5_text": _QWEN3_5,
    "qwen3_5": replace(_QWEN3_5, prefix=_VLM_PREFIX, config_type="qwen3_5_text"),
    "qwen3_5_moe_text": _QWEN3_5_MOE,
    "qwen3_5_moe": replace(_QWEN3_5_MOE, prefix=_VLM_PREFIX, config_type="qwen3_5_moe_text"),
    "olmo3": Family(
        wide_qk_norm=True,
        windows=True,
        rope_by_type=True,
        norms=_NormNames("", "", "post_attention_layernorm", "post_feedforward_layernorm"),
        norms_after=True,
    ),
    "gpt_oss": Family(
        qkv_bias="attention_bias",
        output_bias="attention_bias",
        windows=True,
        sinks=True,
        experts=ExpertNames("mlp.router", fused=True, biased=True),
        normalized=True,
        activation="clamped",
        reads=("swiglu_limit",),
    ),
    "gemma4_text": _GEMMA4_MOE,
    "gemma4": replace(_GEMMA4_MOE, prefix=_VLM_PREFIX, config_type="gemma4_text"),
    "gemma4_unified_text": _GEMMA4,
    "gemma4_unified": replace(_GEMMA4, prefix=_VLM_PREFIX, config_type="gemma4_unified_text"),
    "nemotron_h": Family(
        experts=_NEMOTRON_EXPERTS,
        normalized=True,
        sigmoid=True,
        activation="relu2",
        prefix="backbone.",
        embedding="embeddings",
        final_norm="norm_f",
        attention="mixer",
        mlp="mixer",
        norms=_NormNames("norm", "norm"),
    ),
}


def supported_type(model_type: object) -> str:
    """Return a config's `model_type`. Raises ValueError if the engine does not serve that family."""
    if not isinstance(model_type, str) or model_type not in FAMILIES:
        raise ValueError(
            f"model_type {model_type!r} is not supported; the supported types are {', '.join(sorted(FAMILIES))}"
        )
    return model_type
