"""The memory of the paged KV cache and the recurrent states, which is released while the engine sleeps."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.cache.cache_size import CacheSize, token_shape
from megatron_rollout.engine.cache.fp8 import FP8
from megatron_rollout.engine.cache.memory import StaticMemory, free_pinned_memory
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.runtime.device import device, on_gpu, synchronize

_ALIGNMENT = 1024


class KVCache:
    """The cache of one rank. On a GPU it keeps its address when it is released, so CUDA graphs stay valid.

    It holds the `layers` with these numbers, from 0. Beyond `size`, it has a spare block, window page and state slot for
    padding and dummy steps. These are the last ones, so that an index of -1 cannot reach those of a request.

    Attributes:
        attention: For each attention layer, keys and values, [blocks, block size, KV heads, width]. With MLA both are
            the same tensor, which holds the latent and the RoPE key.
        scales: For each attention layer of an FP8 cache, its two scales [blocks, block size, KV heads]. See `fp8.py`.
        index_keys: For each layer with an indexer, its keys [blocks, block size, width].
        recurrent: For each recurrent layer, the convolution's last inputs [slots, window - 1, channels] and the
            float32 states [slots, heads, outputs per head, key dimensions].
        rings: For each recurrent layer, its rings.
    """

    def __init__(
        self,
        architecture: Architecture,
        layers: Sequence[int],
        config: EngineConfig,
        size: CacheSize,
        *,
        tp: int,
        dtype: torch.dtype,
    ) -> None:
        a = architecture
        blocks, block_size = size.blocks + 1, config.block_size_tokens
        fp8 = config.kv_cache_dtype == "fp8_e4m3"
        recurrent = [layer for layer in layers if a.is_recurrent(layer)]
        attention = [layer for layer in layers if a.has_kv_cache(layer)]
        self.window_pages = size.window_pages and size.window_pages + 1
        windowed = {layer for layer in attention if self.window_pages and a.attention(layer).window}
        shapes: list[tuple[tuple[int, ...], torch.dtype]] = []
        for layer in attention:
            count = self.window_pages if layer in windowed else blocks
            parts, heads, width = token_shape(a, layer, tp)
            shapes.append(((parts, count, heads, block_size, width), FP8 if fp8 else dtype))
            if fp8:
                shapes.append(((2, count, heads, block_size), torch.float32))
        if a.recurrent:
            slots = config.max_requests + size.snapshots + 1
            shapes.append(((len(recurrent), slots, a.recurrent.window - 1, a.recurrent.channels // tp), dtype))
            shapes.append(((len(recurrent), slots, *a.recurrent.state_shape(tp)), torch.float32))
            shapes += StateRing.shapes(a.recurrent, RingSize.of(a.recurrent, config), tp, dtype) * len(recurrent)
        indexers = {layer: indexer for layer in layers if (indexer := a.indexer_of(layer))}
        shapes += [
            ((blocks, block_size, layer_indexer.head_dim), torch.bfloat16 if fp8 else dtype)
            for layer_indexer in indexers.values()
        ]
        tensors = iter(self._allocate(shapes))
        self.attention: dict[int, tuple[Tensor, Tensor]] = {}
        self.scales: dict[int, tuple[Tensor, Tensor]] = {}
        self._by_block: list[Tensor] = []
        self._by_page: list[Tensor] = []
        for layer in attention:
            for pairs in (self.attention, self.scales)[: 1 + fp8]:
                pair = next(tensors)  # Each head's part of a block is contiguous, as attention reads it.
                pairs[layer] = pair[0].transpose(1, 2), pair[-1].transpose(1, 2)
                # With deterministic algorithms, an indexed write copies all of a target that is not contiguous.
                (self._by_page if layer in windowed else self._by_block).extend(pair)
        states = list(itertools.islice(tensors, 2 if a.recurrent else 0))
        self.rings = {layer: StateRing(*itertools.islice(tensors, 4)) for layer in recurrent}
        self.index_keys = dict(zip(indexers, tensors, strict=True))
        self._by_block += self.index_keys.values()
        self.recurrent = {layer: (states[0][i], states[1][i]) for i, layer in enumerate(recurrent)}
        self._by_slot = [layer for kind in states for layer in kind]
        self._offloaded: list[tuple[Tensor, Tensor, Tensor]] = []
        self.resident = True

    def _allocate(self, shapes: list[tuple[tuple[int, ...], torch.dtype]]) -> list[Tensor]:
        sizes = [-(-math.prod(shape) * dtype.itemsize // _ALIGNMENT) * _ALIGNMENT for shape, dtype in shapes]
        self.nbytes = sum(sizes)
        self._static = StaticMemory(self.nbytes, device()) if on_gpu() else None
        if self._static is None:
            self._memory = torch.empty(self.nbytes, dtype=torch.uint8)
        else:
            self._memory = self._static.tensor((self.nbytes,), torch.uint8)
        # Zero the memory, because an attention mask does not remove NaN.
        pieces = zip(self._memory.zero_().split(sizes), shapes, strict=True)
        return [piece.view(dtype)[: math.prod(shape)].view(shape) for piece, (shape, dtype) in pieces]

    def clear(self) -> None:
        """Zero all keys, values and states."""
        self._memory.zero_()

    def release(
        self,
        blocks: Sequence[int] = (),
        slots: Sequence[int] = (),
        pages: Sequence[int] = (),
        rings: Sequence[int] = (),
    ) -> None:
        """Free the cache's memory, after offloading these `blocks`, state `slots`, window `pages` and `rings` to the host.

        It does nothing if the memory is already released.
        """
        if not self.resident:
            return
        by_ring = [tensor for ring in self.rings.values() for tensor in ring]
        kinds = (self._by_block, blocks), (self._by_slot, slots), (self._by_page, pages), (by_ring, rings)
        for tensors, kept in kinds:
            # Pieces of one size need little device memory.
            pieces = torch.tensor(kept, dtype=torch.long, device=device()).split(128) if kept else ()
            for tensor, index in itertools.product(tensors, pieces):
                self._offloaded.append((tensor, index, tensor[index].to("cpu", non_blocking=True)))
        if self._static is None:
            self._memory.untyped_storage().resize_(0)
        else:
            self._static.release()
        self.resident = False

    def restore(self) -> None:
        """Allocate the memory again and copy back what was offloaded. Repeated calls do nothing."""
        if self.resident:
            return
        if self._static is None:
            self._memory.untyped_storage().resize_(self.nbytes)
        else:
            self._static.restore()
        self.clear()
        had_copy = bool(self._offloaded)
        self._copy_back()
        self._offloaded, self.resident = [], True
        if had_copy:
            free_pinned_memory()

    def _copy_back(self) -> None:
        for tensor, index, saved in self._offloaded:
            tensor[index] = saved.to(tensor.device, non_blocking=True)
        synchronize()
