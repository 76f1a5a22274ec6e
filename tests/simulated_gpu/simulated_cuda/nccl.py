"""The part of NCCL's own API that cells call, in its non-blocking mode, over gloo."""

import contextlib
import ctypes
import functools
import os
import secrets
import tempfile
import threading
from datetime import timedelta

import torch
import torch.distributed as dist

from simulated_cuda import devices, gpu

# Constants from nccl.h.
_SUCCESS = 0
_INVALID_USAGE = 5
_REMOTE_ERROR = 6
_IN_PROGRESS = 7
_DTYPES = {
    0: torch.int8, 1: torch.uint8, 2: torch.int32, 4: torch.int64,
    6: torch.float16, 7: torch.float32, 8: torch.float64, 9: torch.bfloat16,
}  # fmt: skip
_NEVER = timedelta(days=1)
_communicators = []  # A handle is an index plus 1.
_errors = [b""]


class _Communicator:
    def __init__(self):
        self.status = _SUCCESS
        self.group = None
        self.device = devices.touch()

    def start(self, work):
        def run():
            try:
                with torch._C._DisableTorchDispatch():
                    work()
            except gpu.Fault as fault:
                _errors.append(str(fault).encode())
                self.status = _INVALID_USAGE
            except RuntimeError:
                self.status = _REMOTE_ERROR
            else:
                self.status = _SUCCESS

        if self.status != _SUCCESS:
            raise gpu.Fault("an NCCL communicator is used before it is ready")
        self.status = _IN_PROGRESS
        threading.Thread(target=run, daemon=True).start()
        return _IN_PROGRESS


def install():
    functions = dict(
        ncclGetUniqueId=_get_unique_id,
        ncclCommInitRankConfig=_init_rank,
        ncclCommGetAsyncError=_get_status,
        ncclGetLastError=lambda handle: _errors[-1],
        ncclCommAbort=_abort,
        ncclAllReduce=_all_reduce,
        ncclSend=functools.partial(_with_peer, "send"),
        ncclRecv=functools.partial(_with_peer, "recv"),
    )
    find = ctypes.CDLL.__getitem__

    def find_simulated(library, name):
        return functions[name] if name in functions else find(library, name)

    ctypes.CDLL.__getitem__ = find_simulated


def _get_unique_id(reference):
    """The id is the path of a store."""
    path = os.path.join(tempfile.gettempdir(), f"simulated-nccl-{secrets.token_hex(8)}").encode()
    ctypes.memmove(reference, path, len(path))
    return _SUCCESS


def _init_rank(handle, world, unique_id, rank, config):
    communicator = _Communicator()
    _communicators.append(communicator)
    handle._obj.value = len(_communicators)
    store = dist.FileStore(bytes(unique_id).rstrip(b"\0").decode(), world)
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    options._timeout = _NEVER

    store.set(f"gpu/{rank}", devices.identity(communicator.device))

    def connect():
        communicator.group = dist.ProcessGroupGloo(store, rank, world, options)
        devices.require_distinct([store.get(f"gpu/{member}").decode() for member in range(world)])

    return communicator.start(connect)


def _get_status(handle, status):
    status._obj.value = _communicators[handle.value - 1].status
    return _SUCCESS


def _abort(handle):
    """A receive that times out closes all connections of a gloo group."""
    group = _communicators[handle.value - 1].group
    for peer in set(range(group.size())) - {group.rank()} if group else ():
        with contextlib.suppress(RuntimeError), torch._C._DisableTorchDispatch():
            group.recv([torch.zeros(1)], peer, 1).wait(timedelta(milliseconds=1))
    return _SUCCESS


def _all_reduce(source, target, count, dtype, operation, handle, stream):
    if source != target or operation != 0:
        raise NotImplementedError("the simulated NCCL only sums in place")
    communicator = _communicators[handle.value - 1]
    tensor = _claim("ncclAllReduce", target, count, dtype, stream, communicator.device)
    return communicator.start(lambda: communicator.group.allreduce([tensor]).wait())


def _with_peer(method, address, count, dtype, peer, handle, stream):
    communicator = _communicators[handle.value - 1]
    tensor = _claim(f"NCCL's {method}", address, count, dtype, stream, communicator.device)
    return communicator.start(lambda: getattr(communicator.group, method)([tensor], peer, 0).wait(_NEVER))


def _claim(what, address, count, dtype, stream, device):
    """Check the access of an operation on a stream, and return its buffer as a CPU tensor."""
    dtype = _DTYPES[dtype]
    block = gpu.block_at(address, count * dtype.itemsize)
    stream = next(one for one in list(gpu.streams) if one.cuda_stream == stream)
    if stream.device_index != device:
        raise gpu.Fault(f"{what} is on a stream of {stream.device}, but its communicator is on cuda:{device}")
    with gpu.on_stream(stream):
        gpu.submit(what, lambda: None, [], [block])
    with torch._C._DisableTorchDispatch():
        offset = (address - block.host.data_ptr()) // dtype.itemsize
        return torch.empty(0, dtype=dtype, device="cpu").set_(block.host, offset, (count,))
