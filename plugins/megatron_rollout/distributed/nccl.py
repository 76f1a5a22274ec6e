"""An NCCL communicator that can be aborted at any time, including while it is still connecting.

torch's `ProcessGroupNCCL` cannot do this: it waits for a new communicator while holding the mutex that `abort` needs. Its
watchdog also treats a dead peer as a reason to terminate the process. This module therefore calls the NCCL library that
torch has loaded directly, in NCCL's non-blocking mode.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
import time
from collections.abc import Callable
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_void_p
from typing import Any

import torch
from torch.distributed import Store

from megatron_rollout.runtime.device import release_cached_memory

# Constants from nccl.h.
_SUCCESS, _IN_PROGRESS = 0, 7
_SUM = 0
_DTYPES = {
    torch.int8: 0,
    torch.uint8: 1,
    torch.int32: 2,
    torch.int64: 4,
    torch.float16: 6,
    torch.float32: 7,
    torch.float64: 8,
    torch.bfloat16: 9,
}
_CONFIG_MAGIC, _CONFIG_VERSION = 0xCAFEBEEF, 21400

_ID_KEY = "nccl_id"
_MAX_POLL_S = 0.05


class _UniqueId(ctypes.Structure):
    _fields_ = [("internal", ctypes.c_byte * 128)]


class _Config(ctypes.Structure):
    """The `ncclConfig_t` of NCCL 2.14. Later versions accept it and use defaults for their newer fields."""

    _fields_ = [("size", c_size_t), ("magic", c_uint), ("version", c_uint), ("blocking", c_int)]


@functools.cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL("librccl.so.1" if torch.version.hip else "libnccl.so.2")
    library.ncclGetUniqueId.argtypes = [POINTER(_UniqueId)]
    library.ncclCommInitRankConfig.argtypes = [POINTER(c_void_p), c_int, _UniqueId, c_int, POINTER(_Config)]
    library.ncclCommGetAsyncError.argtypes = [c_void_p, POINTER(c_int)]
    library.ncclCommAbort.argtypes = [c_void_p]
    library.ncclAllReduce.argtypes = [c_void_p, c_void_p, c_size_t, c_int, c_int, c_void_p, c_void_p]
    library.ncclSend.argtypes = library.ncclRecv.argtypes = [c_void_p, c_size_t, c_int, c_int, c_void_p, c_void_p]
    library.ncclGetLastError.argtypes = [c_void_p]
    library.ncclGetErrorString.restype = library.ncclGetLastError.restype = c_char_p
    return library


def _check(result: int) -> None:
    if result not in (_SUCCESS, _IN_PROGRESS):
        parts = _library().ncclGetErrorString(result), _library().ncclGetLastError(None)
        raise RuntimeError("NCCL: " + "; ".join(part.decode(errors="replace").strip() for part in parts if part))


class NcclCommunicator:
    """One rank of a communicator, with its own CUDA stream.

    One thread connects and runs operations, each of which blocks until it is complete on the GPU. A second thread
    supervises: it calls `check`, enforces the deadline and calls `abort`, which makes the blocked call raise
    RuntimeError. Tensors must be contiguous, and other streams must have finished writing to them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=-1)
        self._handle = c_void_p()
        self._aborted = False
        # Guards the handle. It is never held while waiting for a peer or for the GPU.
        self._lock = threading.Lock()
        # NCCL may write to the tensor of a failed operation until the abort is complete, so it must stay allocated.
        self._in_flight: torch.Tensor | None = None

    def connect(self, store: Store, rank: int, world: int) -> None:
        """Create the communicator, and return when all ranks have joined."""
        torch.cuda.set_device(self._device)
        release_cached_memory()  # NCCL allocates outside torch's cache.
        unique_id = _UniqueId()
        if rank == 0:
            _check(_library().ncclGetUniqueId(byref(unique_id)))
            store.set(_ID_KEY, bytes(unique_id).hex())
        else:
            self._poll(lambda: store.check([_ID_KEY]), pause_s=0.005)
            unique_id = _UniqueId.from_buffer_copy(bytes.fromhex(store.get(_ID_KEY).decode()))
        config = _Config(ctypes.sizeof(_Config), _CONFIG_MAGIC, _CONFIG_VERSION, 0)
        self._call(_library().ncclCommInitRankConfig, byref(self._handle), world, unique_id, rank, byref(config))
        self._poll(self._ready)

    def all_reduce(self, tensor: torch.Tensor) -> None:
        """Sum `tensor` across all ranks, in place."""
        self._run(_library().ncclAllReduce, tensor, tensor.data_ptr(), tensor.numel(), _DTYPES[tensor.dtype], _SUM)

    def send(self, tensor: torch.Tensor, peer: int) -> None:
        """Send the bytes of `tensor` to rank `peer`."""
        self._run(_library().ncclSend, tensor, tensor.nbytes, _DTYPES[torch.uint8], peer)

    def receive(self, tensor: torch.Tensor, peer: int) -> None:
        """Receive bytes from rank `peer` into `tensor`."""
        self._run(_library().ncclRecv, tensor, tensor.nbytes, _DTYPES[torch.uint8], peer)

    def check(self) -> None:
        """Raise RuntimeError if NCCL has reported an error, such as a closed connection."""
        if self._in_flight is not None and not self._lock.locked():
            self._ready()

    def abort(self) -> None:
        """Stop any running operation and free the communicator's GPU memory. This does not wait for peers."""
        with self._lock:
            if self._aborted:
                return
            self._aborted = True
        if self._handle:
            with contextlib.suppress(RuntimeError):  # After a CUDA error, there is nothing left to free.
                torch.cuda.set_device(self._device)
                _library().ncclCommAbort(self._handle)
                self._stream.synchronize()
        self._in_flight = None

    def _run(self, operation: Callable[..., int], tensor: torch.Tensor, *arguments: int) -> None:
        self._raise_if_aborted()
        self._in_flight = tensor
        self._call(operation, tensor.data_ptr(), *arguments, self._handle, self._stream.cuda_stream)
        self._poll(self._ready)  # The kernel is on the stream only after this.
        self._stream.synchronize()
        self._ready()  # An abort also ends the kernel, and leaves the result undefined.
        self._in_flight = None

    def _ready(self) -> bool:
        status = c_int()
        self._call(_library().ncclCommGetAsyncError, self._handle, byref(status))
        _check(status.value)
        return status.value == _SUCCESS

    def _call(self, function: Callable[..., int], *arguments: Any) -> None:
        with self._lock:
            self._raise_if_aborted()
            _check(function(*arguments))

    def _poll(self, done: Callable[[], bool], pause_s: float = 1e-5) -> None:
        while not done():
            self._raise_if_aborted()
            time.sleep(pause_s)
            pause_s = min(1.2 * pause_s, _MAX_POLL_S)

    def _raise_if_aborted(self) -> None:
        if self._aborted:
            raise RuntimeError("the NCCL communicator was aborted")
