"""Checks of the kernels behind --rollout-drafts against torch, for a GPU or for Triton's interpreter."""

import random
from types import SimpleNamespace
from unittest import mock

import torch
import triton
import triton.language as tl

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.engine.speculation import suffix_table
from megatron_rollout.engine.speculation.drafter import Verified
from megatron_rollout.engine.speculation.ngram import NgramDrafter
from megatron_rollout.kernels.sampling import _gumbel, _gumbel_bound
from megatron_rollout.types import GenerationRequest, SamplingParams


def _sampler(device, vocab, slots, *, gumbel=True, fused=False):
    sampler = RequestSampler(vocab, torch.device(device), gumbel=gumbel)
    sampler.fused = sampler.bound_noise = fused
    for slot in range(slots):
        sampler.register(slot, SamplingParams(temperature=(1, 0.7, 0, 1.5)[slot % 4]), seed=slot - 3, drawn=slot)
    sampler._write_tables()
    return sampler


@triton.jit
def _margin_of_bound(BITS, OUT, SIZE: tl.constexpr):
    bits = tl.load(BITS + tl.arange(0, SIZE)).to(tl.uint64)
    tl.store(OUT + tl.arange(0, SIZE), _gumbel_bound(bits) - _gumbel(bits))


def check_gumbel_bound(device):
    """The bound is tightest at powers of two, and random bits would never reach the largest noise."""
    edges = [(1 << power) + near for power in range(64) for near in (-1, 0, 1)] + [(1 << 64) - 1]
    rng = random.Random(0)
    bits = edges + [rng.getrandbits(rng.randint(20, 64)) for _ in range(4096 - len(edges))]
    margins = torch.empty(4096, device=device)
    _margin_of_bound[(1,)](torch.tensor([x - (x >> 63 << 64) for x in bits], device=device), margins, 4096)
    assert margins.min() > 5e-4 and margins.isfinite().all()
    assert margins.cpu()[[1 << 40 < x < 1 << 58 for x in bits]].max() < 0.1


def check_gumbel_winners(device, vocab, rows):
    """A few equal favorites in different chunks have bounds that are loose and overlap, and tie when greedy."""
    torch.manual_seed(0)
    logits = torch.randn(rows, vocab)
    logits[rows // 4 :].scatter_(1, torch.randint(vocab, (rows, 3))[rows // 4 :], 30.0)
    logits[-1, : vocab - 2] = -torch.inf
    logits, slots = logits.bfloat16().to(device), torch.arange(rows, device=device)
    kernel, plain = (_sampler(device, vocab, rows, fused=fused) for fused in (True, False))
    for ahead in (None, slots % 3):
        (tokens, logprobs), expected = (sampler.draw(logits, slots, ahead) for sampler in (kernel, plain))
        assert torch.equal(tokens, expected[0])
        torch.testing.assert_close(logprobs, expected[1], atol=1e-4, rtol=0)


def random_steps(device, vocab, slots, count):
    """Yield steps with and without drafts and new requests. Few tokens are likely, so suffixes recur and logits tie."""
    rng, running = random.Random(vocab), []
    torch.manual_seed(0)
    likely = [0, vocab // 2, vocab - 1]
    for _ in range(count):
        running = rng.sample(running, max(0, len(running) - rng.choice((0, 0, 1))))
        free = [slot for slot in range(slots) if slot not in running]
        new = free[: rng.randint(0, 2) if running else 3]
        n, width = len(running), rng.randint(1, 4) if running else 1
        running += new
        rows = n * width + len(new)
        logits = torch.randn(rows, vocab + 16).mul(2).round()
        logits[:, likely] += 9
        logits[:, vocab:] = 99
        prompts = [tuple(likely * rng.randint(1, 6)) for _ in running]
        counts = torch.tensor([rng.randint(1, width) for _ in range(n)] + [1] * len(new), device=device)
        yield Verified(
            SimpleNamespace(decoding=n, sampling=len(running), scored_tokens=rows, width=width),
            [Sample(GenerationRequest("", prompt, SamplingParams()), 1, (), False) for prompt in prompts],
            torch.tensor(running, dtype=torch.int32, device=device),
            logits,
            torch.tensor(rng.choices(likely, k=rows), dtype=torch.int32, device=device),
            slice(0),
            counts if width > 1 else 1,
            logits.bfloat16().to(device),
        )


def _drafts(drafter, slots, width):
    chain = torch.full((len(slots), width), -1, dtype=torch.int32, device=slots.device)
    drafter.propose(SimpleNamespace(width=width, decoding=len(slots)), slots, None, chain)
    return chain


@mock.patch.multiple(suffix_table, _RECORDS=64, _BUCKET_BITS=7)
def check_drafter(device, vocab, *, gumbel, steps):
    """The table is so small that keys collide and records are overwritten."""
    config = EngineConfig(speculative_algorithm="ngram", max_requests=5)
    sampler = _sampler(device, vocab, 5, gumbel=gumbel)
    kernels, plain = NgramDrafter(config, sampler), NgramDrafter(config, sampler)
    kernels.fused, plain.fused = True, False
    for number, step in enumerate(random_steps(device, vocab, 5, steps)):
        for drafter in (kernels, plain):
            drafter.observe(step)
        kernels.warm_up(step.logits[:1])
        assert torch.equal(kernels._table._serial, plain._table._serial)
        assert torch.equal(kernels._table._entries, plain._table._entries)
        for name in ("_tokens", "_logits", "_requests"):  # Their last rows take the writes of padding.
            assert torch.equal(*(getattr(drafter._table, name)[:-1] for drafter in (kernels, plain))), name
        assert torch.equal(*(_drafts(drafter, step.slots, 2 + number % 3) for drafter in (kernels, plain)))
    assert plain._table._serial > 2 * 64
    for bad in (torch.nan, torch.inf, -torch.inf):
        step.logits[:, ::2] = bad
        step.logits[0] = bad
        kernels.observe(step)
        assert 0 <= kernels._table._tokens.min() <= kernels._table._tokens.max() < vocab
        drafts = _drafts(kernels, step.slots, 4)[:, 1:]
        assert 0 <= drafts.min() <= drafts.max() < vocab
