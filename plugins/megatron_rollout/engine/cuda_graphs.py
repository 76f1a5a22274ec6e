"""CUDA graphs of the decoder, for decode steps and for steps that mix prefill and decode.

A step is padded to the next captured number of tokens. Sequence lengths are data, not shapes, so they need no graphs of
their own. A step that is larger than all graphs keeps the GPU busy for longer than the host needs to launch it.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from megatron.core.parallel_state import get_global_memory_buffer

#: The largest step with a prefill that gets a graph.
MAX_PREFILL_GRAPH = 2048


def graph_sizes(largest: int, *, prefill: bool, multiple: int = 1, most: int | None = None) -> list[int]:
    """Return at most `most` ascending token counts up to `largest`, each rounded up to a `multiple`."""
    if prefill:  # larger steps use kernels that depend on the host
        largest = min(largest, MAX_PREFILL_GRAPH // multiple * multiple)
    sizes, size = {largest}, 32 if prefill else 1
    while size < largest:
        sizes.add(size)
        size += max(32 if prefill else min(size, 8), 2 ** size.bit_length() // 16)
    ordered = sorted({-(-size // multiple) * multiple for size in sizes}, reverse=True)
    return sorted(ordered[:: -(-len(ordered) // (most or len(ordered)))])


class CudaGraphs(dict[tuple[bool, int], torch.cuda.CUDAGraph]):
    """Graphs by (has a prefill, tokens). They share one memory pool, so capture the largest first."""

    def __init__(self) -> None:
        super().__init__()
        self._pool = torch.cuda.graph_pool_handle()
        self._stream = torch.cuda.Stream()
        self._buffers: list[torch.Tensor] = []

    def capture(self, key: tuple[bool, int], run: Callable[[], object]) -> None:
        """Call `run` once to compile its kernels, and then record it."""
        graph = torch.cuda.CUDAGraph()
        torch.cuda.synchronize()
        with torch.cuda.stream(self._stream):
            run()
            torch.cuda.synchronize()
            graph.capture_begin(self._pool, capture_error_mode="thread_local")  # NCCL's watchdog thread keeps polling
            try:
                run()
            finally:
                graph.capture_end()
        self[key] = graph
        # Sequence parallelism gathers into these, and megatron-core replaces one when training needs a larger one.
        self._buffers.extend(get_global_memory_buffer().buffer.values())
