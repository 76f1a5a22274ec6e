"""Compile DeepGEMM's kernels for Qwen3-4B in parallel, before a benchmark of `qwen3-4b-fp8`.

    SGLANG_ENV/bin/python -m benchmarks.tuning.compile_deep_gemm

They go to SGLang's cache. SGLang would compile the same kernels one after the other, for which it announces 10 to
20 minutes. Afterwards, start it with SGLANG_JIT_DEEPGEMM_PRECOMPILE=0.
"""

from __future__ import annotations

import multiprocessing
import os
import random
from concurrent.futures import ProcessPoolExecutor

import torch

MATRICES = ((2560, 4096), (2560, 9728), (6144, 2560), (19456, 2560))
BATCHES = (1, 2, 4, *range(8, 256, 8), *range(256, 8193, 64))


def multiply(case: tuple[int, int, int]) -> None:
    """Run one product of (tokens, outputs, inputs), which compiles its kernel unless that is cached."""
    import deep_gemm

    tokens, outputs, inputs = case
    with torch.device("cuda"):
        x, weight = (torch.empty(rows, inputs, dtype=torch.float8_e4m3fn) for rows in (tokens, outputs))
        x_scale, scale = (
            torch.ones(inputs // 128, tokens + -tokens % 4).t()[:tokens],
            torch.ones(outputs // 128, inputs // 128),
        )
        out = torch.empty(tokens, outputs, dtype=torch.bfloat16)
    deep_gemm.fp8_gemm_nt((x, x_scale), (weight, scale), out)
    torch.cuda.synchronize()


if __name__ == "__main__":
    os.environ.setdefault("DG_JIT_CACHE_DIR", os.path.expanduser("~/.cache/deep_gemm"))
    cases = [(tokens, *matrix) for tokens in BATCHES for matrix in MATRICES]
    random.Random(0).shuffle(cases)  # Similar sizes share a kernel, which two workers would otherwise compile at once.
    with ProcessPoolExecutor(15, multiprocessing.get_context("spawn")) as pool:
        print(f"DeepGEMM ran {len(list(pool.map(multiply, cases)))} products.")
