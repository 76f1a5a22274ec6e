"""The supported model families and how they differ."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class ExpertNames:
    """Hugging Face names of a sparse layer's tensors, below `model.layers.N.`

    parts: gate, up and down projection of one expert. shared: the expert that every token goes through, and what weighs
    its part; "" where there is none.
    """

    router: str = "mlp.gate"
    experts: str = "mlp.experts"
    parts: tuple[str, ...] = ("gate_proj", "up_proj", "down_proj")
    shared: str = ""
    shared_gate: str = ""


@dataclass(frozen=True)
class Family:
    """What a `model_type` means beyond its config.json. qkv_bias, qk_norm: or the name of the option that says so.

    normalized: the scores of a token's experts add up to 1, unless the config's `norm_topk_prob` says otherwise. sigmoid:
    each expert is scored on its own, and a bias that is no part of the score helps to choose. latent: see `Latent`.

    rotates_pairs: what the rotary embedding rotates together are neighbours, not numbers of a head's two halves.
    norms_after: what attention and feed-forward part put out is normalised, too. joint_gate_up: a checkpoint has these two
    projections of a dense layer as one tensor.

    prefix: of its tensors' names, but of the output layer, which is `head`. Where it is not the usual one, the model also
    sees: its text part generates and trains, the rest is only kept.

    delta: names of what `Delta` layers project their input by. Such a model also gates what its attention puts out, and
    its norms multiply by 1 + weight.
    """

    qkv_bias: bool | str = False
    qk_norm: bool | str = False
    experts: ExpertNames | None = None
    normalized: bool = False
    sigmoid: bool = False
    latent: bool = False
    rotates_pairs: bool = False
    norms_after: bool = False
    joint_gate_up: bool = False
    delta: tuple[str, ...] = ()
    prefix: str = "model."
    head: str = "lm_head.weight"

    @property
    def text_only(self) -> bool:
        return self.prefix == "model."


_SHARED = ExpertNames(shared="mlp.shared_experts")
_WEIGHED = ExpertNames(shared="mlp.shared_expert", shared_gate="mlp.shared_expert_gate")
_LATENT = Family(experts=_SHARED, normalized=True, sigmoid=True, latent=True)
_QWEN3_5 = Family(qk_norm=True, delta=("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a"))
_SEES = "model.language_model."

FAMILIES = {
    "llama": Family(),
    "qwen2": Family(qkv_bias=True),
    "mimo": Family(qkv_bias=True),
    "qwen3": Family(qk_norm=True),
    "glm": Family(qkv_bias="attention_bias", rotates_pairs=True, joint_gate_up=True),
    "glm4": Family(qkv_bias="attention_bias", rotates_pairs=True, joint_gate_up=True, norms_after=True),
    "qwen2_moe": Family(qkv_bias=True, experts=_WEIGHED),
    "qwen3_moe": Family(qk_norm=True, experts=ExpertNames()),
    "mixtral": Family(
        experts=ExpertNames("block_sparse_moe.gate", "block_sparse_moe.experts", ("w1", "w3", "w2")), normalized=True
    ),
    "glm4_moe": Family(
        qkv_bias="attention_bias", qk_norm="use_qk_norm", experts=_SHARED, normalized=True, sigmoid=True
    ),
    "glm4_moe_lite": _LATENT,
    "deepseek_v3": _LATENT,
    "joyai_llm_flash": _LATENT,
    "kimi_k2": _LATENT,
    "kimi_k25": replace(_LATENT, prefix="language_model.model.", head="language_model.lm_head.weight"),
    "qwen3_next": Family(qk_norm=True, experts=_WEIGHED, normalized=True, delta=("in_proj_qkvz", "in_proj_ba")),
    "qwen3_5_text": _QWEN3_5,
    "qwen3_5": replace(_QWEN3_5, prefix=_SEES),
    "qwen3_5_moe_text": replace(_QWEN3_5, experts=_WEIGHED, normalized=True),
    "qwen3_5_moe": replace(_QWEN3_5, experts=_WEIGHED, normalized=True, prefix=_SEES),
}
