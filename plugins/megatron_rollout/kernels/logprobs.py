"""Triton kernels for logprobs, entropy and their gradients."""

from __future__ import annotations

import torch
import triton
import triton.language as tl

#: The number of logits that a program loads at once.
VOCAB_CHUNK = 4096


# Training reads the logits once in the forward pass and once in the backward pass (`trainer_hooks.trainer.step.logprobs`).


@triton.jit
def _score_sums(
    LOGITS, TARGET, PEAK, SUMS, rows, row_stride, divisor,
    COLUMNS: tl.constexpr, LOG_ZERO: tl.constexpr, CHUNK: tl.constexpr,
):  # fmt: skip
    """Compute one row's softmax statistics for `score_sums`, with an online softmax per lane that is merged at the end."""
    row = tl.program_id(0).to(tl.int64)
    peak = tl.full([CHUNK], -1e30, tl.float32)
    total = tl.zeros([CHUNK], tl.float32)
    weighted = tl.zeros([CHUNK], tl.float32)
    for start in range(0, COLUMNS, CHUNK):
        column = start + tl.arange(0, CHUNK)
        x = tl.load(LOGITS + row * row_stride + column, mask=column < COLUMNS, other=-float("inf")).to(tl.float32)
        x = x / divisor
        higher = tl.maximum(peak, x)
        fall = tl.maximum(peak - higher, LOG_ZERO)
        z = tl.maximum(x - higher, LOG_ZERO)
        kept, e = tl.exp(fall), tl.exp(z)
        weighted = kept * (weighted + fall * total) + e * z
        total = kept * total + e
        peak = higher
    top = tl.max(peak, 0)
    fall = tl.maximum(peak - top, LOG_ZERO)
    kept = tl.exp(fall)
    place = tl.load(TARGET + row)
    target = tl.load(LOGITS + row * row_stride + place, mask=place >= 0, other=0.0).to(tl.float32) / divisor
    tl.store(PEAK + row, top)
    tl.store(SUMS + row, tl.sum(kept * total, 0))
    tl.store(SUMS + rows + row, target - top)
    tl.store(SUMS + 2 * rows + row, tl.sum(kept * (weighted + fall * total), 0))


def score_sums(
    logits: torch.Tensor, column: torch.Tensor, divisor: float, log_zero: float
) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute each row's softmax statistics, from which the caller gets the logprob and the entropy.

    Here x = logits / divisor, and z = x - max(x), clamped below at `log_zero`.

    Returns:
        max(x) as [n], and (sum(exp(z)), z[column], sum(exp(z) * z)) as [3, n]. `column` is -1 if another rank has the
            target.
    """
    n, columns = logits.shape
    peak = torch.empty(n, dtype=torch.float32, device=logits.device)
    sums = torch.empty((3, n), dtype=torch.float32, device=logits.device)
    if n:
        _score_sums[(n,)](
            logits, column, peak, sums, n, logits.stride(0), divisor,
            COLUMNS=columns, LOG_ZERO=log_zero, CHUNK=VOCAB_CHUNK, num_warps=8,
        )  # fmt: skip
    return peak, sums


@triton.jit
def _score_gradient(
    LOGITS, TARGET, LOG_Z, ENTROPY, G, H, row_stride, divisor,
    COLUMNS: tl.constexpr, LOG_ZERO: tl.constexpr, CHUNK: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    column = tl.program_id(1) * CHUNK + tl.arange(0, CHUNK)
    g, h = tl.load(G + row), tl.load(H + row)
    x = tl.load(LOGITS + row * row_stride + column, mask=column < COLUMNS, other=0.0).to(tl.float32)
    log_p = x / divisor - tl.load(LOG_Z + row)
    chosen = tl.where(column == tl.load(TARGET + row), g, 0.0)
    d = chosen - tl.exp(log_p) * (g + h * (tl.maximum(log_p, LOG_ZERO) + tl.load(ENTROPY + row)))
    tl.store(LOGITS + row * row_stride + column, (d / divisor).to(LOGITS.dtype.element_ty), mask=column < COLUMNS)


def score_gradient_(
    logits: torch.Tensor,
    column: torch.Tensor,
    log_z: torch.Tensor,
    entropy: torch.Tensor,
    g: torch.Tensor,
    h: torch.Tensor,
    divisor: float,
    log_zero: float,
) -> None:
    """Overwrite each row of logits with the gradient of g * logprob[column] + h * entropy."""
    n, columns = logits.shape
    if n:
        _score_gradient[(n, triton.cdiv(columns, VOCAB_CHUNK))](
            logits, column, log_z, entropy, g.contiguous(), h.contiguous(), logits.stride(0), divisor,
            COLUMNS=columns, LOG_ZERO=log_zero, CHUNK=VOCAB_CHUNK, num_warps=8,
        )  # fmt: skip
