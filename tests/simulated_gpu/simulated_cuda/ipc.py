"""CUDA IPC. A handle names a GPU and a copy of the memory, which exists as long as the sender's allocation does."""

import ctypes
import os
import secrets
import struct
import weakref

import torch

from simulated_cuda import devices, gpu
from simulated_cuda.devices import Fault
from simulated_cuda.tensors import on_device

#: torch's version and kind, and CUDA's own 64 bytes: the GPU's number, the process, its file, and that file's name.
_HANDLE = struct.Struct("<2s3q40s")
_MFD_CLOEXEC = 1


def install():
    torch.UntypedStorage._share_cuda_ = _share
    torch.UntypedStorage._new_shared_cuda = staticmethod(_open)
    torch.UntypedStorage._release_ipc_counter = staticmethod(lambda *args, **options: None)


def _share(storage):
    block = storage.block
    gpu.submit("sharing over CUDA IPC", lambda: None, [block], [], block.device)
    name = secrets.token_hex(20)
    file = ctypes.CDLL(None).memfd_create(name.encode(), _MFD_CLOEXEC)
    weakref.finalize(block, os.close, file)
    with open(file, "wb", closefd=False) as copy:
        copy.write(ctypes.string_at(block.host.data_ptr(), storage.nbytes()))
    handle = _HANDLE.pack(b"\x02c", devices.number_of(block.device), os.getpid(), file, name.encode())
    return block.device, handle, storage.nbytes(), 0, b"", 0, b"", False


def _open(index, handle, size, *_):
    _, number, process, file, name = _HANDLE.unpack(handle)
    if devices.number_of(index) != number:
        raise Fault(f"an IPC handle of GPU {number} is opened on cuda:{index}, which is GPU {devices.number_of(index)}")
    path = f"/proc/{process}/fd/{file}"
    if not os.path.exists(path) or name.decode() not in os.readlink(path):
        raise Fault("the memory of an IPC handle has been freed")
    with torch._C._DisableTorchDispatch(), open(path, "rb") as copy:
        host = torch.frombuffer(bytearray(copy.read()), dtype=torch.uint8)
        return on_device(host, index).untyped_storage()
