"""CUDA graphs of the decoder, for decode steps and for steps that mix prefill and decode.

A step is padded to the next captured number of tokens. Sequence lengths are data, not shapes, so they need no graphs of
their own. A step that is larger than all graphs keeps the GPU busy for longer than the host needs to launch it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from megatron.core.parallel_state import get_global_memory_buffer

#: The largest step with a prefill that gets a graph.
MAX_PREFILL_GRAPH = 2048


def graph_sizes(largest: int, *, prefill: bool, multiple: int = 1, most: int | None = None) -> list[int]:
    """Return the token counts for which to capture CUDA graphs, in ascending order up to `largest`.

    Each is rounded up to a `multiple`, and there are at most `most`.
    """
    if prefill:  # Larger steps use kernels that read their lengths on the CPU.
        largest = min(largest, MAX_PREFILL_GRAPH // multiple * multiple)
    sizes, size = {largest}, 32 if prefill else 1
    while size < largest:
        sizes.add(size)
        size += max(32 if prefill else min(size, 8), 2 ** size.bit_length() // 16)
    ordered = sorted({-(-size // multiple) * multiple for size in sizes}, reverse=True)
    return sorted(ordered[:: -(-len(ordered) // (most or len(ordered)))])


class CudaGraphs(dict[tuple[bool | str, int], torch.cuda.CUDAGraph]):
    """CUDA graphs by (kind, tokens). For the decoder's graphs, the kind is whether the step has a prefill.

    They share one memory pool, so capture the largest first.
    """

    def __init__(self) -> None:
        super().__init__()
        self._buffers: list[torch.Tensor] = []

    @functools.cached_property
    def _pool(self) -> Any:
        return torch.cuda.graph_pool_handle()

    @functools.cached_property
    def _stream(self) -> torch.cuda.Stream:
        return torch.cuda.Stream()

    def size(self, kind: str, tokens: int) -> int:
        """Return the size of the smallest graph of a kind that holds `tokens`, or `tokens` if there is none."""
        return min((size for graph_kind, size in self if graph_kind == kind and size >= tokens), default=tokens)

    def run(self, kind: str, size: int, run: Callable[[int], object]) -> None:
        """Replay the graph of `run(size)`, or call it if there is none."""
        if (graph := self.get((kind, size))) is None:
            run(size)
        else:
            graph.replay()

    def capture(self, key: tuple[bool | str, int], run: Callable[[], object]) -> None:
        """Call `run` once to compile its kernels, and then record it."""
        graph = torch.cuda.CUDAGraph()
        torch.cuda.synchronize()
        with torch.cuda.stream(self._stream):
            run()
            torch.cuda.synchronize()
            # NCCL's watchdog thread keeps polling during the capture.
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                run()
            finally:
                graph.capture_end()
        self[key] = graph
        # Sequence parallelism gathers into these, and megatron-core replaces one when training needs a larger one.
        self._buffers.extend(get_global_memory_buffer().buffer.values())
