"""Time the planned attention kernels with other tilings, on a GPU, to choose those in `kernels/planned_attention.py`.

    python -m benchmarks.tuning.tune_attention [--shape gqa|mla|wide] [--quick]

Each line has a tiling and its microseconds per layer on several batches. Prefill is also timed with FlashAttention 4.
"""

from __future__ import annotations

import argparse
import functools
import importlib.util
import itertools
from collections.abc import Callable

import numpy as np
import torch
import triton

from megatron_rollout.engine.attention.plan import plan_decode, plan_prefill
from megatron_rollout.kernels.planned_attention import PlannedAttention, Tiling

#: Query heads, KV heads, key width and value width of Qwen3-4B, Moonlight and Qwen3.5-4B.
SHAPES = {"gqa": (32, 8, 128, 128), "mla": (16, 1, 576, 512), "wide": (16, 4, 256, 256)}
#: Requests, their length, and the blocks that groups of 8 share.
DECODES = {
    "short": (256, 260, 0),
    "full": (200, 1800, 3),
    "math": (14, 3000, 3),
    "tail": (3, 16000, 0),
    "doc": (64, 4224, 63),
}
#: Cached and new tokens.
PREFILLS = {"turn": (3000, 330), "chunk": (8192, 8192)}
_LAYERS, _BLOCKS, _TOKENS = 4, 6000, 8192
#: --quick tries one tiling on these batches, in a cache that the simulated GPU can hold.
_QUICK_DECODES, _QUICK_PREFILLS, _QUICK_BLOCKS, _QUICK_TOKENS = {"short": (2, 100, 1)}, {"turn": (70, 20)}, 8, 32


def _microseconds(layer: Callable[[int], object]) -> int:
    layer(0)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        for i in range(2 * _LAYERS):
            layer(i % _LAYERS)
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    graph.replay()
    start.record()
    graph.replay()
    graph.replay()
    end.record()
    end.synchronize()
    return round(start.elapsed_time(end) * 1000 / (4 * _LAYERS))


class Bench:
    def __init__(self, shape: str, blocks: int, tokens: int) -> None:
        self.heads, kv_heads, key, self.width = SHAPES[shape]
        random = functools.partial(torch.randn, dtype=torch.bfloat16, device="cuda")
        self.cache = random(_LAYERS, 2, blocks, kv_heads, 64, key).transpose(3, 4)
        self.q, self.out = random(tokens, self.heads, key), random(tokens, self.heads, self.width)
        self.blocks = np.random.default_rng(0).permutation(blocks)

    def _kernel(self, tiling: Tiling) -> PlannedAttention:
        kernel = PlannedAttention(self.heads, self.cache[0, 0], self.width, 0.05)
        kernel.decode_tiling = kernel.prefill_tiling = tiling
        return kernel

    def decode(self, tiling: Tiling, count: int, length: int, shared: int) -> int:
        kernel, table = self._kernel(tiling), self.blocks[: count * -(-length // 64)].reshape(count, -1).copy()
        table[:, :shared] = table[np.arange(count) // 8 * 8, :shared]
        sizes = dict(block_size=64, workers=kernel.workers, queries=kernel.decode_queries)
        plan = _upload(table=table, **plan_decode(np.full(count, length), table, np.full(count, shared), **sizes))
        return _microseconds(lambda i: kernel.decode(self.q, *self.cache[i], self.out, plan, count))

    def prefill(self, tiling: Tiling, cached: int, count: int) -> int:
        kernel = self._kernel(tiling)
        items = plan_prefill(
            np.array([cached]), np.array([count]), first=0, first_token=0, width=0, queries=kernel.prefill_queries
        )
        plan = _upload(table=self.blocks, **items)
        return _microseconds(lambda i: kernel.prefill(self.q[:count], *self.cache[i], self.out, plan))

    def flash(self, cached: int, count: int) -> int:
        from flash_attn.cute import flash_attn_varlen_func

        plan = _upload(cu_seqlens_q=[0, count], seqused_k=[cached + count], page_table=self.blocks[None, :256])
        attend = functools.partial(flash_attn_varlen_func, max_seqlen_q=count, causal=True, **plan)
        return _microseconds(lambda i: attend(self.q[:count], *self.cache[i]))


def _upload(**arrays: object) -> dict[str, torch.Tensor]:
    return {name: torch.tensor(array).int().contiguous().cuda() for name, array in arrays.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shape", choices=SHAPES, nargs="+", default=["gqa"])
    parser.add_argument("--quick", action="store_true", help="only check that the script runs")
    args = parser.parse_args()
    decode_cases, prefill_cases = (_QUICK_DECODES, _QUICK_PREFILLS) if args.quick else (DECODES, PREFILLS)
    for shape in args.shape:
        bench = Bench(shape, _QUICK_BLOCKS, _QUICK_TOKENS) if args.quick else Bench(shape, _BLOCKS, _TOKENS)
        decodes = itertools.product((16, 32, 64)[: 2 + (shape == "gqa")], (32, 64), (4,), (3, 5), (2, 3, 4))
        prefills = itertools.product((32, 64) if shape == "mla" else (64, 128), (32, 64), (4, 8), (3, 5))
        for run, tilings, cases in ((bench.decode, decodes, decode_cases), (bench.prefill, prefills, prefill_cases)):
            print(shape, "rows, keys, warps, stages, occupancy:", *cases)
            for tiling in itertools.islice(tilings, 1 if args.quick else None):
                try:
                    print(*tiling, [run(Tiling(*tiling), *case) for case in cases.values()], flush=True)
                except triton.OutOfResources:
                    print(*tiling, "does not fit")
        if shape != "mla" and not args.quick and importlib.util.find_spec("flash_attn"):
            print("FlashAttention 4", [bench.flash(*case) for case in PREFILLS.values()], flush=True)


if __name__ == "__main__":
    main()
