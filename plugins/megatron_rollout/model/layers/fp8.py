"""A weight that is stored in FP8 with block scales. It supports inference only."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from megatron_rollout.model.quantization import FP8_BLOCK, Fp8Matrix
from megatron_rollout.runtime.device import runs_triton


class Fp8Weight(torch.nn.Parameter):
    """The FP8 values of a weight shard, [outputs, inputs] or [experts, outputs, inputs], with their scales.

    It has the name, shape and row order of the parameter that it replaces. All writes are in place, so CUDA graphs
    stay valid.

    Attributes:
        scale: float32 [all rows / scale_rows, inputs / 128].
        scale_rows: The number of consecutive rows that share a scale. It is less than 128 if sharding or interleaving by
            head cuts through the checkpoint's blocks, whose scales are then repeated.
        model_dtype: The dtype of the model's activations and other weights.
        gates: [heads, rows, inputs] in `model_dtype`, or None. These rows override the last rows of each head. They are
            the beta and decay projections of Gated DeltaNet, which checkpoints do not quantize.
    """

    scale: Tensor
    scale_rows: int
    model_dtype: torch.dtype
    gates: Tensor | None = None

    def first_row(self, view: Tensor) -> int:
        """Return the row at which a view of this weight begins, counting through all experts."""
        return int(view.storage_offset() - self.storage_offset()) // self.shape[-1]

    def write(self, view: Tensor, piece: Tensor | Fp8Matrix, start: int) -> None:
        """Overwrite some rows. FP8 values and their scales are copied exactly, and other values are quantized.

        Args:
            view: The rows within this weight, as [rows, inputs] or, if they are interleaved, [heads, rows, inputs].
            piece: The new values, [all rows of the view, inputs].
            start: The row of the checkpoint's tensor at which `piece` begins.
        """
        first = self.first_row(view)
        if self.gates is not None and (gate := first - len(self) // len(self.gates) + self.gates.shape[1]) >= 0:
            values = piece.dequantize() if isinstance(piece, Fp8Matrix) else piece
            self.gates.narrow(1, gate, view.shape[1]).copy_(values.reshape(view.shape))
            return
        if not isinstance(piece, Fp8Matrix):
            piece = Fp8Matrix.quantize(piece.to(self.device), start % FP8_BLOCK)
        view.copy_(piece.values.reshape(view.shape))
        by_head = len(view) if view.ndim == 3 else 1, -1
        scale = piece.scale_every(self.scale_rows).unflatten(0, by_head)
        self.scale.unflatten(0, by_head).narrow(1, first // self.scale_rows, scale.shape[1]).copy_(scale)

    def dequantized(self, expert: int | None = None) -> Tensor:
        """Return the whole weight, or the matrix of one `expert`, in the model's dtype."""
        values, scale = self.data, self.scale
        if expert is not None:
            values, scale = values[expert], scale.unflatten(0, (len(self), -1))[expert]
        out = torch.empty_like(values, dtype=self.model_dtype)
        if values.ndim == 3:
            for index, matrix in enumerate(out):
                matrix.copy_(self.dequantized(index))
            return out
        scale = scale.repeat_interleave(self.scale_rows, 0)[: len(values), :, None]
        out.copy_(values.float().unflatten(1, (-1, FP8_BLOCK)).mul_(scale).flatten(1))
        if self.gates is not None:
            out.unflatten(0, (len(self.gates), -1))[:, -self.gates.shape[1] :] = self.gates
        return out

    def linear(self, x: Tensor, dtype: torch.dtype) -> Tensor:
        """Return x W^T in `dtype`, from [..., inputs] to [..., outputs].

        Generation on a GPU quantizes `x` too. Otherwise the weight is dequantized, which is the reference for the kernels.
        """
        from megatron.core.inference.utils import InferenceMode  # Importing megatron-core takes seconds.

        if not (InferenceMode.is_active() and runs_triton()):
            return F.linear(x.to(dtype), self.dequantized().to(dtype))
        from megatron_rollout.kernels.fp8 import matmul, quantize

        out = matmul(quantize(x), self.data, self.scale, self.scale_rows, dtype)
        if self.gates is not None:
            heads, rows, _ = self.gates.shape
            out.unflatten(1, (heads, -1))[..., -rows:] = F.linear(x, self.gates.flatten(0, 1)).view(-1, heads, rows)
        return out.unflatten(0, x.shape[:-1])


def plain_values(parameter: Tensor) -> Tensor:
    """Return a parameter's detached values. For an FP8 weight, they are a dequantized copy."""
    return parameter.dequantized() if isinstance(parameter, Fp8Weight) else parameter.detach()


def plain_dtype(parameter: Tensor) -> torch.dtype:
    """Return the dtype of `plain_values`."""
    return parameter.model_dtype if isinstance(parameter, Fp8Weight) else parameter.dtype
