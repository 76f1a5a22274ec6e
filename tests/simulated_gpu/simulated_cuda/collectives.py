"""torch's NCCL groups, over gloo. Collectives block, and first check that all ranks are in the same one."""

import dataclasses
from collections import defaultdict

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from simulated_cuda import gpu
from simulated_cuda.gpu import Fault
from simulated_cuda.tensors import block_of, map_tensors, on_host

_NOT_IN_NCCL = {torch.int16, torch.uint16, torch.uint32, torch.uint64}
_DESCRIPTION_BYTES = 128
_NO_OPTIONS = {"backend_options": None}


@dataclasses.dataclass
class _Group:
    takes_cpu_tensors: bool = True
    is_checked: bool = True  # A peer without a simulated GPU, such as a trainer on the CPU, joins no checks.
    communicators: set[str] = dataclasses.field(default_factory=set)


_groups = defaultdict(_Group)  # By name.


def install():
    create = distributed_c10d._new_process_group_helper

    def create_over_gloo(size, rank, ranks, backend, store, group_name, **options):
        keys = [f"simulated/{group_name}/{member}" for member in range(size)]
        if rank is not None:
            store.set(keys[rank], "")
        group, own_store = create(size, rank, ranks, dist.Backend("gloo"), store, group_name, **options | _NO_OPTIONS)
        if own_store is not None:
            _groups[group_name] = _Group(takes_cpu_tensors=backend != "nccl", is_checked=size > 1 and store.check(keys))
        return group, own_store

    distributed_c10d._new_process_group_helper = create_over_gloo


def run(func, args, kwargs, tensors):
    """Run an operator of torch.distributed, whose arguments hold `tensors`."""
    group = dist.ProcessGroup.unbox(next(x for x in args if isinstance(x, torch.ScriptObject)))
    state = _groups[group.group_name]
    name = func.overloadpacket.__name__
    if not any(tensor.is_cuda for tensor in tensors):
        if not state.takes_cpu_tensors and name != "barrier":
            raise Fault(f"{name}: an NCCL group has no backend for CPU tensors")
        return func(*args, **kwargs)
    for tensor in tensors:
        if not (tensor.is_cuda and tensor.is_contiguous()) or tensor.dtype in _NOT_IN_NCCL:
            raise Fault(f"NCCL's {name} rejects a tensor: {tensor.device}, {tensor.dtype}, strides {tensor.stride()}")
    between_two = name in ("send", "recv_")
    communicator = "point to point" if between_two else "collective"
    if gpu.thread.graph and communicator not in state.communicators:
        raise Fault(f"{name} would create an NCCL communicator during the capture of a graph")
    state.communicators.add(communicator)
    views = map_tensors(on_host, args)
    blocks = [block_of(tensor) for tensor in tensors]
    if between_two and not (gpu.thread.graph or gpu.DRY):  # Both peers may post their receives first.
        posted = []
        gpu.submit(name, lambda: posted.append(func(*views, **kwargs)), [], blocks)
        return posted[0]
    size = "any" if name == "alltoall_base_" else sum(tensor.nbytes for tensor in tensors)
    description = f"{name} of {size} bytes of {tensors[0].dtype}"

    def work():
        if state.is_checked and not between_two:
            _require_the_same(group, description)
        result = func(*views, **kwargs)
        handle = result[-1] if isinstance(result, tuple) else result
        if handle is not None:
            dist.Work.unbox(handle).wait()

    gpu.submit(name, work, [], blocks)
    done = torch._C._distributed_c10d.FakeWork().boxed()
    return (args[0], done) if len(func._schema.returns) > 1 else done


def _require_the_same(group, description):
    text = f"{description} in graph {gpu.thread.replaying and gpu.thread.replaying.number}"
    own = torch.frombuffer(bytearray(text.ljust(_DESCRIPTION_BYTES).encode()), dtype=torch.uint8)
    everyone = own.new_empty(group.size(), _DESCRIPTION_BYTES)
    group.allgather(list(everyone), own).wait()
    if (everyone != own).any():
        found = [bytes(row.tolist()).decode().strip() for row in everyone]
        raise Fault(f"the ranks are in different collectives: {found}")
