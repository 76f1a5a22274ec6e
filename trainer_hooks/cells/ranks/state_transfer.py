"""Send a rank's state to the same rank of a healing cell, in place and verified by checksums.

A pickle carries the structure. Each tensor storage follows once as raw bytes, however many tensors are views of it.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import zlib
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.storage import TypedStorage, UntypedStorage

from trainer_hooks.cells.ranks.checksums import checksums
from trainer_hooks.cells.ranks.collectives import CrossCellGroup, GroupError
from trainer_hooks.cells.ranks.state import named_tensors

#: The only classes and functions that the pickle may name. numpy 1 and numpy 2 use different module names.
_ALLOWED = {
    ("collections", "OrderedDict"),
    ("numpy", "dtype"),
    ("numpy", "ndarray"),
    *((f"numpy.{core}.multiarray", name) for core in ("core", "_core") for name in ("_reconstruct", "scalar")),
    *((f"numpy.{core}.numeric", "_frombuffer") for core in ("core", "_core")),
    ("torch", "Size"),
    ("torch", "device"),
    *(("torch", name) for name, value in vars(torch).items() if isinstance(value, torch.dtype)),
    ("torch._utils", "_rebuild_parameter"),
    ("torch._utils", "_rebuild_tensor_v2"),
}


class _Pickler(pickle.Pickler):
    """Pickles `state` into `data`, except for its tensors' storages, which it collects in `storages`."""

    def __init__(self, state: Any) -> None:
        file = io.BytesIO()
        super().__init__(file, protocol=5)
        self.storages: list[UntypedStorage] = []
        self._places: dict[int, int] = {}
        self.dump(state)
        self.data = file.getvalue()

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, TypedStorage):
            return None
        storage = value._untyped_storage
        index = self._places.setdefault(storage._cdata, len(self.storages))
        if index == len(self.storages):
            self.storages.append(storage)
        return index, value.dtype


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, storages: list[Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self._storages = storages

    def persistent_load(self, key: Any) -> Any:
        index, dtype = key
        return TypedStorage(wrap_storage=self._storages[index].untyped_storage(), dtype=dtype, _internal=True)

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _ALLOWED:
            raise pickle.UnpicklingError(f"a rank's state names {module}.{name}, which may not be unpickled")
        return super().find_class(module, name)


def send_state(group: CrossCellGroup, peer: int, state: Any) -> int:
    """Send `state` to cell rank `peer`, and return its size in bytes once the peer has loaded and verified it.

    Raises:
        GroupError: The peer died, was silent for `transfer_stall_s`, or rejected the state.
    """
    pickler = _Pickler((state, _checksums(state)))
    blob = torch.frombuffer(bytearray(pickler.data), dtype=torch.uint8)
    layouts = {storage._cdata: layout for layout, storage in _storages_by_layout(state).items()}
    manifest = [(s.nbytes(), int(s.device.type == "cuda"), layouts.get(s._cdata, 0)) for s in pickler.storages]
    group.send(torch.tensor([len(blob), len(manifest), zlib.crc32(pickler.data)]), peer)
    group.send(torch.tensor(manifest, dtype=torch.int64).view(-1), peer)
    group.send(blob, peer)
    for storage in pickler.storages:
        group.send(_as_bytes(storage), peer)
    group.receive(torch.empty(1), peer)
    return len(blob) + sum(size for size, _, _ in manifest)


def receive_state(
    group: CrossCellGroup, peer: int, load: Callable[[Any], None], *, into: Any, read_back: Callable[[], Any]
) -> int:
    """Receive the state that cell rank `peer` sends, pass it to `load`, and return its size in bytes.

    Args:
        into: This rank's current state. Tensors with the same path and layout as the sender's are overwritten in place,
            and are undefined after a failure. Memory is allocated only for the others.
        read_back: Returns this rank's state after `load`, so that the checksums cover the loading as well as the transfer.

    Raises:
        GroupError: The transfer failed, or a checksum differs from the sender's.
    """

    def receive(data: Tensor) -> Tensor:
        group.receive(data, peer)
        return data

    def buffer(size: int, on_gpu: int, layout: int) -> Tensor:
        if layout in existing:
            return _as_bytes(existing[layout])
        return torch.empty(size, dtype=torch.uint8, device="cuda" if on_gpu else "cpu")

    existing = _storages_by_layout(into)
    length, count, crc = receive(torch.empty(3, dtype=torch.int64)).tolist()
    manifest = receive(torch.empty(3 * count, dtype=torch.int64)).view(-1, 3).tolist()
    blob = receive(torch.empty(length, dtype=torch.uint8)).numpy().tobytes()
    if zlib.crc32(blob) != crc:
        raise GroupError("the heal failed its checksum: the state's metadata was corrupted in transit")
    state, expected = _Unpickler(blob, [receive(buffer(*entry)) for entry in manifest]).load()
    load(state)
    _verify(read_back(), expected)
    group.send(torch.ones(1), peer)
    return length + sum(size for size, _, _ in manifest)


def round_trip(read: Callable[[], object], load: Callable[[Any], None]) -> None:
    """Serialize a rank's state as a heal does and load it back into the same rank, to check that healing would work.

    Like a heal, this needs no second copy of the tensors.

    Raises:
        GroupError: A tensor has changed. A state that cannot be sent raises the error of pickle or torch.
    """
    state = read()
    pickler = _Pickler(state)
    storages = [_as_bytes(storage) for storage in pickler.storages]
    for path, tensor in named_tensors(state):
        if tensor.numel() and not tensor.untyped_storage().nbytes():
            raise GroupError(f"the tensor {path} has no memory, because its storage was freed")
    expected = _checksums(state)
    load(_Unpickler(pickler.data, storages).load())
    _verify(read(), expected)


def _checksums(state: Any) -> dict[str, int]:
    tensors = dict(named_tensors(state))
    return dict(zip(tensors, checksums(tensors.values()), strict=True))


def _verify(state: Any, expected: dict[str, int]) -> None:
    actual = _checksums(state)
    if wrong := [path for path, checksum in expected.items() if actual.get(path) != checksum]:
        raise GroupError(
            f"the heal failed its checksum: {len(wrong)} of {len(expected)} tensors differ from the source, "
            f"including {', '.join(wrong[:3])}"
        )


def _storages_by_layout(state: Any) -> dict[int, UntypedStorage]:
    """Key each storage by a hash of its size, its device type, and the path and geometry of every tensor in it."""
    storages, views = {}, defaultdict(list)
    for path, tensor in named_tensors(state):
        storage = tensor.untyped_storage()
        storages[storage._cdata] = storage
        views[storage._cdata].append(
            f"{path} {tensor.dtype} {tensor.storage_offset()} {tensor.shape} {tensor.stride()}"
        )
    by_layout = {}
    for key, storage in storages.items():
        layout = repr((storage.nbytes(), storage.device.type, sorted(views[key])))
        by_layout[int.from_bytes(hashlib.blake2b(layout.encode(), digest_size=8).digest(), signed=True)] = storage
    return by_layout


def _as_bytes(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
