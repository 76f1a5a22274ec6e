"""A torch_memory_saver for CPU tensors, which follows the rules of the real one in the frameworks' images.

The frameworks preload it, so every allocation on the GPU belongs to the tag "default" and has a host backup, unless it
comes from a `region`. A pause unmaps a tag's memory, and a resume maps new memory, into which it copies the backup if
there is one. Here, all memory that is unmapped or new reads as NaN. On a GPU, an access during the pause would crash.
With `retain_cpu_backup`, a backup outlives the resume, and `get_cpu_backup` returns it although it is outdated.

A CPU tensor does not show where it would lie on a GPU. So "default" holds only the models and their optimizers' state.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

_DEFAULT = "default"
#: A number whose bytes all have this value is NaN in every floating-point type.
_UNDEFINED = 0xFF

#: Megatron's DistributedDataParallel wrappers and optimizers in this process.
models: weakref.WeakSet[Any] = weakref.WeakSet()
optimizers: weakref.WeakSet[Any] = weakref.WeakSet()


@dataclass
class _Region:
    """The memory of one tag. `paused` holds each storage of a paused tag, with its backup or None.

    `retained` holds the backups of the last pause that its resume has not freed.
    """

    has_backup: weakref.WeakKeyDictionary[torch.UntypedStorage, bool] = field(default_factory=weakref.WeakKeyDictionary)
    paused: dict[torch.UntypedStorage, torch.UntypedStorage | None] | None = None
    retained: weakref.WeakKeyDictionary[torch.UntypedStorage, torch.UntypedStorage] = field(
        default_factory=weakref.WeakKeyDictionary
    )


class _NoteAllocations(TorchFunctionMode):
    def __init__(self, region: _Region, has_backup: bool) -> None:
        super().__init__()
        self._region, self._has_backup = region, has_backup

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        result = function(*arguments, **options or {})
        for storage in _storages(result) - _storages((arguments, options)):
            self._region.has_backup[storage] = self._has_backup
        return result


class MemorySaver:
    """Takes the place of the object `torch_memory_saver`."""

    retain_cpu_backup = False

    def __init__(self) -> None:
        self._regions = {_DEFAULT: _Region()}
        self._thread = threading.local()

    @contextlib.contextmanager
    def region(self, tag: str = _DEFAULT, enable_cpu_backup: bool = False, enable_disk_backup: bool = False) -> Any:
        with _NoteAllocations(self._regions.setdefault(tag, _Region()), enable_cpu_backup or enable_disk_backup):
            yield

    @contextlib.contextmanager
    def disable(self) -> Iterator[None]:
        assert not getattr(self._thread, "is_disabled", False), "the memory saver is disabled already"
        self._thread.is_disabled = True
        try:
            yield
        finally:
            self._thread.is_disabled = False

    def pause(self, tag: str | None = None) -> None:
        for name, region in self._with_memory(tag):
            if region.paused is not None:
                _exit(f"{name} is paused already")
            has_backup = dict.fromkeys(self._outside_regions() if name == _DEFAULT else (), True)
            has_backup |= region.has_backup
            region.paused = {
                storage: _back_up(storage, region) if is_kept else None for storage, is_kept in has_backup.items()
            }
            for storage in region.paused:
                storage.fill_(_UNDEFINED)

    def resume(self, tag: str | None = None) -> None:
        for name, region in self._with_memory(tag):
            if region.paused is None:
                _exit(f"{name} is not paused")
            for storage, backup in region.paused.items():  # What was written during the pause is lost too.
                storage.fill_(_UNDEFINED) if backup is None else storage.copy_(backup)
                if backup is not None and self.retain_cpu_backup:
                    region.retained[storage] = backup
            region.paused = None

    def get_cpu_backup(self, tensor: torch.Tensor, zero_copy: bool = False) -> torch.Tensor | None:
        """Return the backup of a paused tensor or a retained one, or else None."""
        storage = tensor.untyped_storage()
        for name, region in self._regions.items():
            if storage in (backups := region.paused or region.retained):
                if (backup := backups[storage]) is None:
                    _exit(f"{name} is paused, and has no backup")
                view = tensor.new_empty(0).set_(backup, tensor.storage_offset(), tensor.shape, tensor.stride())
                return view if zero_copy else view.clone()
        return None

    def _with_memory(self, tag: str | None) -> list[tuple[str, _Region]]:
        """Return the regions that `tag` selects. The real one keeps its state per allocation, so empty ones have none."""
        selected = ((name, region) for name, region in self._regions.items() if not tag or tag == name)
        return [(name, region) for name, region in selected if name == _DEFAULT or region.has_backup]

    def _outside_regions(self) -> set[torch.UntypedStorage]:
        tensors: list[Any] = [[*model.module.parameters(), *model.module.buffers()] for model in models]
        tensors += [buffer.grad_data for model in models for buffer in (*model.buffers, *model.expert_parallel_buffers)]
        for optimizer in optimizers:
            if optimizer.optimizer is not None and not optimizer.config.optimizer_cpu_offload:
                tensors += [group["params"] for group in optimizer.optimizer.param_groups]
                for state in optimizer.optimizer.state.values():  # Adam's step counters are on the host.
                    tensors += [tensor for name, tensor in state.items() if name != "step"]
        return _storages(tensors).difference(*(region.has_backup for region in self._regions.values()))


def _back_up(storage: torch.UntypedStorage, region: _Region) -> torch.UntypedStorage:
    """Copy into the retained backup if there is one, so that a view of an earlier backup changes, as on a GPU."""
    backup = region.retained.pop(storage, None)
    return storage.clone() if backup is None or backup.size() != storage.size() else backup.copy_(storage)


def _storages(nested: Any) -> set[torch.UntypedStorage]:
    """Return the memory of the tensors in nested containers. A quantized tensor has its data and scales as metadata."""
    storages = set()
    for tensor in tree_leaves(nested):
        if hasattr(tensor, "get_metadata"):
            storages |= _storages(tensor.get_metadata())
        elif isinstance(tensor, torch.Tensor):
            storages.add(tensor.untyped_storage())
    return storages


def _exit(failure: str) -> Any:
    print(f"torch_memory_saver: {failure}", file=sys.stderr, flush=True)
    os._exit(1)
