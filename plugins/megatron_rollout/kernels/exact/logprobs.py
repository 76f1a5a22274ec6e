"""Token logprobs that do not depend on how the vocabulary is sharded or padded.

The softmax's denominator is a sum of fixed-point numbers, which has the same value in every order.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
import triton
import triton.language as tl
from torch import Tensor

#: Each term is at most 1, so the sum over up to 2^23 tokens fits in 64 bits.
_FIXED_POINT = tl.constexpr(2.0**40)


@triton.jit
def _scaled(logits, KEEP, row, there, column, columns, keep_stride, temperature):
    real = there & (column < columns)
    x = tl.load(logits + column, mask=real, other=-float("inf")).to(tl.float32)
    if KEEP is not None:
        x = tl.where(tl.load(KEEP + row * keep_stride + column, mask=real, other=0), x, -float("inf"))
    return tl.div_rn(x, temperature)


@triton.jit(do_not_specialize=["rows", "first"])
def _logprob(
    LOGITS, KEEP, TOKEN, TEMPERATURE, PEAKS, MASS, OUT, rows, first, columns, row_stride, keep_stride,
    FIND_PEAKS: tl.constexpr, FIND_MASS: tl.constexpr, FINISH: tl.constexpr, ROWS: tl.constexpr, CHUNK: tl.constexpr,
):  # fmt: skip
    """Run the selected stages of the logprob: find the largest logit, sum the softmax's denominator, and finish.

    The stages pass on the largest and the chosen logit in PEAKS, and the denominator in MASS.
    """
    row = (tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS))[:, None]
    there, logits, lanes = row < rows, LOGITS + row * row_stride, tl.arange(0, CHUNK)[None]
    temperature = tl.load(TEMPERATURE + row, mask=there, other=1.0)
    if FIND_PEAKS:
        top = tl.full([ROWS, CHUNK], -float("inf"), tl.float32)
        for start in range(0, columns, CHUNK):
            x = _scaled(logits, KEEP, row, there, start + lanes, columns, keep_stride, temperature)
            # The integer sum would lose a NaN, so it counts as infinity, which reaches the result.
            top = tl.maximum(top, tl.where(x == x, x, float("inf")))
        largest = tl.where(there, tl.max(top, 1)[:, None], 0.0)
        token = tl.load(TOKEN + row, mask=there, other=0) - first
        chosen = _scaled(logits, None, row, there & (token >= 0), token, columns, keep_stride, temperature)
        tl.store(PEAKS + 2 * row, largest, mask=there)
        tl.store(PEAKS + 2 * row + 1, chosen, mask=there)
    else:
        largest = tl.load(PEAKS + 2 * row, mask=there, other=0.0)
        chosen = tl.load(PEAKS + 2 * row + 1, mask=there, other=0.0)
    if FIND_MASS:
        total = tl.zeros([ROWS, CHUNK], tl.int64)
        for start in range(0, columns, CHUNK):
            x = _scaled(logits, KEEP, row, there, start + lanes, columns, keep_stride, temperature)
            total += (tl.exp(x - largest) * _FIXED_POINT).to(tl.int64)
        mass = tl.sum(total, 1)[:, None]
        tl.store(MASS + row, mass, mask=there)
    else:
        mass = tl.load(MASS + row, mask=there, other=1)
    if FINISH:
        whole = tl.maximum(mass, 1).to(tl.float32) * (1 / _FIXED_POINT)
        tl.store(OUT + row, chosen - largest - tl.log(whole), mask=there)


def exact_logprobs(
    logits: Tensor,
    tokens: Tensor,
    temperature: Tensor,
    vocab_size: int,
    *,
    keep: Tensor | None = None,
    group: dist.ProcessGroup | None = None,
) -> Tensor:
    """Return log_softmax(logits / temperature) of one token per row, as float32 [n].

    Args:
        logits: [n, this rank's columns], with contiguous rows.
        tokens: int64 [n].
        temperature: float32 [n].
        vocab_size: Columns beyond it are padding.
        keep: Bool, like `logits`. The softmax is over these tokens only, which must include the chosen one.
        group: The ranks that shard the vocabulary. All of them must make this call.
    """
    rows, width = logits.shape
    out, peaks = (logits.new_empty(shape, dtype=torch.float32) for shape in ((rows,), (rows, 2)))
    mass = logits.new_empty(rows, dtype=torch.int64)
    if not rows:
        return out
    first = 0 if group is None else group.rank() * width
    chunk = min(4096, triton.next_power_of_2(width))

    def run(*stages: bool) -> None:
        _logprob[(triton.cdiv(rows, 4096 // chunk),)](
            logits, keep, tokens, temperature, peaks, mass, out, rows, first, min(width, vocab_size - first),
            logits.stride(0), 0 if keep is None else keep.stride(0), *stages,
            ROWS=4096 // chunk, CHUNK=chunk, num_warps=8, enable_fp_fusion=False,
        )  # fmt: skip

    if group is None or group.size() == 1:
        run(True, True, True)
        return out
    run(True, False, False)
    dist.all_reduce(peaks, op=dist.ReduceOp.MAX, group=group)
    run(False, True, False)
    dist.all_reduce(mass, group=group)
    run(False, False, True)
    return out
