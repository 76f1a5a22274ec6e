"""torch's NCCL groups, over gloo. Collectives block, and first check that all ranks are in the same one."""

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from simulated_cuda import gpu
from simulated_cuda.gpu import Fault
from simulated_cuda.tensors import block_of, map_tensors, on_host

_NOT_IN_NCCL = {torch.int16, torch.uint16, torch.uint32, torch.uint64}
_DESCRIPTION_BYTES = 128
_without_gloo = set()  # The names of groups.
_communicators = set()  # Pairs of a group's name and whether it is for sends.


def install():
    create = distributed_c10d._new_process_group_helper

    def create_over_gloo(size, rank, ranks, backend, *args, **options):
        group, store = create(size, rank, ranks, dist.Backend("gloo"), *args, **options | {"backend_options": None})
        if backend == "nccl" and store is not None:
            _without_gloo.add(group.group_name)
        return group, store

    distributed_c10d._new_process_group_helper = create_over_gloo


def run(func, args, kwargs, tensors):
    """Run an operator of torch.distributed, whose arguments hold `tensors`."""
    group = dist.ProcessGroup.unbox(next(x for x in args if isinstance(x, torch.ScriptObject)))
    name = func.overloadpacket.__name__
    if not any(tensor.is_cuda for tensor in tensors):
        if group.group_name in _without_gloo and name != "barrier":
            raise Fault(f"{name}: an NCCL group has no backend for CPU tensors")
        return func(*args, **kwargs)
    for tensor in tensors:
        if not (tensor.is_cuda and tensor.is_contiguous()) or tensor.dtype in _NOT_IN_NCCL:
            raise Fault(f"NCCL's {name} rejects a tensor: {tensor.device}, {tensor.dtype}, strides {tensor.stride()}")
    between_two = name in ("send", "recv_")
    if gpu.thread.graph and (group.group_name, between_two) not in _communicators:
        raise Fault(f"{name} would create an NCCL communicator during the capture of a graph")
    _communicators.add((group.group_name, between_two))
    views = map_tensors(on_host, args)
    blocks = [block_of(tensor) for tensor in tensors]
    if between_two and not (gpu.thread.graph or gpu.DRY):  # Both peers may post their receives first.
        posted = []
        gpu.submit(name, lambda: posted.append(func(*views, **kwargs)), [], blocks)
        return posted[0]
    size = "any" if name == "alltoall_base_" else sum(tensor.nbytes for tensor in tensors)
    description = f"{name} of {size} bytes of {tensors[0].dtype}"

    def work():
        if not between_two:
            _require_the_same(group, description)
        result = func(*views, **kwargs)
        handle = result[-1] if isinstance(result, tuple) else result
        if handle is not None:
            dist.Work.unbox(handle).wait()

    gpu.submit(name, work, [], blocks)
    done = torch._C._distributed_c10d.FakeWork().boxed()
    return (args[0], done) if len(func._schema.returns) > 1 else done


def _require_the_same(group, description):
    if group.size() == 1:
        return
    text = f"{description} in graph {gpu.thread.replaying and gpu.thread.replaying.number}"
    own = torch.frombuffer(bytearray(text.ljust(_DESCRIPTION_BYTES).encode()), dtype=torch.uint8)
    everyone = own.new_empty(group.size(), _DESCRIPTION_BYTES)
    group.allgather(list(everyone), own).wait()
    if (everyone != own).any():
        found = [bytes(row.tolist()).decode().strip() for row in everyone]
        raise Fault(f"the ranks are in different collectives: {found}")
