"""The kernel and tile sizes for FP8 matrix products, measured on an H200 by `benchmarks/tuning/tune_fp8.py --write`."""

from __future__ import annotations

from typing import NamedTuple


class Tiling(NamedTuple):
    """The launch parameters of a Triton matrix product.

    Attributes:
        tokens, outputs: The size of one program's tile of the result.
        warps, stages: Triton's `num_warps` and `num_stages`.
        tma: Whether operands are loaded by Hopper's tensor memory accelerator.
        programs: The inner dimension is split (split-K) as long as there are at most this many programs.
    """

    tokens: int
    outputs: int
    warps: int
    stages: int
    tma: int = 0
    programs: int = 0


#: The largest output widths of the first two columns of `DENSE`. The third column is for all wider matrices.
WIDTHS = (4096, 8192)
#: Dense layers, by the largest number of tokens. None selects cuBLAS.
DENSE: dict[int, tuple[tuple[int, ...] | None, ...]] = {
    16: ((16, 128, 4, 5, 0, 132), (16, 64, 4, 4, 0, 396), (16, 64, 4, 4, 0, 0)),
    32: ((16, 128, 4, 5, 1, 264), (16, 64, 4, 4, 1, 396), (16, 64, 4, 4, 1, 0)),
    64: ((64, 64, 4, 6, 1, 264), (64, 64, 4, 6, 1, 0), (64, 128, 4, 4, 1, 0)),
    128: ((64, 128, 4, 4, 1, 264), (64, 128, 4, 4, 1, 0), (64, 128, 4, 3, 1, 0)),
    256: ((64, 128, 4, 4, 1, 264), None, None),
    512: (None, (64, 128, 4, 3, 1, 0), None),
    1024: ((64, 128, 4, 3, 1, 0), None, None),
    8192: (None, None, None),
}
#: The entries of `DENSE` for which DeepGEMM is faster. It is used for those if it is installed.
DEEP_GEMM: dict[int, tuple[bool, ...]] = {
    16: (False, False, False),
    32: (False, True, False),
    64: (False, True, False),
    128: (False, True, False),
    256: (False, True, True),
    512: (True, False, False),
    1024: (True, True, True),
    8192: (False, False, False),
}
#: MoE experts, by the largest average number of tokens per expert.
EXPERTS: dict[int, tuple[int, ...]] = {
    8: (16, 128, 8, 3),
    32: (32, 128, 8, 3),
    512: (64, 128, 8, 3),
}
#: The tiling for matrices that cuBLAS does not support.
WITHOUT_CUBLAS = Tiling(64, 128, 4, 4)


def _row[T](table: dict[int, T], tokens: int) -> T:
    return table[next((limit for limit in table if tokens <= limit), max(table))]


def dense_tiling(tokens: int, outputs: int) -> Tiling | None:
    """Return the fastest tiling for a result of [tokens, outputs], or None if cuBLAS is faster."""
    entry = _row(DENSE, tokens)[sum(outputs > width for width in WIDTHS)]
    return None if entry is None else Tiling(*entry)


def prefers_deep_gemm(tokens: int, outputs: int) -> bool:
    """Return whether DeepGEMM is the fastest for a result of [tokens, outputs]."""
    return _row(DEEP_GEMM, tokens)[sum(outputs > width for width in WIDTHS)]


def expert_tiling(tokens: int) -> Tiling:
    """Return the fastest tiling for experts that get `tokens` tokens on average."""
    return Tiling(*_row(EXPERTS, tokens))
