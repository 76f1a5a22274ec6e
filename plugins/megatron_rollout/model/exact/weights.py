"""Find the weights of a megatron-core decoder layer, whether it is built from Transformer Engine's modules or from ours.

This is an allow-list. A module of another class, or a parameter that the exact forward pass would not read, is an error.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import Module

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.architecture import Architecture, MoEConfig
from megatron_rollout.model.exact.delta import DeltaHeads, heads_of_whole_layer

#: The known module classes, by their top-level package.
_CLASSES = {
    "megatron": """GPTModel LinearCrossEntropyModule
        TransformerLayer MoETransformerLayer SelfAttention MLP MoELayer TopKRouter SequentialMLP TEGroupedMLP
        SharedExpertMLP IdentityOp IdentityFuncOp ColumnParallelLinear RowParallelLinear TEColumnParallelLinear
        TELayerNormColumnParallelLinear TERowParallelLinear TEColumnParallelGroupedLinear TERowParallelGroupedLinear
        DotProductAttention TEDotProductAttention""",
    "transformer_engine": "RMSNorm",
    "torch": "RMSNorm ModuleList",
    "megatron_rollout": """RMSNorm CoreAttention GatedAttention PairedAttention YarnAttention NormedProjection SparseMLP
        Router GatedDelta""",
    "tests": "NormedLinear GroupedLinear Experts",  # The testbed's fakes of Transformer Engine.
}
#: The further classes within the frameworks' own Gated DeltaNet layers.
_DELTA_CLASSES = {
    "slime_plugins": "Attention Qwen3_5GatedDeltaNet Qwen3NextGatedDeltaNet",
    "fla": "ShortConvolution FusedRMSNormGated",
    "transformers": "Qwen3NextRMSNorm SiLUActivation",
    "torch": "Linear SiLU",
}


@dataclass(frozen=True)
class Mlp:
    """A TP rank's part of an MLP. `fc1` has its gate rows, and then its up rows."""

    fc1: Tensor
    fc2: Tensor


@dataclass(frozen=True)
class Experts:
    """A rank's part of an MoE layer. `fc1` and `fc2` are stacked, or have one matrix per expert.

    `router_bias` is a function, because megatron-core replaces that buffer when it casts or loads the model.
    """

    config: MoEConfig
    router: Tensor
    router_bias: Callable[[], Tensor | None]
    fc1: Tensor | Sequence[Tensor]
    fc2: Tensor | Sequence[Tensor]
    shared: Mlp | None = None
    shared_gate: Tensor | None = None

    def matrices(self) -> tuple[Tensor, Tensor]:
        """Return `fc1` and `fc2` as [experts, out, in]."""
        fc1, fc2 = (w if isinstance(w, Tensor) else torch.stack(list(w)) for w in (self.fc1, self.fc2))
        return fc1, fc2


@dataclass(frozen=True)
class Weights:
    """References to a decoder layer's parameters. They are not copies, so they follow optimizer steps and weight updates.

    With output gates, megatron-core has the rows of a KV head's gates after those of all its queries. With `paired_gates`,
    each query is followed by its own gate instead.
    """

    input_norm: Tensor
    qkv: Tensor
    qkv_bias: Tensor | None
    qk_norms: tuple[Tensor | None, Tensor | None]
    projection: Tensor
    mlp_norm: Tensor
    mlp: Mlp | Experts
    after_attention: Tensor | None = None
    after_mlp: Tensor | None = None
    paired_gates: bool = False


@dataclass(frozen=True)
class RecurrentWeights:
    """The same for a decoder layer with Gated DeltaNet. `heads(rank, size)` returns the current weights of a TP rank."""

    input_norm: Tensor
    heads: Callable[[int, int], DeltaHeads]
    mlp_norm: Tensor
    mlp: Mlp | Experts


def _is_among(module: Module, classes: Mapping[str, str]) -> bool:
    kind = type(module)
    return kind.__name__ in classes.get(kind.__module__.partition(".")[0], "").split()


def check_class(module: Module, name: str) -> None:
    """Raise ConfigError unless `module` has a class that `--true-on-policy` supports."""
    kind = type(module)
    if not _is_among(module, _CLASSES):
        class_name = f"{kind.__module__}.{kind.__name__}"
        raise ConfigError([f"--true-on-policy does not cover the class {class_name} of {name}; remove the option"])


class _Reader:
    """Looks up a layer's parameters by name, each once, and keeps those that nobody has asked for in `left`."""

    def __init__(self, layer: Module, *, is_recurrent: bool) -> None:
        self.name = f"layer {layer.layer_number}"
        for path, module in layer.named_modules():
            if is_recurrent and path.startswith("self_attention") and _is_among(module, _DELTA_CLASSES):
                continue
            if "core_attention." not in path:  # Transformer Engine keeps its attention backends there.
                check_class(module, f"{self.name} {path}".strip())
        self.left = dict(layer.named_parameters())

    def take(self, *names: str) -> Tensor:
        for name in names:
            if name in self.left:
                return self.left.pop(name)
        raise ConfigError([f"--true-on-policy: {self.name} lacks {' or '.join(names)}, which --hf-checkpoint has"])

    def take_if(self, wanted: object, *names: str) -> Tensor | None:
        return self.take(*names) if wanted else None

    def mlp(self, prefix: str) -> Mlp:
        return Mlp(self.take(f"{prefix}.linear_fc1.weight"), self.take(f"{prefix}.linear_fc2.weight"))

    def delta(self, a: Architecture) -> Callable[[int, int], DeltaHeads]:
        """Read our own layer, which holds this rank's heads, or a framework's, which holds the checkpoint's tensors."""
        assert a.delta is not None
        if "self_attention.in_proj.weight" in self.left:
            ours = "in_proj.weight", "conv", "A_log", "dt_bias", "norm", "out_proj.weight"
            heads = DeltaHeads(a.delta, a.norm_eps, *(self.take(f"self_attention.{name}") for name in ours))
            return lambda rank, size: heads
        inputs = [self.take(f"self_attention.linear_attn.{name}.weight") for name in a.family.delta]
        names = "conv1d.weight", "A_log", "dt_bias", "norm.weight", "out_proj.weight"
        others = (self.take(f"self_attention.linear_attn.{name}") for name in names)
        return functools.partial(heads_of_whole_layer, a, inputs, *others)

    def feed_forward(self, a: Architecture, mlp: Module) -> tuple[Tensor, Mlp | Experts]:
        """Return the norm before the layer's MLP or experts, and their weights."""
        norm = self.take("pre_mlp_layernorm.weight", "mlp.linear_fc1.layer_norm_weight")
        return norm, self.experts(a.experts, mlp) if a.experts and hasattr(mlp, "router") else self.mlp("mlp")

    def experts(self, config: MoEConfig, mlp: Module) -> Experts:
        ours = "mlp.fc1" in self.left
        bias = "bias" if ours else "expert_bias"
        self.take_if(ours and config.sigmoid, "mlp.router.bias")
        if (getattr(mlp.router, bias) is not None) != config.sigmoid:
            raise ConfigError(["--true-on-policy: --moe-router-enable-expert-bias does not agree with --hf-checkpoint"])

        def matrices(which: str) -> Tensor | list[Tensor]:
            if ours:
                return self.take(f"mlp.{which}")
            return [
                self.take(
                    f"mlp.experts.linear_{which}.weight{i}", f"mlp.experts.local_experts.{i}.linear_{which}.weight"
                )
                for i in range(mlp.num_local_experts)
            ]

        return Experts(
            config,
            self.take("mlp.router.weight"),
            lambda: getattr(mlp.router, bias).float() if config.sigmoid else None,
            matrices("fc1"),
            matrices("fc2"),
            self.mlp("mlp.shared" if ours else "mlp.shared_experts") if config.shared_size else None,
            self.take_if(config.names.shared_gate, "mlp.shared_gate", "mlp.shared_experts.gate_weight"),
        )


def read_weights(layer: Module, a: Architecture) -> Weights | RecurrentWeights:
    """Return the weights of a decoder layer. Raise ConfigError if it is not the layer that `a` describes."""
    is_recurrent = a.is_recurrent(layer.layer_number - 1)
    read = _Reader(layer, is_recurrent=is_recurrent)
    weights = (_recurrent_layer if is_recurrent else _attention_layer)(read, layer, a)
    if read.left:
        names = ", ".join(list(read.left)[:4])
        raise ConfigError([f"--true-on-policy does not cover the parameters {names} of {read.name}; remove the option"])
    return weights


def _recurrent_layer(read: _Reader, layer: Module, a: Architecture) -> RecurrentWeights:
    input_norm = read.take("input_layernorm.weight", "self_attention.input_layernorm.weight")
    return RecurrentWeights(input_norm, read.delta(a), *read.feed_forward(a, layer.mlp))


def _attention_layer(read: _Reader, layer: Module, a: Architecture) -> Weights:
    after = a.family.norms_after
    mlp_norm, mlp = read.feed_forward(a, layer.mlp)
    return Weights(
        input_norm=read.take("input_layernorm.weight", "self_attention.linear_qkv.layer_norm_weight"),
        qkv=read.take("self_attention.linear_qkv.weight"),
        qkv_bias=read.take_if(a.qkv_bias, "self_attention.linear_qkv.bias"),
        qk_norms=(
            read.take_if(a.qk_norm, "self_attention.q_layernorm.weight"),
            read.take_if(a.qk_norm, "self_attention.k_layernorm.weight"),
        ),
        projection=read.take("self_attention.linear_proj.weight"),
        mlp_norm=mlp_norm,
        mlp=mlp,
        after_attention=read.take_if(
            after, "self_attention.linear_proj.norm.weight", "post_self_attn_layernorm.weight"
        ),
        after_mlp=read.take_if(after, "mlp.linear_fc2.norm.weight", "post_mlp_layernorm.weight"),
        # A subclass, such as the one for YaRN, has the same order.
        paired_gates=any(kind.__name__ == "GatedAttention" for kind in type(layer.self_attention).__mro__),
    )
