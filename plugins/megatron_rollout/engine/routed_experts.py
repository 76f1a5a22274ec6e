"""Records which MoE experts each token went through, or which keys sparse attention selected, for replay in training."""

from __future__ import annotations

import os
from collections.abc import Buffer, Sequence
from dataclasses import dataclass
from typing import Any, cast

import numpy as np

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.sample import Sample
from megatron_rollout.model.architecture import Architecture


def recorded_layers(architecture: Architecture) -> list[int]:
    """Return the MoE layers, whose routed experts are stored for routing replay. A reply has zeros for other layers."""
    assert architecture.experts is not None
    return sorted(architecture.experts.layers) or [0]


@dataclass(slots=True)
class _Page:
    """The routed experts of one KV block. `values` is a view of the table until the block is reused, and then a copy."""

    values: np.ndarray

    def widened(self, part: slice) -> np.ndarray:
        """Return a slice of this block's routed experts, converted to int32. Any thread may call this."""
        values = self.values
        wide = values[part].astype(np.int32)
        return wide if values is self.values else self.values[part].astype(np.int32)  # The block was reused meanwhile.


class Int32Bytes:
    """A lazy bytes-like object for routed experts: the first `count` values of `pages`, in int32. Pickling gives `bytes`.

    The experts of a long answer take 50 MB in int32. So the step loop copies nothing, and the reader converts only what
    it reads.

    Args:
        is_stored: [layers], whether the pages have a layer's `top_k` values of each token. The others read as zeros.
    """

    def __init__(self, pages: list[_Page], count: int, is_stored: Sequence[bool] = (True,), top_k: int = 1) -> None:
        self._pages = pages
        self._is_stored = list(is_stored)
        self._top_k = top_k
        self._length = 4 * count * len(is_stored) // sum(is_stored)
        self._viewed: np.ndarray | None = None

    def __len__(self) -> int:
        return self._length

    def _read(self, start: int, stop: int) -> np.ndarray:
        if start >= stop:
            return np.empty(0, np.uint8)
        layers, stored = len(self._is_stored), sum(self._is_stored)
        token_bytes = 4 * layers * self._top_k
        tokens = range(start // token_bytes, -(-stop // token_bytes))
        wide = self._values(tokens.start * stored * self._top_k, tokens.stop * stored * self._top_k)
        if stored < layers:
            rows = np.zeros((len(tokens), layers, self._top_k), np.int32)
            rows[:, self._is_stored] = wide.reshape(len(tokens), stored, self._top_k)
            wide = rows.reshape(-1)
        return wide.view(np.uint8)[start % token_bytes :][: stop - start]

    def _values(self, first: int, end: int) -> np.ndarray:
        size = len(self._pages[0].values)
        offsets = range(first // size * size, end, size)
        return np.concatenate([self._pages[at // size].widened(slice(max(0, first - at), end - at)) for at in offsets])

    def __getitem__(self, part: slice) -> bytes:
        return self._read(*part.indices(self._length)[:2]).tobytes()

    def __buffer__(self, flags: int) -> memoryview:
        # `frombuffer` releases the view at once. numpy then keeps this object alive, and with torch the caller must.
        self._viewed = self._read(0, self._length) if self._viewed is None else self._viewed
        return memoryview(self._viewed)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Buffer) and self[:] == bytes(other)

    def __reduce__(self) -> tuple[Any, ...]:
        return np.ndarray.tobytes, (self._read(0, self._length),)


class RoutedExperts:
    """A host table of each cached token's routed experts, indexed like the KV cache, so that a prefix hit has them too.

    It also serves for the keys that sparse attention has selected.

    Args:
        num_experts: The number of things that a token chooses from.
        padded: Whether -1 stands for no choice.
        saved_as: The attribute of `Sample` that holds its entries once it has lost its blocks.
        stored_layers: The layers that `record` gets, by default all.

    Raises:
        ValueError: The table is larger than the host's memory.
    """

    def __init__(
        self,
        blocks: int,
        block_size: int,
        *,
        layers: int,
        top_k: int,
        num_experts: int,
        padded: bool = False,
        saved_as: str = "routing",
        stored_layers: Sequence[int] | None = None,
    ) -> None:
        self._is_stored = [stored_layers is None or layer in stored_layers for layer in range(layers)]
        stored = sum(self._is_stored)
        dtype = np.min_scalar_type(-num_experts if padded else num_experts - 1)
        needed = blocks * block_size * stored * top_k * dtype.itemsize
        if needed > (memory := os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")):
            raise ValueError(
                f"recording the routed experts or selected keys for replay needs {needed / 1e9:.0f} GB of host memory "
                f"for the {blocks * block_size:,} tokens of the KV cache, and the host has {memory / 1e9:.0f} GB; "
                "lower --rollout-kv-cache-gb"
            )
        self._table = np.zeros((blocks, block_size, stored, top_k), dtype)
        self._lent: dict[int, _Page] = {}  # Outputs may still refer to these blocks.
        self._saved_as = saved_as

    @classmethod
    def of_experts(cls, blocks: int, architecture: Architecture, config: EngineConfig) -> RoutedExperts:
        """Return the table for routing replay."""
        assert architecture.experts is not None
        return cls(
            blocks,
            config.block_size_tokens,
            layers=architecture.num_layers,
            top_k=architecture.experts.top_k,
            num_experts=architecture.experts.num_experts,
            stored_layers=recorded_layers(architecture),
        )

    @classmethod
    def of_selected_keys(cls, blocks: int, architecture: Architecture, config: EngineConfig) -> RoutedExperts:
        """Return the table for indexer replay. It holds positions, and -1 where a token sees fewer keys than the top-k."""
        assert architecture.indexer is not None
        return cls(
            blocks,
            config.block_size_tokens,
            layers=architecture.num_layers,
            top_k=architecture.indexer.top_k,
            num_experts=config.max_sequence_length,
            padded=True,
            saved_as="selections",
        )

    def record(self, places: np.ndarray, experts: np.ndarray) -> None:
        """Store a step's `experts` [tokens, stored layers, k] under the tokens' KV cache slots `places`."""
        for block in self._lent.keys() & (places // self._table.shape[1]).tolist():
            page = self._lent.pop(block)
            page.values = page.values.copy()
        self._table.reshape(-1, *experts.shape[1:])[places] = experts

    def save(self, sample: Sample) -> None:
        """Copy the routed experts of all but the last token into a sample that has left the batch.

        Experts that the sample saved at an earlier preemption are kept, because that routing produced its tokens.
        """
        saved = getattr(sample, self._saved_as)
        known = 0 if saved is None else len(saved)
        if sample.started and known < len(sample.tokens) - 1:
            routing = self._table[sample.blocks].reshape(-1, *self._table.shape[2:])[: len(sample.tokens) - 1]
            if saved is not None:
                routing[:known] = saved
            setattr(sample, self._saved_as, routing)

    def export(self, sample: Sample) -> bytes | None:
        """Return `GenerationOutput.routed_experts` of a finished sample, or None if this engine has not prefilled it."""
        if getattr(sample, self._saved_as) is not None:  # It was preempted, so the table lacks some of its routing.
            self.save(sample)
            saved = getattr(sample, self._saved_as)
            size = self._table.shape[1]
            pages = [_Page(saved[start : start + size].reshape(-1)) for start in range(0, len(saved), size)]
            return self._as_bytes(pages, saved.size)
        if not sample.started and (sample.prompt_version is None or sample.request.output_ids):
            return None
        for block in sample.blocks:
            if block not in self._lent:
                self._lent[block] = _Page(self._table[block].reshape(-1))
        count = (len(sample.tokens) - 1) * self._table[0, 0].size
        return self._as_bytes([self._lent[block] for block in sample.blocks], count)

    def _as_bytes(self, pages: list[_Page], count: int) -> bytes:
        return cast(bytes, Int32Bytes(pages, count, self._is_stored, self._table.shape[-1]))
