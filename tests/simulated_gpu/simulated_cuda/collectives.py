"""torch's NCCL groups, over gloo. Collectives block, and first check that all ranks are in the same one.

A group belongs to one GPU, which is chosen as torch's backend chooses it. The former backend takes that of the first
operation, and for a barrier the global rank. The new one connects at once, on LOCAL_RANK or else the rank. SIMULATED_NCCL
selects "nccl-legacy" or "nccl2", and the default is that of the installed torch.
"""

import dataclasses
import functools
import os
from collections import defaultdict

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from simulated_cuda import devices, gpu
from simulated_cuda.gpu import Fault
from simulated_cuda.tensors import block_of, map_tensors, on_host

_NOT_IN_NCCL = {torch.int16, torch.uint16, torch.uint32, torch.uint64}
_DESCRIPTION_BYTES = 128
_NO_OPTIONS = {"backend_options": None}


@dataclasses.dataclass
class _Group:
    is_nccl: bool = False
    takes_cpu_tensors: bool = True
    is_checked: bool = True  # A peer without a simulated GPU, such as a trainer on the CPU, joins no checks.
    communicators: set[str] = dataclasses.field(default_factory=set)
    device: int | None = None
    is_connected: bool = False


_groups = defaultdict(_Group)  # By name.


def install():
    create = distributed_c10d._new_process_group_helper
    device_of_objects = distributed_c10d._get_object_coll_device
    barrier = dist.ProcessGroup.barrier

    @functools.wraps(create)
    def create_over_gloo(size, rank, ranks, backend, store, group_name, *, device_id=None, **options):
        keys = [f"simulated/{group_name}/{member}" for member in range(size)]
        is_nccl = "nccl" in backend
        if is_nccl and not ranks and dist.is_initialized() and dist.group.WORLD.bound_device_id:
            raise Fault(f"torch would split group {group_name} from the default group, which is bound to a GPU")
        if rank is not None:
            store.set(keys[rank], "")
        group, own_store = create(size, rank, ranks, dist.Backend("gloo"), store, group_name, **options | _NO_OPTIONS)
        if own_store is None:
            return group, own_store
        _groups[group_name] = _Group(is_nccl, backend != "nccl", is_checked=size > 1 and store.check(keys))
        if is_nccl and device_id is None and _connects_at_once():
            guess = int(os.environ.get("LOCAL_RANK", ranks[rank] if ranks else rank))
            device_id = torch.device("cuda", guess % devices.count())
        group.bound_device_id = device_id
        if is_nccl and device_id is not None:
            _connect(group, "creating a group", device_id.index)
        return group, own_store

    def device_for_objects(group=None):
        return device_of_objects(group) if _groups[(group or dist.group.WORLD).group_name].takes_cpu_tensors else "cuda"

    def barrier_on_a_gpu(group, opts=None):
        opts = opts or dist.BarrierOptions()
        state = _groups[group.group_name]
        if state.is_nccl and (not state.takes_cpu_tensors or (opts.device and opts.device.type == "cuda")):
            guess = dist.get_rank() % devices.count() if state.device is None else state.device
            _connect(group, "a barrier", (opts.device_ids or [guess])[0])
        opts.device = torch.device("cpu")
        return barrier(group, opts)

    distributed_c10d._new_process_group_helper = create_over_gloo
    distributed_c10d._get_object_coll_device = device_for_objects
    dist.ProcessGroup.barrier = barrier_on_a_gpu
    torch._C._distributed_c10d.ProcessGroupGloo.bound_device_id = property(fset=_bind)
    if backend := os.environ.get("SIMULATED_NCCL"):
        use_backend(backend)


def use_backend(name):
    """Let "nccl" mean "nccl2" or "nccl-legacy" from now on. torch 2.15 and later record that in the same place."""

    def _create_nccl_process_group(): ...

    def _create_nccl2_process_group(): ...

    creator = {"nccl-legacy": _create_nccl_process_group, "nccl2": _create_nccl2_process_group}[name]
    dist.Backend._plugins["NCCL"] = dist.Backend._BackendPlugin(creator, True)


def _connects_at_once():
    dist.BackendConfig("nccl")
    return "NCCL" in dist.Backend._plugins and "nccl2" in dist.Backend._plugins["NCCL"].creator_fn.__name__


def _bind(backend, device):
    _groups[backend.options.group_name].device = device.index


def _connect(group, what, index, *, everyone=True):
    """Use the group on a GPU. If `everyone` connects now, wait for the other ranks, as NCCL does."""
    state = _groups[group.group_name]
    if state.device not in (None, index):
        raise Fault(f"{what} is on cuda:{index}, but its NCCL group is on cuda:{state.device}")
    if state.is_connected:
        return
    state.device = devices.touch(index)
    store = group.get_group_store()
    keys = [f"simulated/gpu/{member}" for member in range(group.size())]
    store.set(keys[group.rank()], devices.identity(index))
    if everyone and state.is_checked:
        with torch._C._DisableTorchDispatch():
            _require_the_same(group, "connecting")
    devices.require_distinct([store.get(key).decode() for key in keys if store.check([key])])
    state.is_connected = True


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
    index = tensors[0].device.index
    if state.is_nccl:
        _connect(group, name, index, everyone=not (between_two or gpu.thread.graph))
    communicator = "point to point" if between_two else "collective"
    if gpu.thread.graph and communicator not in state.communicators:
        raise Fault(f"{name} would create an NCCL communicator during the capture of a graph")
    state.communicators.add(communicator)
    views = map_tensors(on_host, args)
    blocks = [block_of(tensor) for tensor in tensors]
    if between_two and not (gpu.thread.graph or gpu.DRY):  # Both peers may post their receives first.
        posted = []
        gpu.submit(name, lambda: posted.append(func(*views, **kwargs)), [], blocks, index)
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

    gpu.submit(name, work, [], blocks, index)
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
