"""With --true-on-policy on a GPU, rollout and training logprobs are bitwise equal in bfloat16."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
import torch
from engine_support import prompts
from gpu_ranks import GPUS, rank_pool
from image_scenarios import disturbed_rollout
from megatron_ranks import build_rank
from sizes import sized
from tiny_vlms import make_vlm
from value_model_support import batch, build, gradients, relative

from benchmarks.shapes import SHAPES, write_checkpoint
from megatron_rollout.types import GenerationRequest, SamplingParams

TEMPERATURE = 0.7
CUTS = ({"use_dynamic_batch_size": True, "max_tokens_per_gpu": 8192}, {"micro_batch_size": 3, "qkv_format": "bshd"})

pytestmark = pytest.mark.timeout(600)


def test_kernels_depend_neither_on_the_batch_nor_on_the_shards():
    import exact_kernels

    new = exact_kernels.Numbers(0, "cuda", torch.bfloat16)
    shapes = sized([(4096, 2560, 9728), (600, 896, 896), (200, 1024, 4096)], [(200, 224, 896)])
    for tokens, width, length in (*shapes, (130, 256, 512), (130, 256, 256)):  # A slice of these fits into one tile.
        exact_kernels.check_products(new, tokens, width, length)
    exact_kernels.check_experts(new, *sized((2048, 16, 2048, 768), (100, 16, 256, 96)))
    for width in (64, 128, 256):
        exact_kernels.check_attention(new, sized(3000, exact_kernels.attention.SPLIT + 100), width)
    exact_kernels.check_logprobs(new, 151936)


def _generate(rank, world, checkpoint, vocabulary, drafts, lengths, longest_prompt):
    """Generate answers of these `lengths`, which arrive in waves, with chunked prefills and CUDA graphs.

    Only the pool limits the time, because it shows the stacks of all ranks. The printed steps tell a hang from a slow run.
    """
    sizes = dict(max_sequence_length=3072, max_requests=64, max_tokens=1024, buffer_size_gb=4.0, num_cuda_graphs=4)
    options = dict(dtype="bfloat16", true_on_policy=True, speculative_algorithm="ngram" if drafts else None)
    engine, outputs = build_rank(checkpoint, tp=world, **sizes, **options).engine, {}
    texts = prompts(30, vocabulary, longest=longest_prompt)
    began, steps = time.monotonic(), 0

    def step():
        nonlocal steps
        outputs.update({output.request_id: output for output in engine.step().finished})
        steps += 1
        if steps % 20 == 0:
            print(f"rank {rank}: step {steps} after {time.monotonic() - began:.1f} s", flush=True)

    for number, length in enumerate(lengths):
        sampling = SamplingParams(temperature=TEMPERATURE, max_new_tokens=length, ignore_eos=True, seed=number)
        engine.add(GenerationRequest(str(number), texts[number % 30], sampling))
        for _ in range(20 * (number in (0, 30, 37))):
            step()
    while engine.has_work:
        step()
    assert engine.counters.drafts.proposed or not drafts
    return [(o.prompt_ids, o.output_ids, o.logprobs) for o in outputs.values()]


@pytest.mark.gpus(2)
def test_two_ranks_that_time_their_drafts_reach_the_same_collectives(tmp_path):
    checkpoint = str(write_checkpoint("0.5b", tmp_path))
    with rank_pool(2) as pool:
        first, second = pool.run(_generate, checkpoint, SHAPES["0.5b"]["vocab_size"], True, [70, *range(20, 30)], 40)
    assert first == second


def _largest_differences(rank, world, checkpoint, samples):
    options = dict(dtype="bfloat16", max_sequence_length=3072, true_on_policy=True, temperature=TEMPERATURE)
    trainer = build(checkpoint, "actor", tp=world, sequence_parallel=world > 1, **options)
    shard = {"tokens": [[*p, *o] for p, o, _ in samples], "response_lengths": [len(o) for _, o, _ in samples]}
    rollout, spec, found = torch.tensor([x for *_, row in samples for x in row]), trainer.spec, []
    for cut in CUTS:
        trainer.spec = replace(spec, **cut)
        found.append(float((torch.cat(trainer.logprobs(shard)) - rollout).abs().max()))
    return found


@pytest.mark.real_gpu("the bits of tensor cores")
@pytest.mark.parametrize(
    ("model", "server", "trainer", "drafts"),
    [
        ("0.5b", 1, 1, False),
        pytest.param("0.5b", 2, 1, True, marks=pytest.mark.gpus(2)),
        pytest.param("mixture", 1, 2, False, marks=pytest.mark.gpus(2)),
    ],
)
def test_logprobs_of_ten_thousand_tokens_are_bitwise_equal(tmp_path, model, server, trainer, drafts):
    checkpoint = str(write_checkpoint(model, tmp_path))
    lengths, longest_prompt = [2048 if number % 12 == 0 else 20 + number for number in range(60)], 900
    if server > GPUS:
        # Ranks that share a GPU take turns on it in each of a step's 50 collectives, so reach as far in fewer steps.
        lengths, longest_prompt = [140 + number for number in range(60)], 2800
    with rank_pool(server) as pool:
        samples = pool.run(_generate, checkpoint, SHAPES[model]["vocab_size"], drafts, lengths, longest_prompt)[0]
    assert sum(len(output) for _, output, _ in samples) >= 10_000
    with rank_pool(trainer) as pool:
        assert pool.run(_largest_differences, checkpoint, samples)[0] == [0.0, 0.0]


@pytest.mark.parametrize(
    ("model", "server", "trainer"),
    [
        ("qwen3.5-4-layers", 1, 1),
        pytest.param("qwen3.5-4-layers", 2, 1, marks=pytest.mark.gpus(2)),
        pytest.param("qwen3.5-moe-4-layers", 1, 2, marks=pytest.mark.gpus(2)),
    ],
)
def test_logprobs_of_qwen3_5_are_bitwise_equal_with_drafts(tmp_path, model, server, trainer):
    """The layers have the sizes of Qwen3.5-4B and 35B-A3B. Later requests repeat a prompt, and begin at its snapshot."""
    checkpoint = str(write_checkpoint(model, tmp_path))
    lengths, longest_prompt = sized(([100 + 3 * number for number in range(60)], 2600), ([12, 20, 9], 150))
    with rank_pool(server) as pool:
        samples = pool.run(_generate, checkpoint, SHAPES[model]["vocab_size"], True, lengths, longest_prompt)[0]
    assert sorted(len(output) for _, output, _ in samples) == sorted(lengths)
    with rank_pool(trainer) as pool:
        assert pool.run(_largest_differences, checkpoint, samples)[0] == [0.0, 0.0]


def test_a_server_with_the_option_gives_images_their_positions(world, tmp_path, monkeypatch):
    """No trainer is exact for images, but every published Qwen3.5 takes them, and must not sample wrongly."""
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    options = dict(max_sequence_length=256, max_tokens=48, block_size_tokens=64, true_on_policy=True)
    assert disturbed_rollout(build_rank(make_vlm("qwen3_5", tmp_path), dtype="float32", **options)) < 1e-3


def _gradient_error(rank, world, checkpoint):
    found = []
    for exact in (True, False):
        trainer = build(checkpoint, "actor", dtype="bfloat16", true_on_policy=exact, micro_batch_size=4)
        trainer.forward_backward({name: column for name, column in batch().items() if name != "log_probs"})
        found.append(gradients(trainer))
    return relative(*found)


@pytest.mark.parametrize("model", ["small-cpu", "qwen3.5-4-layers"])
def test_the_option_changes_gradients_only_by_rounding(tmp_path, model):
    with rank_pool(1) as pool:
        assert pool.run(_gradient_error, str(write_checkpoint(model, tmp_path)))[0] < 0.05
