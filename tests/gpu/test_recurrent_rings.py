"""Deferred writes of recurrent states on a GPU: the kernels alone, and whole engines under a random load."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gpu_ranks import rank_pool
from recurrent_load import compare_with_transformers, run_load, write_model
from sizes import sized

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import WINDOW, RingSize, StateWrites
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config

#: Those of Qwen3.5-4B and Nemotron 3 Nano, and sizes that fill no tile.
LAYERS = {
    "delta": GatedDeltaNetConfig(frozenset({0}), sized(16, 2), sized(32, 4), 128, 128, 4),
    "delta-odd": GatedDeltaNetConfig(frozenset({0}), 3, 6, 12, 20, 3),
    "mamba": Mamba2Config(frozenset({0}), sized(64, 4), 64, sized(8, 2), 128, 4, True),
    "mamba-odd": Mamba2Config(frozenset({0}), 6, 12, 2, 10, 4, True),
}
#: The prompts' lengths. The first is shorter than the convolution's window.
PROMPTS = np.array([1, 6, 11])
TOKENS, SNAPSHOT_AT, TURNS = 48, 32, 80


def _weights(sizes, dtype):
    """Return a layer whose states fade slowly, so that a lost update shows for many tokens."""
    heads, value, _ = sizes.state_shape(1)
    weights = dict(
        conv=(torch.randn(sizes.channels, 1, sizes.window) / 2).to(dtype),
        conv_bias=torch.randn(sizes.channels).to(dtype),
        norm=(1 + torch.rand(heads * value)).to(dtype),
        A_log=torch.linspace(-4, 0, heads),
        dt_bias=torch.randn(heads),
        D=torch.randn(heads),
    )
    on_gpu = {name: tensor.cuda() for name, tensor in weights.items()}
    return SimpleNamespace(delta=sizes, mamba=sizes, config=SimpleNamespace(layernorm_epsilon=1e-5), **on_gpu)


def _generate(layer, text, most_drafts, *, deferred):
    """Run `text` [requests, tokens, width] with random draft tokens. Return its outputs, and the snapshots' two parts."""
    from megatron_rollout.kernels.gated_delta import gated_delta
    from megatron_rollout.kernels.mamba2 import mamba2

    sizes, rng, count = layer.delta, random.Random(most_drafts), len(text)
    drafting = dict(speculative_algorithm="ngram", speculative_num_steps=most_drafts) if most_drafts else {}
    shapes = StateRing.shapes(sizes, RingSize.of(sizes, EngineConfig(max_requests=count, **drafting)), 1, text.dtype)
    # What a kernel has not written must never be used.
    ring = (
        StateRing(*(torch.full(shape, torch.nan, dtype=dtype).cuda() for shape, dtype in shapes)) if deferred else None
    )
    history = torch.full((2 * count, sizes.window - 1, sizes.channels), torch.nan, dtype=text.dtype).cuda()
    states = torch.full((2 * count, *sizes.state_shape(1)), torch.nan).cuda()
    slots, writes, outputs = np.arange(count), StateWrites(count), [[] for _ in text]
    positions, unknown = np.zeros((2, count), int)
    while len(rows := np.flatnonzero(positions < TOKENS)):
        decoding = len(rows) * bool(positions.any())
        counts = np.full(decoding, 1 + rng.randint(0, most_drafts)) if decoding else PROMPTS
        kept = np.array([rng.choice((rng.randint(1, most), most)) for most in counts]) if decoding else counts
        kept = np.minimum(kept, TOKENS - positions[rows])
        chains = []
        for row, tokens, accepted in zip(rows, counts, kept, strict=True):
            rejected = torch.randn(tokens - accepted, sizes.width).to(text.dtype)
            chains += [text[row, positions[row] : positions[row] + accepted], rejected]
        firsts, after = counts.cumsum() - counts, (SNAPSHOT_AT - positions[rows]).clip(min=0) * bool(decoding)
        stored = writes.plan(rows, (positions - unknown)[rows], counts, decoding)
        sources = slots[rows] if decoding else slots * 0 - 1
        plan = dict(
            state_requests=np.column_stack((firsts, counts, sources, rows, rows + count, after)),
            ring_rows=np.column_stack((rows, stored, positions[rows])),
            token_rows=np.arange(len(rows)).repeat(counts),
            request_count=[len(rows)],
            decode_count=[decoding],
        )
        plan = {name: torch.tensor(array).int().cuda().flatten() for name, array in plan.items()}
        arguments = layer, torch.cat(chains).cuda(), history, states, plan, 2  # A program loops over two requests.
        if isinstance(sizes, Mamba2Config):
            out = mamba2(*arguments, prefills=not decoding, ring=ring).cpu()
        else:
            out = gated_delta(*arguments, ring=ring).cpu()
        for row, first, accepted in zip(rows, firsts, kept, strict=True):
            outputs[row].append(out[first : first + accepted])
        positions[rows] += kept
        unknown[rows] = (kept - 1) * bool(decoding)
    return torch.stack([torch.cat(parts) for parts in outputs]), history[count:].cpu(), states[count:].cpu()


@pytest.mark.parametrize(
    ("name", "dtype"),
    [(name, torch.float32 if "odd" in name else torch.bfloat16) for name in LAYERS],
    ids=list(LAYERS),
)
def test_draft_tokens_and_the_times_of_writes_change_no_bit(name, dtype):
    torch.manual_seed(0)
    layer, text = _weights(LAYERS[name], dtype), torch.randn(len(PROMPTS), TOKENS, LAYERS[name].width).to(dtype)
    immediate, plain = (_generate(layer, text, 0, deferred=deferred) for deferred in (False, True))
    for result, expected in zip(plain, immediate, strict=True):  # Their tilings differ, and so may their rounding.
        torch.testing.assert_close(result, expected)
    for most_drafts in (3, 8):
        for result, expected in zip(_generate(layer, text, most_drafts, deferred=True), plain, strict=True):
            assert torch.equal(result, expected)


def _load(directory, ranks, family, algorithm, options, fault=None):
    checkpoint = write_model(family, algorithm, directory)
    with rank_pool(ranks) as pool:
        (results, seen, offsets), *_ = pool.run(
            run_load, checkpoint, options | dict(speculative_algorithm=algorithm), 0, TURNS, fault
        )
    return compare_with_transformers(checkpoint, results), offsets, seen


def on_two_gpus(*values):
    return pytest.param(2, *values, marks=pytest.mark.gpus(2))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("ranks", "family", "algorithm", "options"),
    [
        (1, "qwen3_5_text", "mtp", {}),
        (1, "qwen3_5_text", None, {}),
        (1, "qwen3_next", "ngram", {}),
        (1, "nemotron_h-dense", "ngram", {}),
        (1, "qwen3_5_text", "ngram", dict(defer_state_writes=False)),
        (1, "nemotron_h-dense", "ngram", dict(defer_state_writes=False)),
        on_two_gpus("qwen3_5_text", "ngram", {}),
        on_two_gpus("nemotron_h-dense", "ngram", {}),
        on_two_gpus("qwen3_next", "mtp", dict(attention_dp=2)),
        on_two_gpus("nemotron_h", "ngram", dict(attention_dp=2)),
    ],
)
def test_a_random_load_equals_transformers(tmp_path, ranks, family, algorithm, options):
    wrong, offsets, seen = _load(tmp_path, ranks, family, algorithm, options)
    assert not wrong and offsets == set(range(WINDOW))
    assert set(+seen) >= {"sleep", "update", "abort", "preemption"}
    assert not algorithm or min(seen["accepted"], seen["rejected"]) > 100


@pytest.mark.parametrize("fault", ["snapshot", "ring", "convolution"])
def test_the_random_load_notices_a_planted_fault(tmp_path, fault):
    wrong, _, _ = _load(tmp_path, 1, "qwen3_5_text", "ngram", {}, fault)
    assert max(wrong.values(), default=0) > 1e-2
