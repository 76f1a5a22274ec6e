"""The rules of the simulated GPU, one small example each."""

import multiprocessing
import os
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.reduction import ForkingPickler

import pytest
import torch
import torch.distributed as dist
import triton
import triton.language as tl
from simulated_cuda import collectives, devices
from simulated_cuda.gpu import Fault


@triton.jit
def _convert(X, OUT, N: tl.constexpr):
    tl.store(OUT + tl.arange(0, N), tl.load(X + tl.arange(0, N)).to(OUT.dtype.element_ty))


def captured(run):
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        run()
    return graph


@pytest.fixture
def on_two_ranks(tmp_path, monkeypatch):
    """Provide the results or errors of `function(rank, join, *args)` in two new processes. `join` creates their world."""
    if dist.is_initialized():
        dist.destroy_process_group()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    context = multiprocessing.get_context("fork")
    results = context.Queue()

    def serve(rank, function, args):
        def join(backend="cpu:gloo,cuda:nccl", **options):
            dist.init_process_group(backend, f"file://{tmp_path}/store", rank=rank, world_size=2, **options)

        try:
            results.put((rank, function(rank, join, *args)))
        except Fault as fault:
            results.put((rank, str(fault)))

    def run(function, *args):
        for rank in range(2):
            context.Process(target=serve, args=(rank, function, args), daemon=True).start()
        return [result for _, result in sorted(results.get(timeout=60) for _ in range(2))]

    return run


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float8_e4m3fn])
def test_kernels_round_as_torch_does(dtype):
    x = (torch.randn(4096) * torch.logspace(-5, 2, 4096)).clamp(-448, 448)
    narrow, wide = torch.empty(4096, dtype=dtype, device="cuda"), torch.empty(4096, device="cuda")
    _convert[(1,)](x.cuda(), narrow, 4096)
    _convert[(1,)](narrow, wide, 4096)
    assert torch.equal(wide.cpu(), x.to(dtype).float())


def test_kernels_stay_inside_their_views():
    x = torch.zeros(64, device="cuda")
    with pytest.raises(Fault, match="accesses byte 64 of argument 1"):
        _convert[(1,)](x, x[:16], 32)


def test_a_graph_runs_only_when_replayed_and_keeps_no_input_alive():
    x, step = torch.zeros(2, device="cuda"), [torch.ones(2, device="cuda")]
    graph = captured(lambda: x.add_(step[0] * 2))
    assert x.tolist() == [0, 0]
    graph.replay()
    assert x.tolist() == [2, 2]
    step[0] = step[0] + 1
    with pytest.raises(Fault, match="freed"):
        graph.replay()


@pytest.mark.parametrize(
    "code", ["x.sum().item()", "x[x > 0]", "x[[0]]", "x.cpu()", "torch.tensor([1], device='cuda')"]
)
def test_a_capture_forbids_waits(code):
    names = dict(x=torch.ones(2, device="cuda"), torch=torch)
    with pytest.raises(Fault, match="during the capture"):
        captured(lambda: eval(code, names))


def test_pinned_buffers_belong_to_the_gpu_until_the_host_waits():
    host = torch.ones(2).pin_memory()
    back = host.to("cuda", non_blocking=True).to("cpu", non_blocking=True)
    with pytest.raises(Fault, match="before it has waited"):
        back.tolist()
    host.numpy()[0] = 5
    with pytest.raises(Fault, match="changed a pinned buffer"):
        torch.cuda.synchronize()
    torch.cuda.synchronize()


def test_streams_need_events():
    x, side = torch.ones(2, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side), pytest.raises(Fault, match="races"):
        x + 1
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        assert (x + 1).tolist() == [2, 2]


def test_memory_is_not_freed_while_another_stream_uses_it():
    x = torch.ones(2, device="cuda")
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.add_(1)
    del x
    with pytest.raises(Fault, match="record_stream"):
        torch.ones(2, device="cuda")


def test_a_storage_that_was_resized_to_nothing_cannot_be_read():
    x = torch.ones(2, device="cuda")
    x.untyped_storage().resize_(0)
    with pytest.raises(Fault, match="unmapped"):
        x + 1
    x.untyped_storage().resize_(8)
    assert x.isnan().all()


def test_collectives_follow_nccl():
    if not dist.is_initialized():
        dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.HashStore(), rank=0, world_size=1)
    x, out, group = torch.ones(2, 2, device="cuda"), torch.zeros(2, 2, device="cuda"), dist.new_group(backend="nccl")
    with pytest.raises(Fault, match="communicator"):
        captured(lambda: dist.all_reduce(x, group=group))
    with pytest.raises(Fault, match="rejects"):
        dist.all_reduce(x[:, 0], group=group)
    with pytest.raises(Fault, match="CPU tensors"):
        dist.all_reduce(torch.ones(1), group=group)
    dist.broadcast(x, 0, group)
    dist.reduce_scatter_tensor(out, x, group=group)
    dist.barrier(group)
    captured(lambda: dist.all_gather_into_tensor(out, x * 3, group=group)).replay()
    assert out.sum().item() == 12


def _exchange(rank, join):
    from megatron_rollout.model.layers.expert_exchange import ExpertExchange

    torch.cuda.set_device(rank)
    join()
    exchange, x = ExpertExchange(dist.group.WORLD), torch.full((3, 4), rank + 1.0, device="cuda").bfloat16()
    exchange.real_tokens, out = torch.tensor(3, device="cuda"), torch.empty_like(x)
    routing = x[:, :1].float(), x[:, :1].long()

    def run():
        out.copy_(exchange(lambda tokens, scores, chosen: tokens * (chosen >= 0), x, *routing))

    run()
    graph = captured(run)
    exchange.real_tokens.fill_(rank + 1)
    graph.replay()
    found = out[:, 0].tolist()
    with pytest.raises(Fault, match="different collectives"):
        graph.replay() if rank else run()
    return found


def test_attention_dp_exchanges_tokens_in_a_graph_that_all_ranks_must_replay(on_two_ranks):
    assert on_two_ranks(_exchange) == [[2, 0, 0], [4, 4, 0]]


def test_a_tensor_prints_its_values():
    assert repr(torch.ones(2, device="cuda:3")) == "tensor([1., 1.], device='cuda:3')"


def test_only_copies_cross_gpus():
    here, there = torch.ones(2, device="cuda"), torch.full((2,), 2.0, device="cuda:1")
    with pytest.raises(Fault, match="runs on cuda:0, but uses memory of cuda:1"):
        here + there
    with pytest.raises(Fault, match="_convert runs on cuda:0"):
        _convert[(1,)](there, there, 2)
    assert (here + there.to("cuda:0")).tolist() == [3, 3]
    assert there.copy_(here).tolist() == [1, 1]
    assert torch.zeros_like(there, device="cuda").device == here.device


def test_each_thread_has_its_own_current_gpu():
    def places():
        x = torch.tensor([1.0], device="cuda", requires_grad=True)
        (x * x).sum().backward()
        return {t.device.index for t in (x, x.grad, torch.ones(1).cuda(), torch.as_tensor([1], device="cuda"))}

    with torch.cuda.device(2), ThreadPoolExecutor(1) as other:
        assert (places(), other.submit(places).result()) == ({2}, {0})
    assert places() == {0}


def test_streams_events_and_graphs_belong_to_one_gpu():
    there = torch.ones(2, device="cuda:1")
    back = there.to("cpu", non_blocking=True)
    torch.cuda.synchronize()
    with pytest.raises(Fault, match="before it has waited"):
        back.tolist()
    torch.cuda.synchronize(1)
    assert back.tolist() == [1, 1]
    with pytest.raises(Fault, match="event of cuda:0"):
        torch.cuda.current_stream().record_event().record(torch.cuda.current_stream(1))
    with pytest.raises(Fault, match="not part of the capture"):
        captured(lambda: there.add_(1))


def _see(rank, join):
    os.environ["CUDA_VISIBLE_DEVICES"] = ["6,3", "2,9,1"][rank]
    torch.cuda.get_device_properties(0)
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"  # This comes too late.
    torch.ones(1, device="cuda:1")
    return torch.cuda.device_count(), list(devices.touched)


def test_a_process_sees_and_touches_only_some_gpus(on_two_ranks):
    assert on_two_ranks(_see) == [(2, [3]), "invalid device ordinal: cuda:1 is not among the 1 visible GPUs"]


def _open_handle(rank, join, payload):
    os.environ["CUDA_VISIBLE_DEVICES"] = ["0,1", "1,0"][rank]
    torch.multiprocessing.reductions.shared_cache.clear()  # A fork has inherited the sender's.
    return ForkingPickler.loads(payload).tolist()


def test_an_ipc_handle_opens_only_on_its_gpu(on_two_ranks):
    shared = torch.arange(4.0, device="cuda:1")
    found = on_two_ranks(_open_handle, bytes(ForkingPickler.dumps(shared[1:])))
    assert found == [[1, 2, 3], "an IPC handle of GPU 1 is opened on cuda:1, which is GPU 0"]


def _use_group(rank, join, backend, steps):
    collectives.use_backend(backend)
    torch.cuda.set_device(4 if "share" in steps else 4 + rank)
    os.environ["SIMULATED_CUDA_SHARED"] = str(int("ask" in steps))
    join("nccl", device_id=torch.device("cuda", 4 + rank) if "bind" in steps else None)
    if "barrier" in steps:
        dist.barrier()
    dist.all_reduce(torch.ones(1, device="cuda"))
    dist.barrier()
    if "across" in steps:
        dist.distributed_c10d._new_process_group_helper(1, 0, [], "nccl", dist.HashStore(), "across")
    return list(devices.touched)


@pytest.mark.parametrize(
    ("backend", "steps", "expected"),
    [
        ("nccl-legacy", "", "[5]"),
        ("nccl-legacy", "barrier", "is on cuda:5, but its NCCL group is on cuda:1"),
        ("nccl-legacy", "bind barrier", "[5]"),
        ("nccl-legacy", "share", "two ranks of a group on one GPU"),
        ("nccl-legacy", "ask to share", "[4]"),
        ("nccl2", "", "is on cuda:5, but its NCCL group is on cuda:1"),
        ("nccl2", "bind barrier", "[5]"),
        ("nccl2", "bind across", "would split group across from the default group"),
    ],
)
def test_a_group_is_on_the_gpu_that_torch_would_choose(on_two_ranks, backend, steps, expected):
    assert expected in str(on_two_ranks(_use_group, backend, steps)[1])
