"""The description of a model: its sizes, and its MoE, MLA and recurrent layers. This module needs no torch."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, fields, replace
from itertools import accumulate, pairwise
from typing import Any

from megatron_rollout.model.families import SILU, Activation, ExpertNames, Family
from megatron_rollout.model.indexer_config import IndexerConfig, starting_with_indexers
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config, RecurrentConfig

#: The fields of `AttentionConfig` that the layer's projections and RoPE implement, whatever computes the scores.
_COMMON_ATTENTION = ("num_kv_heads", "head_dim", "scale", "kv_copies", "rope", "keys_are_values")
#: The further fields that both the trainer's attention and the engine's own classes implement.
ATTENTION_VARIANTS = ("window", "sinks", "soft_cap")


@dataclass(frozen=True)
class MoEConfig:
    """The MoE layers of a model.

    Attributes:
        layers: The indices of the MoE layers.
        ffn_hidden_size, shared_size: The width of one expert, and of the shared expert (0 without one).
        normalized, sigmoid: See `Family`.
        scale: `routed_scaling_factor`.
        groups: `(n_group, topk_group)` for group-limited routing, or None.
        attention_dp: The attention DP groups across which the experts are sharded, in addition to the TP ranks.
        latent_size: The width to which tokens are projected for the experts, or 0 if these take the hidden size.
    """

    layers: frozenset[int]
    num_experts: int
    top_k: int
    ffn_hidden_size: int
    shared_size: int
    normalized: bool
    sigmoid: bool
    scale: float
    groups: tuple[int, int] | None
    names: ExpertNames
    attention_dp: int = 1
    activation: Activation = SILU
    latent_size: int = 0


@dataclass(frozen=True)
class MLAConfig:
    """The sizes of multi-head latent attention (MLA). `q_lora_rank` is None if queries are not compressed."""

    q_lora_rank: int | None
    kv_lora_rank: int
    qk_nope_head_dim: int
    qk_rope_head_dim: int
    v_head_dim: int

    @property
    def key(self) -> int:
        """The size of a query or key head."""
        return self.qk_nope_head_dim + self.qk_rope_head_dim


@dataclass(frozen=True)
class AttentionConfig:
    """The attention of one layer.

    Attributes:
        scale: The whole factor on the scores, usually 1 / sqrt(head_dim).
        window: How many keys a token sees, including its own, or None for all.
        sinks: Whether each head has a learned logit that joins its softmax and has no value.
        soft_cap: The scaled scores become `soft_cap * tanh(score / soft_cap)`.
        kv_copies: The number of TP ranks that hold the same KV head (see `Architecture.over`).
        rope: The layer's resolved RoPE parameters, in a family whose types of layers each have their own.
        keys_are_values: Whether the keys' projection gives the values too.
    """

    num_kv_heads: int
    head_dim: int
    scale: float
    window: int | None = None
    sinks: bool = False
    soft_cap: float | None = None
    kv_copies: int = 1
    rope: tuple[tuple[str, Any], ...] = ()
    keys_are_values: bool = False

    def unimplemented(self, variants: Collection[str]) -> str:
        """Return the first setting of this layer that an attention implementation lacks, as "name=value", or "".

        `variants` names the optional fields that the implementation supports, beyond those that all of them do.
        """
        for field in fields(self):
            if field.name not in (*_COMMON_ATTENTION, *variants) and (value := getattr(self, field.name)):
                return f"{field.name}={value}"
        return ""


@dataclass(frozen=True)
class Architecture:
    """The shape of a decoder-only model.

    Attributes:
        rope_scaling: The resolved RoPE parameters; empty without scaling.
        rotary_share: The fraction of a head that RoPE rotates, which is 0 without RoPE.
        attention_scale: A factor on attention scores, in addition to 1 / sqrt(head_dim).
        fp8: Whether matrices are stored in FP8, except those of the Hugging Face modules in `fp8_excluded`.
        kv_copies: The number of TP ranks that hold the same KV head (see `over`).
        rotary_scale: A further factor on the rotated dimensions' part of a score (YaRN with partial RoPE).
        indexer: The indexer, if MLA is sparse.
        attention_layers: Each layer's attention, or nothing if all have plain attention of the sizes above. Read it
            through `attention`.
        output_bias: Whether the output projection of attention has a bias.
        logit_cap: The logits become `logit_cap * tanh(logit / logit_cap)`.
        only_mlp, without_mlp: The indices of the layers that have only one of the two halves of a decoder layer.
    """

    num_layers: int
    hidden_size: int
    ffn_hidden_size: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    vocab_size: int
    max_positions: int
    norm_eps: float
    rope_theta: float
    tied_embeddings: bool
    qkv_bias: bool
    qk_norm: bool
    rope_scaling: tuple[tuple[str, Any], ...] = ()
    rotary_share: float = 1.0
    attention_scale: float = 1.0
    family: Family = Family()
    experts: MoEConfig | None = None
    latent: MLAConfig | None = None
    delta: GatedDeltaNetConfig | None = None
    eos_token_ids: tuple[int, ...] = ()
    pad_token_id: int | None = None
    kv_copies: int = 1
    rotary_scale: float = 1.0
    fp8: bool = False
    fp8_excluded: frozenset[str] = frozenset()
    attention_layers: tuple[AttentionConfig, ...] = ()
    indexer: IndexerConfig | None = None
    output_bias: bool = False
    activation: Activation = SILU
    logit_cap: float | None = None
    mamba: Mamba2Config | None = None
    only_mlp: frozenset[int] = frozenset()
    without_mlp: frozenset[int] = frozenset()

    @property
    def recurrent(self) -> RecurrentConfig | None:
        """The config of the model's Gated DeltaNet or Mamba-2 layers, or None if it has no recurrent layers."""
        return self.delta or self.mamba

    @property
    def centered_norms(self) -> bool:
        """Whether the weights of the RMSNorms hold the gain minus one, as in all families with Gated DeltaNet."""
        return self.delta is not None

    @property
    def gated_attention(self) -> bool:
        """Whether each query head has a sigmoid gate on its output, as in all families with Gated DeltaNet."""
        return self.delta is not None

    def is_recurrent(self, layer: int) -> bool:
        """Return whether the layer with this index has a recurrent state."""
        return self.recurrent is not None and layer in self.recurrent.layers

    def has_kv_cache(self, layer: int) -> bool:
        """Return whether the layer with this index has attention over cached keys."""
        return not self.is_recurrent(layer) and layer not in self.only_mlp

    @property
    def attention_dp(self) -> int:
        """The number of attention DP groups. The experts are sharded across them, and all other weights are replicated."""
        return self.experts.attention_dp if self.experts else 1

    def with_attention_dp(self, groups: int) -> Architecture:
        """Return a copy whose experts, if it has any, are sharded across `groups` attention DP groups."""
        return replace(self, experts=self.experts and replace(self.experts, attention_dp=groups))

    def over(self, tp: int) -> Architecture:
        """Return the architecture for a server with `tp` TP ranks, replicating KV heads if there are too few."""
        layers = tuple(
            layer if tp % layer.num_kv_heads else replace(layer, kv_copies=tp // layer.num_kv_heads)
            for layer in self.attention_layers
        )
        copies = self.kv_copies if tp % self.num_kv_heads else tp // self.num_kv_heads
        return replace(self, kv_copies=copies, attention_layers=layers)

    def attention(self, layer: int) -> AttentionConfig:
        """Return the attention of the layer with this index. The MTP head, at `num_layers`, has plain attention."""
        if layer < len(self.attention_layers):
            return self.attention_layers[layer]
        scale = self.attention_scale * self.head_dim**-0.5
        return AttentionConfig(self.num_kv_heads, self.head_dim, scale, kv_copies=self.kv_copies)

    def indexer_of(self, layer: int) -> IndexerConfig | None:
        """Return a layer's own sparse-attention indexer, or None. The MTP head of a sparse model always has one."""
        return None if self.indexer is None or layer in self.indexer.shared else self.indexer

    @property
    def active_ffn_size(self) -> int:
        """The MLP width that a token passes through, averaged over the layers."""
        mlps = self.num_layers - len(self.without_mlp)
        if self.experts is None:
            return mlps * self.ffn_hidden_size // self.num_layers
        experts, sparse = self.experts, len(self.experts.layers)
        routed = experts.top_k * experts.ffn_hidden_size
        if experts.latent_size:  # This is the width of a plain MLP with as many weights.
            routed = routed * experts.latent_size // self.hidden_size + experts.latent_size
        return (sparse * (routed + experts.shared_size) + (mlps - sparse) * self.ffn_hidden_size) // self.num_layers

    @property
    def untrainable(self) -> str:
        """The name of the feature that keeps the built-in trainer from training this model, or "" if there is none."""
        if self.indexer is not None:
            return "the sparse attention of deepseek_v32 and glm_moe_dsa"
        return "nemotron_h" if self.mamba is not None else ""

    def check_parallel(self, *, tp: int, pp: int, cp: int = 1, option_prefix: str = "--") -> None:
        """Raise one ValueError with every reason why this TP, PP and CP layout does not fit the model."""
        problems = []
        sizes = {
            "num_attention_heads": self.num_heads,
            "num_key_value_heads": self.num_kv_heads * self.kv_copies,
            "intermediate_size": self.ffn_hidden_size,
            "vocab_size": self.vocab_size,
        }
        for layer in self.attention_layers:
            if layer.num_kv_heads != self.num_kv_heads:
                sizes["number of KV heads in some layers"] = layer.num_kv_heads * layer.kv_copies
        if self.experts is not None:
            sizes |= {"number of experts": self.experts.num_experts, "shared expert's size": self.experts.shared_size}
        if self.recurrent is not None:
            sizes |= self.recurrent.sharded
            if cp > 1:
                problems.append(
                    f"{option_prefix}context-parallel-size {cp}: "
                    f"{self.recurrent.name} does not support context parallelism; set it to 1"
                )
        for name, size in sizes.items():
            if size % tp:
                problems.append(
                    f"{option_prefix}tensor-model-parallel-size {tp} does not divide the model's {name} {size}"
                )
        if self.num_layers < pp:
            problems.append(f"{option_prefix}pipeline-model-parallel-size {pp}: the model has {self.num_layers} layers")
        elif self.indexer and any(stage.start in self.indexer.shared for stage in self.stages(pp)):
            problems.append(
                f"{option_prefix}pipeline-model-parallel-size {pp} separates layers that share an indexer; lower it"
            )
        if problems:
            raise ValueError("; ".join(problems))

    def stages(self, pp: int) -> list[range]:
        """Return the layers of each pipeline stage. As in megatron-core, only the first and last may differ in size."""
        sizes = [self.num_layers // pp] * pp
        if self.num_layers % pp:
            middle = min(sizes[0] + 1, (self.num_layers - 2) // max(1, pp - 2))
            ends = self.num_layers - middle * (pp - 2)
            sizes = [ends - ends // 2, *[middle] * (pp - 2), ends // 2]
        if self.indexer:
            sizes = list(starting_with_indexers(tuple(sizes), self.indexer.shared))
        return [range(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]

    def state_gb(self, tp: int, pp: int) -> float:
        """Return one request's Mamba or Gated DeltaNet state, in GB, on the rank that holds the most of it."""
        return max(self.recurrent.state_gb(stage, tp) for stage in self.stages(pp)) if self.recurrent else 0.0

    def check_context(self, option: str, length: int | None) -> None:
        """Raise ValueError, naming `option`, if `length` is outside the model's context."""
        if length is not None and not 1 <= length <= self.max_positions:
            raise ValueError(
                f"{option} {length}: the model has {self.max_positions} positions (max_position_embeddings); "
                "use a length from 1 to that number"
            )
