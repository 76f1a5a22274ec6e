"""The rules of the simulated GPU, one small example each."""

import multiprocessing

import pytest
import torch
import torch.distributed as dist
import triton
import triton.language as tl
from simulated_cuda.gpu import Fault


@triton.jit
def _convert(X, OUT, N: tl.constexpr):
    tl.store(OUT + tl.arange(0, N), tl.load(X + tl.arange(0, N)).to(OUT.dtype.element_ty))


def captured(run):
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        run()
    return graph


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


def _exchange(rank, store, results):
    from megatron_rollout.model.layers.expert_exchange import ExpertExchange

    dist.init_process_group("cpu:gloo,cuda:nccl", f"file://{store}", rank=rank, world_size=2)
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
    results.put((rank, found))


def test_attention_dp_exchanges_tokens_in_a_graph_that_all_ranks_must_replay(tmp_path, monkeypatch):
    if dist.is_initialized():
        dist.destroy_process_group()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    for rank in range(2):
        context.Process(target=_exchange, args=(rank, tmp_path / "store", results), daemon=True).start()
    assert dict(results.get(timeout=20) for _ in range(2)) == {0: [2, 0, 0], 1: [4, 4, 0]}
