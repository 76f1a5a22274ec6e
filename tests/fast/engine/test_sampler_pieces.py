"""A batch that mixes the sampler's options: each row's result, the work that it causes, the memory and the warm-up."""

import math
import random
from collections import Counter
from unittest.mock import patch

import numpy as np
import on_simulated_gpu
import pytest
import torch

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.sampler import memory
from megatron_rollout.engine.sampler.sampler import Chains, RequestSampler, uniform
from megatron_rollout.types import SamplingParams

VOCAB = 41
ENDS = (0, 1, 2)
CHOICES = dict(
    temperature=(0, 0.6),
    top_p=(0.7,),
    top_k=(5,),
    min_p=(0.1,),
    logit_bias=({3: 2.5, 4: -100},),
    repetition_penalty=(1.4,),
    frequency_penalty=(0.6,),
    presence_penalty=(-0.5,),
    top_logprobs=(1, 4, 9, 20),
    return_nucleus=(True,),
    return_nucleus_distribution=(True,),
)


def random_params(rng):
    options = {name: rng.choice(values) for name, values in CHOICES.items() if rng.random() < 0.25}
    return SamplingParams(**options, **rng.choice([{}, {}, {"regex": "a"}, {"min_new_tokens": rng.randint(1, 9)}]))


def distribution(logits, params, response, allowed):
    """Follow the manual's steps for one row, in float64."""
    x = logits.double().numpy().copy()
    for token, count in Counter(response).items():
        x[token] = x[token] / params.repetition_penalty if x[token] > 0 else x[token] * params.repetition_penalty
        x[token] -= params.frequency_penalty * count + params.presence_penalty
    for token, bias in params.logit_bias:
        x[token] += bias
    x[list(ENDS) if len(response) < params.min_new_tokens else []] = -math.inf
    x[~allowed if params.constrained else []] = -math.inf
    order = np.argsort(-x, kind="stable")
    p = np.exp((x - x.max()) / (params.temperature or 1))
    p[order[1 if params.greedy else params.top_k if params.top_k > 0 else VOCAB :]] = 0
    if params.top_p < 1:
        p[order[p[order].cumsum() - p[order] >= params.top_p * p.sum()]] = 0
    p[p < params.min_p] = 0
    return p / p.sum()


def check_row(draws, row, logits, params, seed, response, allowed):
    p = distribution(logits, params, response, allowed)
    token = int(p.cumsum().searchsorted(float(uniform(torch.tensor(seed), torch.tensor(len(response)))), "right"))
    own = (logits.double() / (params.temperature or 1)).log_softmax(0)
    assert draws.tokens[row] == token, params
    assert float(draws.logprobs[row]) == pytest.approx(float(own[token]), abs=1e-4)
    if count := params.top_logprobs:
        ids, logprobs = zip(*draws.top_logprobs(row, count), strict=True)
        assert logprobs == pytest.approx(own.topk(count).values.tolist(), abs=1e-4)
        assert logprobs == pytest.approx(own[list(ids)].tolist(), abs=1e-4)
    if params.return_nucleus:
        ids, logprob = draws.nuclei[row]
        assert np.frombuffer(ids, np.int32).tolist() == p.nonzero()[0].tolist()
        assert logprob == pytest.approx(math.log(p[token]), abs=1e-4)
    if params.return_nucleus_distribution:
        assert np.frombuffer(draws.nucleus_distributions[row], np.float32) == pytest.approx(np.log(p[p > 0]), abs=1e-4)
    return token


def mixed_batches(rank, world, seeds):
    """Requests come, sit out steps and go. Some steps have drafts, and the slices hold only a few rows."""
    from megatron_rollout.runtime.device import device, setup_process, synchronize

    setup_process()
    for seed in seeds:
        rng = random.Random(seed)
        torch.manual_seed(seed)
        sampler = RequestSampler(VOCAB, device())
        running = {}
        for _ in range(12):
            for slot in rng.sample(range(24), rng.choice((0, 0, 3)) if running else 12):
                running[slot] = params, response = random_params(rng), rng.choices(range(6), k=rng.randint(0, 3))
                sampler.register(slot, params, seed=slot, drawn=len(response))
                sampler.penalties.register(slot, params, list(response), ENDS)
            width = rng.choice((1, 1, 3))
            batch = [slot for slot in running if rng.random() < 0.97]
            slots = [slot for slot in batch for _ in range(width)]
            logits = torch.randn(len(slots), VOCAB).add(3 * (torch.arange(VOCAB) < 6)).bfloat16()
            allowed = (torch.rand(len(slots), 48) < 0.6).numpy()
            masks = np.packbits(allowed, 1, "little")[[running[slot][0].constrained for slot in slots]]
            inputs = torch.randint(6, (len(slots),))
            rows = torch.arange(len(slots))
            chains = Chains(*(x.to(device()) for x in (inputs, rows % width, rows.view(-1, width)[rows // width])))
            with (
                patch.object(memory, "_SLICE_BYTES", VOCAB * rng.choice((8, 50, 200))),
                patch("megatron_rollout.engine.sampler.sampler._SHARED_TOP", 4),
            ):
                arguments = logits.to(device()), slots, chains if width > 1 else None, torch.tensor(masks).to(device())
                tokens, draws = sampler.sample(*arguments)
                synchronize()
                found = []
                for row, slot in enumerate(slots):
                    params, response = running[slot]
                    assumed = response + inputs[row - row % width + 1 : row + 1].tolist()
                    found.append(check_row(draws, row, logits[row], params, slot, assumed, allowed[row, :VOCAB]))
            counts = torch.randint(width, (24,)) + 1
            if width > 1:
                sampler.advance(torch.tensor(batch).to(device()), counts[batch].to(device()))
                sampler.penalize_kept(tokens, chains, counts.to(device()))
            for index, slot in enumerate(batch):
                running[slot][1].extend(found[index * width :][: counts[slot]])
            if rng.random() < 0.3:
                del running[rng.choice(batch)]
                sampler.penalties.keep_only(running)
        sampler.penalties.keep_only(())
        assert not sampler.penalties._counts.numel()


@pytest.mark.e2e
def test_every_row_gets_the_result_of_its_own_options(one_rank):
    one_rank.run(mixed_batches, range(4))


@pytest.mark.e2e
def test_every_row_gets_that_result_from_the_kernels_too():
    on_simulated_gpu.run_ranks(mixed_batches, 1, range(4, 6))


def test_min_new_tokens_costs_nothing_once_it_is_reached():
    sampler = RequestSampler(VOCAB, torch.device("cpu"))
    params = SamplingParams(temperature=0, min_new_tokens=4)
    sampler.register(0, params, seed=0, drawn=2)
    sampler.penalties.register(0, params, [7, 7], [0])
    logits = -torch.arange(VOCAB, dtype=torch.float)[None]
    steps = [(int(sampler.sample(logits, [0])[0]), sampler._pieces[0].whole) for _ in range(4)]
    assert steps == [(1, False), (1, False), (0, True), (0, True)]


def _costs(rank, world):
    from benchmarks.server import bench_sampler_memory as bench

    # This is the benchmark at 1 / 1,024 of its size. The logits are flat, so a nucleus is most of the vocabulary.
    with patch.object(memory, "_SLICE_BYTES", memory._SLICE_BYTES >> 10):
        peaks = {name: bench.peak_bytes(options, 128, 1936) for name, options in bench.OPTIONS.items()}
        estimate = memory.sampling_bytes(1936, EngineConfig(max_requests=128))
    sorts = [bench.sorted_rows(bench.OPTIONS[name], 128, 1936) for name in ("none", "min_new_tokens", "penalty")]
    return peaks, estimate, sorts


@pytest.mark.e2e
def test_memory_stays_within_the_estimate_and_only_penalized_rows_are_sorted():
    ((peaks, estimate, sorts),) = on_simulated_gpu.run_ranks(_costs, 1)
    assert sorts == [0, 0, 1]
    assert max(own for _, own in peaks.values()) <= 1.5 * 2**20, peaks
    assert 0.9 * estimate < max(total for total, _ in peaks.values()) <= estimate, peaks


def _late_kernels(rank, world, checkpoint, options):
    from megatron_ranks import build_rank, drain
    from simulated_cuda import kernels

    from megatron_rollout.types import GenerationRequest

    sizes = dict(block_size_tokens=64, max_requests=8, max_tokens=64, num_cuda_graphs=1)
    engine = build_rank(checkpoint, dtype="bfloat16", **sizes, **options).engine
    ready = len(kernels.compiled)
    rng = random.Random(0)
    for wave in (1, 1, 3, 7):
        for number in range(wave):
            params = random_params(rng)
            params = SamplingParams(**vars(params) | dict(regex=None, max_new_tokens=4))
            engine.add(GenerationRequest(str(number), (1, 2) * 4, params))
        assert len(drain(engine)) == wave
    return [kernel.name for kernel in kernels.compiled[ready:]]


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(dict(speculative_algorithm="ngram", speculative_adaptive=False), marks=pytest.mark.e2e),
        pytest.param(dict(true_on_policy=True), marks=pytest.mark.slow),
    ],
)
def test_no_option_compiles_a_kernel_after_the_warm_up(checkpoints, options):
    assert on_simulated_gpu.run_ranks(_late_kernels, 1, str(checkpoints["qwen3"]), options) == [[]]
