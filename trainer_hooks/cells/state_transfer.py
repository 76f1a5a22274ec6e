"""Send a rank's training state to its peer in another cell."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.storage import TypedStorage, UntypedStorage

from trainer_hooks.cells.group import CrossCellGroup

# A pickle carries the structure; tensors' storages travel beside it, each once, as raw bytes, and between GPUs where the
# group does.

#: What a state may consist of beside plain values: nothing that arrives can call anything else. numpy 2 has other
#: modules.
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
    """`storages`: those of the tensors, which stay out of the pickle."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=5)
        self.storages: list[UntypedStorage] = []
        self._places: dict[int, int] = {}

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, TypedStorage):
            return None
        storage = value._untyped_storage
        place = self._places.setdefault(storage._cdata, len(self.storages))
        if place == len(self.storages):
            self.storages.append(storage)
        return place, value.dtype


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, storages: list[Tensor]) -> None:
        super().__init__(file)
        self._storages = storages

    def persistent_load(self, key: Any) -> Any:
        place, dtype = key
        return TypedStorage(wrap_storage=self._storages[place].untyped_storage(), dtype=dtype, _internal=True)

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _ALLOWED:
            raise pickle.UnpicklingError(f"a rank's state names {module}.{name}")
        return super().find_class(module, name)


def send_state(group: CrossCellGroup, peer: int, state: Any) -> int:
    """Send `state` to cell rank `peer`, which calls `receive_state`; returns the bytes when the peer has taken it over.

    Raises GroupError: the peer died, was silent for `transfer_stall_s`, or could not take it.
    """
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(state)
    blob = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
    sizes = [(storage.nbytes(), int(storage.device.type == "cuda")) for storage in pickler.storages]
    group.send(torch.tensor([len(blob), len(sizes)]), peer)
    group.send(torch.tensor(sizes, dtype=torch.int64).view(-1), peer)
    group.send(blob, peer)
    for storage in pickler.storages:
        group.send(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage), peer)
    group.receive(torch.empty(1), peer)
    return len(blob) + sum(size for size, _ in sizes)


def receive_state(group: CrossCellGroup, peer: int, load: Callable[[Any], None]) -> int:
    """Give `load` what cell rank `peer` sends; returns the bytes. Raises GroupError: take another source."""

    def receive(count: int, dtype: torch.dtype, device: str = "cpu") -> Tensor:
        data = torch.empty(count, dtype=dtype, device=device)
        group.receive(data, peer)
        return data

    length, number = receive(2, torch.int64).tolist()
    sizes = receive(2 * number, torch.int64).view(-1, 2).tolist()
    blob = receive(length, torch.uint8)
    storages = [receive(size, torch.uint8, "cuda" if on_gpu else "cpu") for size, on_gpu in sizes]
    load(_Unpickler(io.BytesIO(blob.numpy().tobytes()), storages).load())
    group.send(torch.ones(1), peer)
    return length + sum(size for size, _ in sizes)
