"""Safely unpickles the payloads of `update_weights_from_tensor`, one per rank.

A payload is a list of (name, tensor), or a mapping with a "flattened_tensor" and its "metadata". Tensors are values or
handles (CUDA IPC, shared memory). Only functions that rebuild tensors can be looked up, because a pickle could call
anything.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch

from megatron_rollout.patches.storage_pickles import load_storage
from megatron_rollout.refit.buckets import take
from megatron_rollout.refit.tensors import BadWeights, Entry, Named

# A pickled payload may refer only to these globals: tensor rebuild functions and plain containers.
_ALLOWED = {
    "collections": {"OrderedDict"},
    "torch": {"Size", "device", "Tensor", "UntypedStorage", "FloatStorage", "HalfStorage", "BFloat16Storage"},
    "torch._utils": {"_rebuild_tensor", "_rebuild_tensor_v2", "_rebuild_tensor_v3", "_rebuild_parameter"},
    "torch._tensor": {"_rebuild_from_type_v2"},
    "torch.nn.parameter": {"Parameter"},
    "torch.storage": {"UntypedStorage", "TypedStorage"},
    "torch.multiprocessing.reductions": {
        "rebuild_tensor",
        "rebuild_storage_fd",
        "rebuild_storage_filename",
        "rebuild_storage_empty",
        "rebuild_typed_storage",
    },
    "multiprocessing.resource_sharer": {"DupFd"},
    "multiprocessing.reduction": {"DupFd", "rebuild_ctx", "rebuild_dup"},
}
_DTYPES = {str(d).removeprefix("torch."): d for d in vars(torch).values() if isinstance(d, torch.dtype)}
#: Positions among the arguments of torch's `rebuild_cuda_tensor`.
_CUDA_DEVICE, _CUDA_HANDLE = 6, 7
#: The size of `cudaIpcMemHandle_t`.
_BARE_HANDLE_BYTES = 64


class _PerRank(SimpleNamespace):
    """Replaces SGLang's `LocalSerializedTensor`, whose `values` hold one pickled tensor per rank."""


def _rebuild_cuda_tensor(*given: Any) -> torch.Tensor:
    """Rebuild a CUDA IPC tensor. SGLang's senders give the device's UUID, as its index varies by process."""
    from torch.multiprocessing.reductions import rebuild_cuda_tensor

    arguments = list(given)
    device, handle = given[_CUDA_DEVICE], given[_CUDA_HANDLE] or b""
    # An IPC handle begins with its version and kind. torch 2.13 and 2.14 write version 3, which changed the format only
    # for expandable segments (NVIDIA-NeMo/RL #4080). The other kind holds just CUDA's own handle, which CUDA validates.
    if handle[:1] >= b"\x03" and len(handle) != _BARE_HANDLE_BYTES and torch.__version__ < "2.13":
        if handle[1:2] == b"e":
            raise BadWeights(
                "this server's torch cannot read the CUDA IPC handles that the trainer's newer torch writes with "
                "expandable_segments; turn that option off in the trainer"
            )
        if handle[0] > 3 and (handle[1:2] != b"c" or len(handle) != 2 + _BARE_HANDLE_BYTES):
            raise BadWeights(f"the trainer's CUDA IPC handles have the unknown version {handle[0]}; do not --colocate")
        arguments[_CUDA_HANDLE] = b"\x02" + handle[1:]
    if isinstance(device, str):
        uuids = {str(torch.cuda.get_device_properties(i).uuid): i for i in range(torch.cuda.device_count())}
        if device not in uuids:
            raise BadWeights(
                f"the payload's tensor lies on device {device}, but this process sees only {sorted(uuids)}"
            )
        arguments[_CUDA_DEVICE] = uuids[device]
    return rebuild_cuda_tensor(*arguments)


def _load_storage(data: bytes) -> Any:
    """Replace torch's `_load_from_bytes`, which unpickles without restrictions. The storage stays on the CPU."""
    return load_storage(data, "cpu")


#: Replacements for the senders' own classes and patched functions, matched by name in any module.
_OURS = {
    "FlattenedTensorMetadata": SimpleNamespace,
    "LocalSerializedTensor": _PerRank,
    "_rebuild_cuda_tensor_modified": _rebuild_cuda_tensor,
    "rebuild_cuda_tensor": _rebuild_cuda_tensor,
    "_load_from_bytes": _load_storage,
    "load_storage": _load_storage,
    "safe_load_from_bytes": _load_storage,  # Importing megatron-core replaces torch's storage loader with this name.
}


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if name in _OURS:
            return _OURS[name]
        if module == "torch" and name in _DTYPES:
            return _DTYPES[name]
        if name in _ALLOWED.get(module, ()):
            return super().find_class(module, name)
        raise BadWeights(f"the pickled payload names {module}.{name}, which is not needed to rebuild tensors: refused")


def _unpickle(data: bytes) -> Any:
    return _Unpickler(io.BytesIO(data)).load()


def is_flattened(load_format: str | None) -> bool:
    """Return whether the tensors arrive as one flat buffer. Raises BadWeights for an unknown format."""
    if load_format not in (None, "flattened_bucket"):
        raise BadWeights(f"load_format {load_format!r} is not supported; use None or 'flattened_bucket'")
    return load_format is not None


def named_tensors(payloads: Sequence[bytes], load_format: str | None, rank: int, world: int, tp: int) -> list[Named]:
    """Unpickle one rank's (name, tensor) pairs from a weight update's payloads. Raises BadWeights if they are invalid.

    `payloads` has one entry for the whole cell, one per rank, or one per TP rank.
    """
    flattened = is_flattened(load_format)
    if len(payloads) not in (1, tp, world):
        raise BadWeights(
            f"the weight update has {len(payloads)} payloads for a server of {world} ranks (tensor parallel {tp}); "
            "send one in all, one per rank or one per TP rank"
        )
    expected_form = "a mapping with flattened_tensor and metadata" if flattened else "a list of (name, tensor)"
    try:
        content = _unpickle(payloads[rank % len(payloads)])
        if flattened:
            flat = content["flattened_tensor"].reshape(-1).view(torch.uint8)
            return [(str(m.name), _of_bucket(flat, m)) for m in content["metadata"]]
        named = content.items() if isinstance(content, dict) else content  # A LoRA adapter arrives as a mapping.
        return [(str(name), _unwrapped(name, tensor, rank)) for name, tensor in named]
    except BadWeights:
        raise
    except (pickle.UnpicklingError, EOFError, AttributeError, KeyError, IndexError, TypeError, ValueError) as error:
        raise BadWeights(f"the payload is not {expected_form}: {type(error).__name__}: {error}") from error


def _of_bucket(flat: torch.Tensor, metadata: Any) -> torch.Tensor:
    entry = Entry(str(metadata.name), metadata.dtype, tuple(metadata.shape))
    if metadata.end_idx - metadata.start_idx != entry.nbytes:
        raise BadWeights(
            f"{entry.name}: the bucket's metadata gives bytes {metadata.start_idx} to {metadata.end_idx} "
            f"for a tensor of {entry.nbytes} bytes"
        )
    return take(flat, entry, metadata.start_idx)


def _unwrapped(name: str, tensor: Any, rank: int) -> torch.Tensor:
    if isinstance(tensor, _PerRank):
        tensor = _unpickle(tensor.values[rank % len(tensor.values)])
    if not isinstance(tensor, torch.Tensor):
        raise BadWeights(f"{name} is a {type(tensor).__name__}, not a tensor")
    return tensor


def dtype_of(name: str) -> torch.dtype:
    """Return the dtype called `name`, with or without "torch.". Raise BadWeights if it is unknown."""
    if (known := _DTYPES.get(str(name).removeprefix("torch."))) is None:
        raise BadWeights(f"unknown dtype {name!r}")
    return known
