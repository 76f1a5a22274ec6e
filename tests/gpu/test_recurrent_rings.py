"""The rings of recurrent layers on a GPU: the kernels alone, and whole engines under a random load."""

import random

import numpy as np
import pytest
import torch
from gpu_ranks import rank_pool
from recurrent_layers import LAYERS, random_weights
from recurrent_load import WINDOW, compare_with_transformers, run_load, write_model
from sizes import sized

from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
from megatron_rollout.model.recurrent_config import Mamba2Config

#: The prompts' lengths. The first is shorter than the convolution's window. There are enough of them to make the programs of
#: the decoding kernel loop, which takes only a few on the simulated GPU.
PROMPTS = np.resize([1, 6, 11], sized(256, 3))
TOKENS, SNAPSHOT_AT, TURNS = 48, 28, 80


@pytest.fixture(autouse=True)
def _one_thread():
    """A dozen processes run references on the CPU at once. With a thread per core, each would wait for the others."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


class _Layer:
    """A layer's kernels, with one state slot and one snapshot slot for each of `requests`."""

    def __init__(self, weights, dtype, requests, most_drafts):
        self.weights, sizes = weights, weights.delta
        shapes = StateRing.shapes(sizes, RingSize.for_drafts(sizes, requests, most_drafts), 1, dtype)
        # What a kernel has not written must never be used.
        self.ring = StateRing(*(torch.full(shape, torch.nan, dtype=kind).cuda() for shape, kind in shapes))
        self.history = torch.full((2 * requests, sizes.window - 1, sizes.channels), torch.nan, dtype=dtype).cuda()
        self.states = torch.full((2 * requests, *sizes.state_shape(1)), torch.nan).cuda()

    def step(self, x, rows, counts, ring_rows, *, decodes, snapshot_after=0):
        """Return the outputs for the tokens `x`. The requests of `rows` all decode, or all begin with a prefill."""
        from megatron_rollout.kernels.gated_delta import gated_delta
        from megatron_rollout.kernels.mamba2 import mamba2

        sources = rows if decodes else np.full_like(rows, -1)
        slots = dict(sources=sources, targets=rows, snapshots=rows + len(self.states) // 2, rings=rows)
        ring = dict(zip(("stored", "written", "snapshot_at", "positions"), ring_rows, strict=True))
        plan = recurrent_plan(counts, decoding=len(rows) * decodes, snapshot_after=snapshot_after, **slots, **ring)
        run = mamba2 if isinstance(self.weights.delta, Mamba2Config) else gated_delta
        side_by_side = 2  # A program loops over two requests.
        arguments = self.weights, x.cuda(), self.history, self.states, upload_plan(plan, "cuda"), side_by_side
        return run(*arguments, prefills=not decodes, ring=self.ring, eps=1e-5).cpu()

    def snapshots(self):
        return [tensor[len(tensor) // 2 :].cpu() for tensor in (self.history, self.states)]


def _prefill(weights, text):
    """Run `text` [requests, tokens, width] in one prefill. Return its outputs, and the snapshots' two parts."""
    layer, rows = _Layer(weights, text.dtype, len(text), 0), np.arange(len(text))
    counts, ring_rows = np.full_like(rows, TOKENS), np.zeros((4, len(rows)), int)
    out = layer.step(text.flatten(0, 1), rows, counts, ring_rows, decodes=False, snapshot_after=SNAPSHOT_AT)
    return out.unflatten(0, text.shape[:2]), *layer.snapshots()


def _decode(weights, text, most_drafts, interval):
    """Return the same as `_prefill`, but decode what follows PROMPTS, with random draft tokens."""
    layer, rng = _Layer(weights, text.dtype, len(text), most_drafts), random.Random(most_drafts)
    writes, outputs = StateWrites(len(text), interval), [[] for _ in text]
    positions, unknown, known_before = np.zeros((3, len(text)), int)
    while len(rows := np.flatnonzero(positions < TOKENS)):
        decodes = bool(positions.any())
        counts = np.full(len(rows), 1 + rng.randint(0, most_drafts)) if decodes else PROMPTS
        kept = np.array([rng.choice((rng.randint(1, most), most)) for most in counts]) if decodes else counts
        kept = np.minimum(kept, TOKENS - positions[rows])
        chains = []
        for row, tokens, accepted in zip(rows, counts, kept, strict=True):
            rejected = torch.randn(tokens - accepted, text.shape[2]).to(text.dtype)
            chains += [text[row, positions[row] : positions[row] + accepted], rejected]
        known = (positions - unknown)[rows]  # The host does not know yet what the previous step has accepted.
        stored = writes.plan(rows, known, counts, len(rows) * decodes).T
        snapshot_at = SNAPSHOT_AT * ((known_before[rows] < SNAPSHOT_AT) & (known >= SNAPSHOT_AT))
        out = layer.step(torch.cat(chains), rows, counts, (*stored, snapshot_at, positions[rows]), decodes=decodes)
        for row, chain, accepted in zip(rows, out.split(counts.tolist()), kept, strict=True):
            outputs[row].append(chain[:accepted])
        positions[rows] += kept
        known_before[rows], unknown[rows] = known, (kept - 1) * decodes
    return torch.stack([torch.cat(parts) for parts in outputs]), *layer.snapshots()


@pytest.mark.parametrize(
    ("name", "dtype"),
    [(name, torch.float32 if "odd" in name else torch.bfloat16) for name in LAYERS],
    ids=list(LAYERS),
)
def test_draft_tokens_and_the_times_of_writes_change_no_bit(name, dtype):
    torch.manual_seed(0)
    layer, text = random_weights(LAYERS[name], dtype), torch.randn(len(PROMPTS), TOKENS, LAYERS[name].width).to(dtype)
    interval = LAYERS[name].write_interval
    plain = _decode(layer, text, 0, interval)
    for result, expected in zip(plain, _prefill(layer, text), strict=True):
        error = (result.float() - expected.float()).norm() / expected.float().norm()
        mamba_tolerance = 2e-5 if dtype == torch.float32 else 1e-2  # Its two kernels round differently.
        assert error <= (mamba_tolerance if name.startswith("mamba") else 0)
    for most_drafts, writes_every in ((0, 1), (3, interval), (8, interval)):
        for result, expected in zip(_decode(layer, text, most_drafts, writes_every), plain, strict=True):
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
