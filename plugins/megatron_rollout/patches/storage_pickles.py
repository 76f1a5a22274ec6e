"""Read the storages of pickled tensors without running foreign code.

Importing megatron-core makes every pickled tensor load through `torch.load(weights_only=True)`, which refuses their format
since torch 2.16. No tensor could then pass through Ray or `all_gather_object`.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch

from megatron_rollout.patches import patch


class _StorageHeader(pickle.Unpickler):
    """Unpickles one part of a saved tensor storage's header safely: class names become dtypes, and nothing is imported."""

    def find_class(self, module: str, name: str) -> Any:
        return torch.uint8 if name == "UntypedStorage" else torch.serialization.StorageType(name).dtype

    def persistent_load(self, description: Any) -> Any:
        return description


def load_storage(data: bytes, device: str | None = None) -> Any:
    """Load a pickled tensor storage without running foreign code, in place of torch's `_load_from_bytes`.

    The storage goes to `device`, by default the one that it was saved from. The format has five pickles, a count and
    the values. Raises ValueError if values are missing.
    """
    stream = io.BytesIO(data)
    _, _, _, (_, dtype, _, location, count, _), _ = (_StorageHeader(stream).load() for _ in range(5))
    values = memoryview(data)[stream.tell() + 8 :]
    if len(values) != count * dtype.itemsize:
        raise ValueError(
            f"a storage of {count} values of {dtype} has {len(values)} bytes in its pickle, not {count * dtype.itemsize}"
        )
    storage = torch.UntypedStorage.from_buffer(values, dtype=torch.uint8) if count else torch.UntypedStorage()
    storage = torch.serialization.default_restore_location(storage, device or location)
    return torch.TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def repair_storage_pickles() -> None:
    """Patch the unpickling of tensors to use `load_storage`, if megatron-core's loader fails with this torch."""
    from megatron.core import safe_globals

    try:
        pickle.loads(pickle.dumps(torch.zeros(1)))
    except pickle.UnpicklingError:
        reason = "megatron-core's loader refuses pickled tensors since torch 2.16."
        patch(torch.storage, "_load_from_bytes", load_storage, reason=reason)
        patch(safe_globals, "safe_load_from_bytes", load_storage, reason=reason)
