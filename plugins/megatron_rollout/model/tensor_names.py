"""The Hugging Face tensors that make up each parameter of a model, and how TP shards them."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field

import torch

from megatron_rollout.model.architecture import Architecture, AttentionConfig, MLAConfig, MoEConfig
from megatron_rollout.model.families import Activation, Family
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config

Shape = tuple[int, ...]


@dataclass(frozen=True)
class Mapping:
    """The Hugging Face tensors that make up one megatron-core parameter.

    Attributes:
        tensors: {name: shape}, in the parameter's order.
        dim: The dimension that TP shards, or None for a replicated parameter.
        whole: Whether whole MoE experts are distributed: as tensors of their own, or along `dim` if they are fused.
        parts: For a fused tensor, the sizes along `dim` of the parts that are sharded separately.
        groups: For a parameter interleaved by head group, the rows per group of each tensor or part.
        copies: For replicated KV heads, how many consecutive ranks hold the same shard.
        interleaved: For fused experts, whether the tensor alternates the gate's and the up projection's outputs.
        transposed: For fused experts, whether the tensor is [experts, inputs, outputs].
    """

    tensors: dict[str, Shape]
    dim: int | None = None
    whole: bool = False
    parts: dict[str, tuple[int, ...]] = field(default_factory=dict)
    groups: tuple[int, ...] = ()
    copies: dict[str, int] = field(default_factory=dict)
    interleaved: bool = False
    transposed: bool = False

    def in_stored_order(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return a view of the parameter whose elements have the order of the Hugging Face tensor."""
        if self.interleaved:
            parameter = parameter.unflatten(1, (2, -1)).transpose(1, 2)
        return parameter.movedim(-1, 1) if self.transposed else parameter


@functools.cache
def outer_mappings(a: Architecture, value_head: bool) -> dict[str, Mapping]:
    """Return the Hugging Face tensors of the embedding, the final norm and the output layer, by parameter name."""
    rows = (a.vocab_size, a.hidden_size)
    embeddings = a.family.embedding_weight
    output = Mapping({embeddings if a.tied_embeddings else a.family.head: rows}, 0)
    return {
        "embedding.word_embeddings.weight": Mapping({embeddings: rows}, 0),
        "decoder.final_layernorm.weight": Mapping({f"{a.family.prefix}{a.family.final_norm}.weight": (a.hidden_size,)}),
        "output_layer.weight": Mapping({"score.weight": (1, a.hidden_size)}) if value_head else output,
    }


@functools.cache
def layer_mappings(a: Architecture, number: int) -> dict[str, Mapping]:
    """Return the Hugging Face tensors of each parameter of decoder layer `number`, by its name in the layer."""
    hidden = a.hidden_size
    at = f"{a.family.prefix}layers.{number}."
    sparse = a.experts is not None and number in a.experts.layers
    table = {
        f"{ours}.weight": Mapping({f"{at}{theirs}.weight": (hidden,)})
        for ours, theirs in _norms(a.family, sparse).items()
        if theirs
    }
    if a.family.scaled:
        table["mlp_bda.scale"] = Mapping({f"{at}layer_scalar": (1,)})
    if number in a.only_mlp:
        del table["input_layernorm.weight"]
    elif a.latent is not None:
        table |= _latent_attention(a, a.latent, at)
        if indexer := a.indexer_of(number):
            for name, shape in indexer.tensors(hidden, a.latent.q_lora_rank or hidden).items():
                table[f"self_attention.indexer.{name}"] = Mapping({f"{at}self_attn.indexer.{name}": shape})
    elif a.delta is not None and number in a.delta.layers:
        table |= _gated_delta(a.delta, a.family.delta, hidden, f"{at}linear_attn.")
    elif a.mamba is not None and number in a.mamba.layers:
        table |= _mamba(a.mamba, hidden, f"{at}mixer.")
    else:
        table |= _attention(a, a.attention(number), f"{at}{a.family.attention}.")
    if number in a.without_mlp:
        del table["pre_mlp_layernorm.weight"]
        return table
    if a.experts is not None and sparse:
        if a.family.parallel_mlp:
            table |= _dense("mlp.dense", f"{at}mlp", hidden, a.ffn_hidden_size, a.activation)
            table["mlp.router.scale"] = Mapping({f"{at}router.scale": (hidden,)})
            table["mlp.router.expert_scale"] = Mapping({f"{at}router.per_expert_scale": (a.experts.num_experts,)})
        return table | _sparse(a.experts, hidden, at)
    return table | _dense(
        "mlp", at + a.family.mlp, hidden, a.ffn_hidden_size, a.activation, joint=a.family.joint_gate_up
    )


def _norms(family: Family, sparse: bool) -> dict[str, str]:
    """Map our name of each hidden-size norm of a layer to its Hugging Face name, or to "" if the family lacks that norm."""
    names = family.norms
    before = {"input_layernorm": names.before_attention, "pre_mlp_layernorm": names.before_mlp}
    after = {"self_attention.linear_proj.norm": names.after_attention, "mlp.linear_fc2.norm": names.after_mlp}
    if not (sparse and family.parallel_mlp):
        return before | after if family.norms_after else before
    return {
        "input_layernorm": names.before_attention,
        "self_attention.linear_proj.norm": names.after_attention,
        "mlp.before_dense": names.before_mlp,
        "mlp.dense.linear_fc2.norm": f"{names.after_mlp}_1",
        "mlp.before_experts": f"{names.before_mlp}_2",
        "mlp.after_experts": f"{names.after_mlp}_2",
        "mlp.norm": names.after_mlp,
    }


def _attention(a: Architecture, layer: AttentionConfig, at: str) -> dict[str, Mapping]:
    hidden, size, stored = a.hidden_size, layer.head_dim, "k" if layer.keys_are_values else "kv"
    queries = a.num_heads * size * (2 if a.gated_attention else 1)  # Each query is stored with its gate.
    heads = {"q": queries} | dict.fromkeys(stored, layer.num_kv_heads * size)
    groups = (queries // (layer.num_kv_heads * layer.kv_copies), *[size] * len(stored))

    def joint(kind: str, *columns: int) -> Mapping:
        names = {x: f"{at}{x}_proj.{kind}" for x in heads}
        copies = {names[x]: layer.kv_copies for x in stored}
        return Mapping({names[x]: (rows, *columns) for x, rows in heads.items()}, 0, groups=groups, copies=copies)

    table = {
        "self_attention.linear_qkv.weight": joint("weight", hidden),
        "self_attention.linear_proj.weight": Mapping({f"{at}o_proj.weight": (hidden, a.num_heads * size)}, 1),
    }
    if a.qkv_bias:
        table["self_attention.linear_qkv.bias"] = joint("bias")
    if a.output_bias:
        table["self_attention.linear_proj.bias"] = Mapping({f"{at}o_proj.bias": (hidden,)})
    if layer.sinks:
        table["self_attention.core_attention.sinks"] = Mapping({f"{at}sinks": (a.num_heads,)}, 0)
    if a.family.wide_qk_norm:
        for x, copies in (("q", 1), ("k", layer.kv_copies)):
            name = f"{at}{x}_norm.weight"
            table[f"self_attention.{x}_norm.weight"] = Mapping({name: (heads[x],)}, 0, copies={name: copies})
    if a.qk_norm:
        norms = {x: Mapping({f"{at}{x}_norm.weight": (size,)}) for x in "qk"}
        table |= {f"self_attention.{x}_layernorm.weight": norm for x, norm in norms.items()}
    return table


def _latent_attention(a: Architecture, latent: MLAConfig, at: str) -> dict[str, Mapping]:
    """Return the Hugging Face tensors of each attention parameter of an MLA layer."""
    hidden, heads = a.hidden_size, a.num_heads
    parts: dict[str, tuple[str, Shape, int | None]] = {
        "linear_kv_down_proj": ("kv_a_proj_with_mqa", (latent.kv_lora_rank + latent.qk_rope_head_dim, hidden), None),
        "kv_layernorm": ("kv_a_layernorm", (latent.kv_lora_rank,), None),
        "linear_kv_up_proj": (
            "kv_b_proj",
            (heads * (latent.qk_nope_head_dim + latent.v_head_dim), latent.kv_lora_rank),
            0,
        ),
        "linear_proj": ("o_proj", (hidden, heads * latent.v_head_dim), 1),
    }
    if latent.q_lora_rank is None:
        parts["linear_q_up_proj"] = ("q_proj", (heads * a.head_dim, hidden), 0)
    else:
        parts |= {
            "linear_q_down_proj": ("q_a_proj", (latent.q_lora_rank, hidden), None),
            "q_layernorm": ("q_a_layernorm", (latent.q_lora_rank,), None),
            "linear_q_up_proj": ("q_b_proj", (heads * a.head_dim, latent.q_lora_rank), 0),
        }
    return {
        f"self_attention.{ours}.weight": Mapping({f"{at}self_attn.{theirs}.weight": shape}, dim)
        for ours, (theirs, shape, dim) in parts.items()
    }


def _gated_delta(delta: GatedDeltaNetConfig, names: tuple[str, ...], hidden: int, at: str) -> dict[str, Mapping]:
    """Return the Hugging Face tensors of each parameter of a Gated DeltaNet layer whose input projections are `names`."""
    sizes = [rows * delta.key_heads for rows in delta.rows]
    convolved, conv = tuple(sizes[:3]), f"{at}conv1d.weight"
    if len(names) == 2:  # The two tensors are interleaved by head.
        inputs = Mapping(
            {f"{at}{names[0]}.weight": (sum(sizes[:4]), hidden), f"{at}{names[1]}.weight": (sum(sizes[4:]), hidden)},
            0,
            groups=(sum(delta.rows[:4]), sum(delta.rows[4:])),
        )
    else:
        rows = [sum(convolved), *sizes[3:]]
        tensors: dict[str, Shape] = {
            f"{at}{name}.weight": (size, hidden) for name, size in zip(names, rows, strict=True)
        }
        inputs = Mapping(tensors, 0, parts={f"{at}{names[0]}.weight": convolved}, groups=delta.rows)
    table = {
        "in_proj.weight": inputs,
        "conv": Mapping({conv: (sum(convolved), 1, delta.window)}, 0, parts={conv: convolved}, groups=delta.rows[:3]),
        "A_log": Mapping({f"{at}A_log": (delta.value_heads,)}, 0),
        "dt_bias": Mapping({f"{at}dt_bias": (delta.value_heads,)}, 0),
        "norm": Mapping({f"{at}norm.weight": (delta.value,)}),
        "out_proj.weight": Mapping({f"{at}out_proj.weight": (hidden, delta.value_heads * delta.value)}, 1),
    }
    return {f"self_attention.{name}": mapping for name, mapping in table.items()}


def _mamba(mamba: Mamba2Config, hidden: int, at: str) -> dict[str, Mapping]:
    """Return the Hugging Face tensors of each parameter of a Mamba-2 layer.

    Checkpoints store each part of a fused tensor contiguously, whereas our parameters interleave the parts by group.
    """

    def by_group(name: str, rows: tuple[int, ...], *columns: int) -> Mapping:
        parts = tuple(mamba.groups * size for size in rows)
        return Mapping({at + name: (sum(parts), *columns)}, 0, parts={at + name: parts}, groups=rows)

    inner, convolved = mamba.heads * mamba.head_dim, mamba.rows[1:4]
    table = {
        "in_proj.weight": by_group("in_proj.weight", mamba.rows, hidden),
        "conv": by_group("conv1d.weight", convolved, 1, mamba.window),
        **{name: Mapping({at + name: (mamba.heads,)}, 0) for name in ("A_log", "D", "dt_bias")},
        "norm": Mapping({f"{at}norm.weight": (inner,)}, 0),
        "out_proj.weight": Mapping({f"{at}out_proj.weight": (hidden, inner)}, 1),
    }
    if mamba.conv_bias:
        table["conv_bias"] = by_group("conv1d.bias", convolved)
    return {f"self_attention.{name}": mapping for name, mapping in table.items()}


def _dense(
    ours: str, theirs: str, hidden: int, size: int, activation: Activation, *, joint: bool = False
) -> dict[str, Mapping]:
    inputs = ("gate", "up") if activation.inputs == 2 else ("up",)
    first = Mapping({f"{theirs}.{x}_proj.weight": (size, hidden) for x in inputs}, 0)
    if joint:
        name = f"{theirs}.gate_up_proj.weight"
        first = Mapping({name: (2 * size, hidden)}, 0, parts={name: (size, size)})
    return {
        f"{ours}.linear_fc1.weight": first,
        f"{ours}.linear_fc2.weight": Mapping({f"{theirs}.down_proj.weight": (hidden, size)}, 1),
    }


def _sparse(experts: MoEConfig, hidden: int, at: str) -> dict[str, Mapping]:
    names, size = experts.names, experts.ffn_hidden_size
    *first, down = names.parts
    width = experts.latent_size or hidden
    prefixes = [f"{at}{names.experts}.{i}" for i in range(experts.num_experts)]
    table = {
        "mlp.router.weight": Mapping({f"{at}{names.router}.weight": (experts.num_experts, hidden)}),
        "mlp.fc1": Mapping({f"{e}.{part}.weight": (size, width) for e in prefixes for part in first}, whole=True),
        "mlp.fc2": Mapping({f"{e}.{down}.weight": (width, size) for e in prefixes}, whole=True),
    }
    if names.fused:
        table |= _fused_experts(experts, hidden, f"{at}{names.experts}.")
    if names.biased:
        table["mlp.router.logit_bias"] = Mapping({f"{at}{names.router}.bias": (experts.num_experts,)})
    if experts.sigmoid:
        table["mlp.router.bias"] = Mapping({at + names.correction_bias.format(names.router): (experts.num_experts,)})
    if names.shared:
        table |= _dense("mlp.shared", f"{at}{names.shared}", hidden, experts.shared_size, experts.activation)
    if experts.latent_size:
        table["mlp.to_latent.weight"] = Mapping({f"{at}{names.latent[0]}.weight": (width, hidden)})
        table["mlp.from_latent.weight"] = Mapping({f"{at}{names.latent[1]}.weight": (hidden, width)})
    if names.shared_gate:
        table["mlp.shared_gate"] = Mapping({f"{at}{names.shared_gate}.weight": (1, hidden)})
    return table


def _fused_experts(experts: MoEConfig, hidden: int, at: str) -> dict[str, Mapping]:
    count, size = experts.num_experts, experts.ffn_hidden_size

    def fused(name: str, *shape: int, interleaved: bool = False, transposed: bool = False) -> Mapping:
        return Mapping({at + name: (count, *shape)}, 0, whole=True, interleaved=interleaved, transposed=transposed)

    if not experts.names.biased:
        return {"mlp.fc1": fused("gate_up_proj", 2 * size, hidden), "mlp.fc2": fused("down_proj", hidden, size)}
    return {
        "mlp.fc1": fused("gate_up_proj", hidden, 2 * size, interleaved=True, transposed=True),
        "mlp.fc2": fused("down_proj", size, hidden, transposed=True),
        "mlp.fc1_bias": fused("gate_up_proj_bias", 2 * size, interleaved=True),
        "mlp.fc2_bias": fused("down_proj_bias", hidden),
    }
