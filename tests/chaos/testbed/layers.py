"""A `--spec` of pure torch layers with Transformer Engine's parameter names, so that weight conversion is unchanged."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.inference import utils
from megatron.core.models.gpt.moe_module_specs import get_moe_module_spec
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.moe import moe_utils, token_dispatcher
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules, get_num_layers_to_build

if not hasattr(utils, "InferenceMode"):  # The frameworks' megatron-core is older than the servers'.
    utils.InferenceMode = SimpleNamespace(is_active=lambda: False)

from megatron_rollout.model.layers.attention import layer_spec  # noqa: E402
from megatron_rollout.model.layers.norm import RMSNorm  # noqa: E402
from megatron_rollout.patches import patch  # noqa: E402

moe_utils.te_general_gemm = None  # megatron-core leaves it undefined without Transformer Engine.
patch(
    token_dispatcher,
    "maybe_move_tensor_to_cpu",
    lambda x, as_numpy=False, record_stream=False: x.numpy() if as_numpy and torch.is_tensor(x) else x,
    reason="The original ignores `as_numpy` for CPU tensors.",
)


class NormedLinear(ColumnParallelLinear):
    """A plain torch replacement for TELayerNormColumnParallelLinear."""

    def __init__(self, input_size: int, output_size: int, *, config: Any, **options: Any) -> None:
        super().__init__(input_size, output_size, config=config, **options)
        self.layer_norm_weight = torch.nn.Parameter(torch.ones(input_size, dtype=config.params_dtype))
        self.layer_norm_weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]

    def forward(self, x: torch.Tensor, *args: Any, **options: Any) -> Any:
        x = F.rms_norm(x, (x.shape[-1],), self.layer_norm_weight, self.config.layernorm_epsilon)
        return super().forward(x, *args, **options)


class GroupedLinear(torch.nn.Module):
    """One [rows, columns] matrix per expert, named weight0, weight1 and so on."""

    def __init__(self, count: int, rows: int, columns: int, config: Any) -> None:
        super().__init__()
        for i in range(count):
            weight: Any = torch.nn.Parameter(torch.empty(rows, columns, dtype=config.params_dtype).normal_(0, 0.02))
            # If False, the gradient is reduced over the expert data-parallel group.
            has_own_tp = config.expert_tensor_parallel_size != config.tensor_model_parallel_size
            weight.allreduce = config.expert_model_parallel_size == 1 and not has_own_tp  # As in `TEGroupedLinear`.
            weight.tensor_model_parallel = False
            self.register_parameter(f"weight{i}", weight)

    def __iter__(self) -> Iterator[torch.nn.Parameter]:
        return iter(self.parameters())


class Experts(MegatronModule):
    """A plain torch replacement for TEGroupedMLP with SwiGLU, without biases or tensor parallelism."""

    def __init__(self, num_local_experts: int, config: Any, **_: Any) -> None:
        super().__init__(config)
        size = config.moe_ffn_hidden_size
        self.linear_fc1 = GroupedLinear(num_local_experts, 2 * size, config.hidden_size, config)
        self.linear_fc2 = GroupedLinear(num_local_experts, config.hidden_size, size, config)

    def forward(
        self, rows: torch.Tensor, tokens_per_expert: torch.Tensor, probs: torch.Tensor
    ) -> tuple[torch.Tensor, None]:
        """Apply the experts to `rows` [tokens, hidden], sorted by expert, weighted by `probs` [tokens]."""
        counts = [int(n) for n in tokens_per_expert]
        out = []
        for x, p, up, down in zip(
            rows.split(counts), probs.split(counts), self.linear_fc1, self.linear_fc2, strict=True
        ):
            gate, value = F.linear(x, up).chunk(2, -1)
            out.append(F.linear(F.silu(gate) * value * p[:, None].to(x.dtype), down))
        return torch.cat(out), None

    def backward_dw(self) -> None: ...


def _submodules(mlp: Any) -> Any:
    """Return the submodules of a ModuleSpec, or of the partial that replaces it in megatron-core 0.19."""
    return mlp.submodules if isinstance(mlp, ModuleSpec) else mlp.keywords["submodules"]


def spec(args: Any, config: Any, vp_stage: int | None) -> TransformerBlockSubmodules:
    """Return the layer specification that the framework's `--spec` option loads."""
    args = getattr(args, "backend", args)  # Miles keeps Megatron's options there.
    layer = layer_spec(qk_layernorm=args.qk_layernorm)
    parts = layer.submodules
    parts.input_layernorm = parts.pre_mlp_layernorm = IdentityOp
    parts.self_attention.submodules.linear_qkv = NormedLinear
    if args.num_experts:
        parts.pre_mlp_layernorm = RMSNorm
        parts.mlp = get_moe_module_spec(use_te=False, num_experts=args.num_experts)
        _submodules(parts.mlp).experts = ModuleSpec(module=Experts)
    else:
        _submodules(parts.mlp).linear_fc1 = NormedLinear
    layers = get_num_layers_to_build(config, vp_stage=vp_stage)
    return TransformerBlockSubmodules(layer_specs=[layer] * layers, layer_norm=RMSNorm)
