"""The Mamba-2 kernels equal the recurrence in float64, and a model with them equals transformers under CUDA graphs."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from drafts import speculative_lives
from engine_scenarios import gpu_like_engine, live
from megatron_ranks import build_rank, drain
from sizes import sized
from tiny_models import load_reference, logprobs, make_model, random_prompts

from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize
from megatron_rollout.model.recurrent_config import Mamba2Config
from megatron_rollout.types import GenerationRequest, SamplingParams

LONG = sized(2100, 200)
#: Token count, source, target and snapshot slots, and the count at which the snapshot is due. Three requests decode, and
#: leave their stored states unchanged. Then come the prefills. test_recurrent_rings.py covers the decode steps that follow.
DECODES = [(1, 0, 0, 0, 0), (4, 1, 1, 0, 0), (3, 2, 2, 0, 0)]
PREFILLS = [(LONG, -1, 3, 11, 77), (1, 12, 4, 0, 0), (64, 5, 5, 13, 64), (130, 12, 6, 14, 1), (2, -1, 7, 0, 0)]
SLOTS, PADDING, POSITION = 16, 5, 3
#: Heads, their size, groups and state size: Nano 30B, Nano 4B, one rank of Ultra, sizes that fill no tile, and a
#: large state, which gets shorter chunks.
SIZES = sized([(64, 64, 8, 128), (96, 80, 8, 128), (32, 64, 1, 128)], [(4, 64, 2, 128), (3, 80, 1, 128)])
SMALLEST = (6, 12, 2, 10)
SIZES += [SMALLEST, (2, 64, 1, 256)]


def _layer(heads, head_dim, groups, state_size, dtype):
    """Return random weights. The heads' memories range from a fraction of a token to thousands."""
    mamba = Mamba2Config(frozenset({0}), heads, head_dim, groups, state_size, window=4, conv_bias=True)
    weights = dict(
        conv=(torch.randn(mamba.channels, 1, 4) / 2).to(dtype),
        conv_bias=torch.randn(mamba.channels).to(dtype),
        A_log=torch.linspace(-3, 6, heads),
        dt_bias=torch.linspace(-7, 1, heads)[torch.randperm(heads)],
        D=torch.randn(heads),
        norm=(1 + torch.rand(heads * head_dim)).to(dtype),
    )
    return SimpleNamespace(mamba=mamba, **weights)


def _recurrence(layer, tokens, history, state):
    """Yield each token's output, and the history and state after it, straight from the definition."""
    rows, rate = layer.mamba.rows, -layer.A_log.double().exp()
    for token in tokens.double():
        gate, *mixed, step = token.view(-1, sum(rows)).split(rows, 1)
        recent = torch.cat((history, torch.cat(mixed, 1).view(1, -1)))
        history = recent[1:]
        convolved = F.silu((recent * layer.conv[:, 0].T).sum(0) + layer.conv_bias).to(tokens.dtype).double()
        x, b, c = convolved.view(len(gate), -1).split(rows[1:4], 1)
        x, dt = x.reshape(len(rate), -1), F.softplus(step.flatten() + layer.dt_bias)
        b, c = (shared.repeat_interleave(rows[4], 0)[:, None] for shared in (b, c))
        state = state * (rate * dt).exp()[:, None, None] + (dt[:, None] * x)[..., None] * b
        gated = ((state * c).sum(2) + layer.D[:, None] * x).view(gate.shape) * F.silu(gate)
        yield F.rms_norm(gated, gate.shape[1:], eps=1e-5).flatten() * layer.norm, history, state


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 2e-5), (torch.bfloat16, 1e-2)])
@pytest.mark.parametrize("sizes", SIZES, ids=lambda sizes: "x".join(map(str, sizes)))
def test_the_kernels_equal_the_recurrence(sizes, dtype, tolerance):
    from megatron_rollout.kernels.mamba2 import mamba2

    torch.manual_seed(0)
    layer, requests = _layer(*sizes, dtype), np.array(DECODES + PREFILLS)
    if sizes == SMALLEST:  # Its few terms cancel most, and only a long prefill builds up a state whose rounding shows.
        requests[len(DECODES), 0] = 2100
    counts = requests[:, 0]
    requests = np.column_stack((counts.cumsum() - counts, requests))
    x = torch.randn(counts.sum() + PADDING, layer.mamba.width).to(dtype)
    x[-PADDING:] = torch.nan
    history = torch.randn(SLOTS, 3, layer.mamba.channels).to(dtype)
    states = torch.randn(SLOTS, *layer.mamba.state_shape(1))
    plan = dict(state_requests=requests, request_count=[len(requests)], decode_count=[len(DECODES)])
    plan["token_rows"] = [*np.arange(len(requests)).repeat(counts), *[-1] * PADDING]
    plan["ring_rows"] = [[ring, *[POSITION] * 2, 0, POSITION] for ring in range(len(requests))]
    plan = {name: torch.tensor(array).int().cuda().flatten() for name, array in plan.items()}
    on_gpu = SimpleNamespace(**{name: v.cuda() if torch.is_tensor(v) else v for name, v in vars(layer).items()})
    stored = history.cuda(), states.cuda()
    shapes = StateRing.shapes(layer.mamba, RingSize.for_drafts(layer.mamba, len(requests), 3), 1, dtype)
    ring = StateRing(*(torch.full(shape, torch.nan, dtype=kind).cuda() for shape, kind in shapes))
    ring.inputs[: len(DECODES), :POSITION] = stored[0][: len(DECODES)]
    out = mamba2(on_gpu, x.cuda(), *stored, plan, len(requests) + 2, prefills=True, ring=ring, eps=1e-5).cpu()

    # At real sizes, a CPU would need minutes for the float64 recurrence.
    layer, where = sized((on_gpu, "cuda"), (layer, "cpu"))
    x, history, states = (tensor.to(where) for tensor in (x, history, states))
    expected, outputs = (history.double(), states.double()), []
    for row, (first, count, source, target, snapshot, after) in enumerate(requests.tolist()):
        before = (tensor[source].double() * (source >= 0) for tensor in (history, states))
        for done, (output, *carried) in enumerate(_recurrence(layer, x[first : first + count], *before), 1):
            outputs.append(output)
            for slot, due in ((snapshot, after), (target, count)):
                if done == due and row >= len(DECODES):
                    expected[0][slot], expected[1][slot] = carried
    outputs, expected = torch.stack(outputs).cpu(), [tensor.cpu() for tensor in expected]
    assert ((out[:-PADDING] - outputs).norm(dim=1) <= tolerance * outputs.norm(dim=1)).all()
    assert not out[-PADDING:].any()
    assert torch.equal(stored[0].cpu().double(), expected[0])
    errors = (stored[1].cpu() - expected[1]).flatten(2).norm(dim=2)  # By slot and head.
    assert (errors <= tolerance * expected[1].flatten(2).norm(dim=2)).all()


@pytest.mark.parametrize("family", ["nemotron_h", "nemotron_h-dense"])
def test_float32_logprobs_match_transformers(world, tmp_path, family):
    """The dense model runs in graphs. In float32, MoE layers have none."""
    checkpoint = str(make_model(family, tmp_path))
    sizes = dict(block_size_tokens=64, max_sequence_length=256, max_tokens=96, max_requests=4, num_cuda_graphs=2)
    engine, reference = build_rank(checkpoint, **sizes).engine, load_reference(checkpoint)
    for number, prompt in enumerate(random_prompts(2, shortest=70, longest=150) * 2):
        engine.add(GenerationRequest(str(number), tuple(prompt), SamplingParams(max_new_tokens=12, seed=number)))
    outputs = drain(engine).values()
    assert engine.attention_backend == "triton" and any(output.cached_tokens for output in outputs)
    assert {prefill for prefill, _ in engine.runner.graphs} == (set() if engine.architecture.experts else {False, True})
    for output in outputs:
        expected = logprobs(reference, list(output.prompt_ids), list(output.output_ids))
        assert output.logprobs == pytest.approx(expected, abs=1e-4)


def test_requests_equal_the_torch_path_run_alone(world, tmp_path):
    checkpoint = str(make_model("nemotron_h-dense", tmp_path))
    reference = gpu_like_engine(checkpoint, 16, attention_backend="torch", async_scheduling=False)
    engine = gpu_like_engine(checkpoint, 9, max_tokens=100, kv_cache_management_mode="offload", num_cuda_graphs=2)
    seen = live(engine, reference, seed=0, count=12, tolerance=1e-4)
    assert seen["prefix hit"] and seen["abort"] and seen["sleep"]


def test_drafts_change_no_sample(world, tmp_path):
    checkpoint, options = str(make_model("nemotron_h-dense", tmp_path)), dict(max_tokens=100)
    seen = speculative_lives(checkpoint, [0], options, tolerance=1e-4, count=12, num_cuda_graphs=2)
    assert seen["prefix hit"] and seen["abort"]
