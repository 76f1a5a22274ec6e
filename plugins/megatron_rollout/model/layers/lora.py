"""Apply a LoRA adapter unmerged, as y = W x + B (A x). This supports inference only.

Early in training, an adapter's effect is below bfloat16's resolution of both W and W x, so adding it to either would
round most of it away. Here B (A x) is added while W x is still in float32, and the sum is rounded once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel import (
    ColumnParallelLinear,
    RowParallelLinear,
    VocabParallelEmbedding,
    gather_from_sequence_parallel_region,
    reduce_from_tensor_model_parallel_region,
    reduce_scatter_to_sequence_parallel_region,
)
from torch import Tensor

from megatron_rollout.model.layers.fp8 import Fp8Weight
from megatron_rollout.patches import Original, patch, wrapper_of


class LowRank(NamedTuple):
    """The adapter of a weight shard [..., out, in]: `a` is [..., rank, in], and `b` [..., out, rank] includes the scale."""

    a: Tensor
    b: Tensor


def adapter_of(module: torch.nn.Module, parameter: str = "weight") -> LowRank | None:
    """Return the adapter that is attached to one of a module's own parameters, if any."""
    return vars(module).get(f"{parameter}_lora")


def lora_linear(x: Tensor, weight: Tensor, adapter: LowRank | None) -> Tensor:
    """Compute x (W + B A)^T, [..., in] to [..., out], with a single rounding of the result."""
    if adapter is None:
        return weight.linear(x, x.dtype) if isinstance(weight, Fp8Weight) else F.linear(x, weight)
    if isinstance(weight, Fp8Weight):
        return (x @ adapter.a.t() @ adapter.b.t()).add_(weight.linear(x, torch.float32))
    rows = x.reshape(-1, x.shape[-1])
    return add_product(rows @ adapter.a.t() @ adapter.b.t(), rows, weight.t()).unflatten(0, x.shape[:-1])


def add_product(delta: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Add the matrix product, or batch of products, x y to `delta` in place, with a single rounding."""
    # cuBLAS may round the product before adding it, which would lose `delta`.
    if x.is_cuda and x.dtype != torch.float32:
        return delta.add_((torch.mm if x.ndim == 2 else torch.bmm)(x, y, out_dtype=torch.float32))
    return delta.addmm_(x, y) if x.ndim == 2 else delta.baddbmm_(x, y)


def add_lora(output: Tensor, x: Tensor, adapter: LowRank | None) -> Tensor:
    """Add the LoRA term B A x to an output that is in float32, such as an MoE router's logits."""
    return output if adapter is None else output + x @ adapter.a.t() @ adapter.b.t()


def _lora_embedding(module: Any, tokens: Tensor, adapter: LowRank) -> Tensor:
    """Look up rows of W + B A. Like W, B holds only this TP rank's part of the vocabulary."""
    elsewhere = (tokens < module.vocab_start_index) | (tokens >= module.vocab_end_index)
    rows = (tokens - module.vocab_start_index).masked_fill_(elsewhere, 0)
    output = (module.weight[rows] + adapter.b[rows] @ adapter.a).masked_fill_(elsewhere[..., None], 0)
    if module.reduce_scatter_embeddings:
        return reduce_scatter_to_sequence_parallel_region(output.transpose(0, 1).contiguous(), group=module.tp_group)
    return reduce_from_tensor_model_parallel_region(output, group=module.tp_group)


def reroute_linear(module: Any) -> Callable[[], None] | None:
    """Make a linear module compute with `lora_linear`, which supports adapters and FP8 weights.

    Returns:
        A function that restores the previous computation, or None if the module is not linear.
    """

    def product(input: Tensor, weight: Tensor, bias: Tensor | None, sequence_parallel: bool, **_: Any) -> Tensor:
        if sequence_parallel:
            input = gather_from_sequence_parallel_region(input, group=module.tp_group)
        output = lora_linear(input, weight, adapter_of(module))
        return output if bias is None else output.add_(bias)

    if isinstance(module, ColumnParallelLinear):
        module.disable_grad_reduce = True  # Otherwise `product` gets an alias of the input, without its FP8 copy.
    if isinstance(module, ColumnParallelLinear | RowParallelLinear):
        previous = patch(
            module,
            "_forward_impl",
            product,
            reason="Apply FP8 weights and LoRA adapters inside megatron-core's linear layers, before the all-reduce.",
            params=("input", "weight"),
        )
        return lambda: setattr(module, "_forward_impl", previous)
    if isinstance(module, torch.nn.Linear):
        previous = patch(
            module,
            "forward",
            lambda x: product(x, module.weight, module.bias, False),
            reason="Apply FP8 weights and LoRA adapters inside torch's linear layers.",
        )
        return lambda: setattr(module, "forward", previous)
    return None


@contextmanager
def attached(module: Any, parameter: str, adapter: LowRank) -> Iterator[None]:
    """Attach a LoRA adapter to a module's parameter for the duration of the context.

    Linear and embedding modules apply the adapter themselves. Code that reads the parameter must call `adapter_of`.
    """
    with ExitStack() as stack:
        if restore := reroute_linear(module):
            stack.callback(restore)
        if isinstance(module, VocabParallelEmbedding):

            @wrapper_of(module, "forward", params=("input_",), until=stack)
            def embed(original: Original, input_: Tensor) -> Tensor:
                """Add a LoRA adapter inside megatron-core's embedding, before the all-reduce."""
                return _lora_embedding(module, input_, adapter)

        setattr(module, f"{parameter}_lora", adapter)
        stack.callback(delattr, module, f"{parameter}_lora")
        yield
