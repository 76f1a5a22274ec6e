"""The prefix cache: hashes of KV blocks, their eviction, and the pool of recurrent states with its snapshots."""

from __future__ import annotations

import hashlib
import itertools
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch

from megatron_rollout.patches.megatron_versions import KVBlockAllocator


def extend_hashes(hashes: list[int], tokens: Sequence[int], block_size: int) -> None:
    """Append the hashes of the full blocks of `tokens` that `hashes` lacks. A hash covers all earlier blocks too."""
    for end in range((len(hashes) + 1) * block_size, len(tokens) + 1, block_size):
        digest = hashlib.blake2b(array("q", [*hashes[-1:], *tokens[end - block_size : end]]), digest_size=8).digest()
        hashes.append(int.from_bytes(digest) >> 1)


def salted(tokens: Sequence[int], salt: str) -> list[int]:
    """Return the tokens to hash for a request with a cache salt. The first is replaced, which changes every block's hash."""
    digest = hashlib.blake2b(f"{tokens[0]}/{salt}".encode(errors="surrogatepass"), digest_size=8).digest()
    return [~(int.from_bytes(digest) >> 1), *tokens[1:]]


class BlockAllocator(KVBlockAllocator):
    """megatron-core's allocator, with an LRU order in place of its tree of blocks.

    The tree takes a Python pass over the whole cache per eviction, and it cannot hold two blocks with one hash, which
    arise when two samples generate the same tokens. Here a sequence's later blocks are simply evicted first.

    Attributes:
        version: The weight version that computes the blocks that are allocated from now on.
        cached_since: The version of the first block that was allocated since the cache was last emptied.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.version = 0
        self.cached_since: int | None = None
        self._clock = 0
        self._versions = np.zeros(self.pool_size, np.int64)
        self._release_steps = np.zeros(self.pool_size, np.int64)

    def allocate_memory_blocks(self, num_blocks: int) -> Any:
        """Allocate KV blocks and record the current weight version for them. Return None if too few are available."""
        blocks = super().allocate_memory_blocks(num_blocks)
        if blocks is not None:
            self._versions[blocks.numpy()] = self.version
            if self.cached_since is None:
                self.cached_since = self.version
        return blocks

    def oldest_version(self, blocks: list[int], so_far: int | None) -> int:
        """Return the oldest weight version among these blocks and `so_far`."""
        return int(self._versions[blocks].min(initial=self.version if so_far is None else so_far))

    def released_since(self, step: int) -> int:
        """Return how many unused cached blocks were released in `step` or later."""
        return int(np.count_nonzero(self._idle_mask() & (self._release_steps >= step)))

    def match(self, hashes: Sequence[int]) -> list[int]:
        """Return the blocks of the longest cached prefix."""
        cached = self.kv_hash_to_block_id if self.enable_prefix_caching else {}
        return list(map(cached.__getitem__, itertools.takewhile(cached.__contains__, hashes)))

    def register_kv_block_hashes(
        self, block_ids: list[int], block_hashes: list[int], parent_hashes: Any = None
    ) -> list[int]:
        """Add blocks to the prefix cache under their hashes, except those whose content is cached already."""
        new = {b: h for b, h in zip(block_ids, block_hashes, strict=True) if h not in self.kv_hash_to_block_id}
        # megatron-core's method also keeps its tree, with a dozen calls into torch that each give up the GIL.
        blocks, stored = list(new), self.block_hashes.numpy()
        assert (stored[blocks] == -1).all(), "a cached block cannot get another hash"
        stored[blocks] = list(new.values())
        self.kv_hash_to_block_id.update(zip(new.values(), blocks, strict=True))
        return blocks

    def supersede(self, block_ids: list[int], block_hashes: list[int]) -> None:
        """Make these blocks the prefix cache's entries for their hashes, replacing other blocks with the same content.

        The older blocks may have lost their sliding-window pages.
        """
        for block, value in zip(block_ids, block_hashes, strict=True):
            if (old := self.kv_hash_to_block_id.get(value, block)) == block:
                continue
            if self.block_ref_counts[old]:
                self.block_hashes[old] = -1
                del self.kv_hash_to_block_id[value]
            else:
                self._deregister_blocks(torch.tensor([old]))
            self.register_kv_block_hashes([block], [value])

    def update_timestamps(self, block_ids: torch.Tensor) -> None:
        """Do nothing, unlike megatron-core: a block's age for LRU eviction counts from its release, not from its use."""

    def release_memory_blocks(self, blocks: torch.Tensor) -> None:
        if self.enable_prefix_caching:
            self._clock += len(blocks)
            self.block_timestamps[blocks] = self._clock - torch.arange(len(blocks))
            self._release_steps[blocks.numpy()] = self.context.step_count
        super().release_memory_blocks(blocks)

    def evict_lru_blocks(self, num_blocks_needed: int) -> bool:
        idle = self._idle()
        if len(idle) < num_blocks_needed:
            return False
        # Evict some extra blocks, so that the next steps need not search again.
        count = min(len(idle), num_blocks_needed + self.pool_size // 128)
        self._deregister_blocks(idle[self.block_timestamps[idle].topk(count, largest=False).indices])
        return True

    def get_evictable_block_count(self) -> int:
        return int(np.count_nonzero(self._idle_mask()))

    def forget(self) -> None:
        """Empty the prefix cache. Running requests keep their blocks."""
        self.cached_since = None
        if self.enable_prefix_caching:
            self._deregister_blocks(self._idle())
            self.block_hashes.fill_(-1)
            self.kv_hash_to_block_id.clear()

    def _idle(self) -> torch.Tensor:
        return torch.from_numpy(np.flatnonzero(self._idle_mask()))

    def _idle_mask(self) -> np.ndarray:
        return (self.block_ref_counts.numpy() == 0) & (self.block_hashes.numpy() != -1)


class StateSnapshots:
    """The pool of `slots` for recurrent states. Each running request holds one, and the others cache state snapshots.

    A snapshot is the state after a block, under that block's hash. The least recently used one is evicted first.

    The requests of a step run in parallel. So a snapshot can be read only from the step after the one that writes it,
    and no other request overwrites a slot in a step that reads it.
    """

    def __init__(self, slots: Iterable[int]) -> None:
        self._free = list(slots)
        self._saved: OrderedDict[int, int] = OrderedDict()
        self._reading: set[int] = set()
        self._writing: dict[int, int] = {}

    def longest(self, hashes: Sequence[int]) -> int:
        """Return the length, in blocks, of the longest prefix that has a snapshot."""
        return next((count for count in range(len(hashes), 0, -1) if hashes[count - 1] in self._saved), 0)

    def write(self, key: int) -> int | None:
        """Return the slot in which this step saves a snapshot, or None if it exists or no slot can be spared."""
        if key in self._saved or key in self._writing or not self.has_room:
            return None
        self._writing[key] = self.take()
        return self._writing[key]

    @property
    def has_room(self) -> bool:
        """Whether a state slot is free, or holds a snapshot that this step does not read and that can be evicted."""
        return bool(self._free) or len(self._saved) > len(self._reading)

    def take(self) -> int:
        """Allocate a state slot until `give_back`, evicting the least recently used snapshot if needed. Needs `has_room`."""
        if self._free:
            return self._free.pop()
        return self._saved.pop(next(key for key in self._saved if key not in self._reading))

    def take_with_snapshot(self, key: int) -> tuple[int, int]:
        """Allocate a state slot for a new request that resumes from snapshot `key`. Return (snapshot's slot, new slot).

        If there is no other room, the request takes the snapshot's own slot.
        """
        source = self._saved[key]
        self._saved.move_to_end(key)
        slot = self.take()
        if slot != source:
            self._reading.add(key)
        return source, slot

    def give_back(self, slot: int) -> None:
        """Free the state slot of a request that has left the batch."""
        self._free.append(slot)

    def discard(self, key: int) -> None:
        """Free a snapshot that a later one of the same response has replaced, unless this step reads it."""
        if key in self._saved and key not in self._reading:
            self._free.append(self._saved.pop(key))

    def retire(self, keys: Sequence[int]) -> None:
        """Make these snapshots the next to be evicted, since their conversation no longer needs them. Call between steps."""
        for key in filter(self._saved.__contains__, keys):
            self._saved.move_to_end(key, last=False)

    def rename(self, key: int, new: int) -> None:
        """Move a snapshot of generated tokens from a temporary `key` to its hash, which was unknown when it was taken."""
        if key in self._saved and new not in self._saved:
            self._saved[new] = self._saved.pop(key)
        self.discard(key)

    def end_step(self) -> None:
        """Make this step's snapshots readable, and the slots that it read evictable."""
        self._saved.update(self._writing)
        self._reading, self._writing = set(), {}

    def forget(self) -> None:
        """Drop all snapshots."""
        self._free.extend(self._saved.values())
        self._saved.clear()
