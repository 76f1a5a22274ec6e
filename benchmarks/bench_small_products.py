"""How much of cuBLAS' fixed time per product a Triton kernel saves, with and without programmatic dependent launch (PDL).

    python benchmarks/bench_small_products.py      # needs a Hopper GPU

It times the four projections of Qwen3-4B for 16 tokens in CUDA graphs. The Triton kernel leaves its split-K parts for
the next kernel to add, and the engine does not use it. The last line is JSON with the milliseconds of all 36 layers.
"""

from __future__ import annotations

import functools
import itertools
import json
from collections import Counter
from collections.abc import Callable

import torch
import triton
import triton.language as tl
from torch import Tensor
from triton.language.extra.cuda import gdc_launch_dependents, gdc_wait

#: Outputs and inputs per tile, and pipeline stages.
_TILES = ((32, 256, 4), (64, 128, 5), (64, 256, 3))
_MATRICES = ((6144, 2560), (2560, 4096), (19456, 2560), (2560, 9728))
_LAYERS, _REPLAYS = 36, 5
_PREFETCH = tl.constexpr("cp.async.bulk.prefetch.L2.global [$1], 1024; mov.u32 $0, 0;")


@triton.jit(do_not_specialize=["tiles"])
def _product(X, W, OUT, outputs, inputs, tiles, N: tl.constexpr, K: tl.constexpr, PDL: tl.constexpr):  # type: ignore[no-untyped-def]
    token = tl.arange(0, 16)
    output = tl.program_id(0) * N + tl.arange(0, N)
    first = tl.program_id(1) * tiles * K
    column = first + tl.arange(0, K)
    if PDL:  # Weights do not depend on the previous kernel, so their first bytes are fetched while it ends.
        gdc_launch_dependents()
        row = W + output * inputs + tl.minimum(first, inputs - 512)
        tl.inline_asm_elementwise(_PREFETCH, "=r,l", [row.to(tl.int64)], tl.int32, False, 1)
        gdc_wait()
    x = X + token[:, None] * inputs + column[None]
    w = W + output[:, None] * inputs + column[None]
    total = tl.zeros([N, 16], tl.float32)
    for tile in range(tl.minimum(tiles, (inputs - first) // K)):
        total = tl.dot(tl.load(w + tile * K), tl.load(x + tile * K).T, total)
    tl.store(OUT + (tl.program_id(1) * 16 + token[None]) * outputs + output[:, None], total)


def _launch(x: Tensor, tile: tuple[int, int, int], splits: int, pdl: bool, weight: Tensor) -> Tensor:
    outputs, inputs = weight.shape
    n, k, stages = tile
    tiles = triton.cdiv(inputs // k, splits)
    out = x.new_empty(triton.cdiv(inputs // k, tiles), 16, outputs, dtype=torch.float32)
    grid = outputs // n, len(out)
    _product[grid](x, weight, out, outputs, inputs, tiles, n, k, pdl, num_stages=stages, launch_pdl=pdl)
    return out


def _milliseconds(weights: Tensor, run: Callable[[Tensor], Tensor]) -> float:
    run(weights[0])
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        for weight in weights:
            run(weight)
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    graph.replay()
    start.record()
    for _ in range(_REPLAYS):
        graph.replay()
    end.record()
    end.synchronize()
    return float(start.elapsed_time(end)) / _REPLAYS


def main() -> None:
    totals: Counter[str] = Counter()
    for outputs, inputs in _MATRICES:
        weights = torch.randn(_LAYERS, outputs, inputs, device="cuda", dtype=torch.bfloat16)
        x = weights[1, :16].clone()
        found = {"cuBLAS": _milliseconds(weights, functools.partial(torch.nn.functional.linear, x))}
        choices = list(itertools.product(_TILES, (1, 2, 3, 4, 6, 8) if outputs < 10_000 else (1,)))
        for name, pdl in (("Triton", False), ("PDL", True)):
            runs = [functools.partial(_launch, x, tile, splits, pdl) for tile, splits in choices]
            found[name], best = min((_milliseconds(weights, run), index) for index, run in enumerate(runs))
            expected = x.float() @ weights[0].float().T
            torch.testing.assert_close(runs[best](weights[0]).sum(0), expected, atol=0.5, rtol=0.01)
            print(f"{outputs} x {inputs}, {name}: the best tile and splits are {choices[best]}")
        totals.update(found)
    print(json.dumps({name: round(total, 3) for name, total in totals.items()}))


if __name__ == "__main__":
    main()
