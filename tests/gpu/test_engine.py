"""One engine on one GPU: tokens, logprobs, CUDA graphs and memory release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from engine_support import add_all, finish, full_precision_logits, generate, greedy, plain_logits, prompts

from megatron_rollout.types import GenerationOutput, SamplingParams

Make = Callable[..., Any]

# Logits this close count as tied. For a random 0.5B model, bf16 and float32 logits differ by 0.008 on average and 0.04
# at most, and adjacent bf16 values between 4 and 8 are 0.03 apart.
TIE = 0.1


def captures(rank: Any) -> list[torch.cuda.CUDAGraph]:
    return list(rank.engine.runner.graphs.values())


def free_memory() -> int:
    torch.cuda.synchronize()
    torch.cuda.empty_cache()
    return torch.cuda.mem_get_info()[0]


def check_greedy(rank: Any, outputs: list[GenerationOutput]) -> None:
    """Assert that every token is the plain forward's argmax, except where two logits tie."""
    same, gaps = [], []
    for output in outputs:
        logits = plain_logits(rank, output)
        chosen = logits.gather(1, torch.tensor(output.output_ids, device="cuda")[:, None])[:, 0]
        same.append(logits.argmax(-1).cpu() == torch.tensor(output.output_ids))
        gaps.append(logits.max(-1).values - chosen)
    assert torch.cat(gaps).max() <= TIE
    assert torch.cat(same).float().mean() >= 0.9


@pytest.mark.parametrize(
    ("model", "backend"),
    [("0.5b", "auto"), ("0.5b", "triton"), ("mixture", "auto"), ("latent", "auto"), ("delta", "auto")],
)
def test_greedy_tokens_match_the_plain_forward(make_rank: Make, model: str, backend: str) -> None:
    """For an MoE model, generation under CUDA graphs and the plain forward use different kernels."""
    rank = make_rank(model, attention_backend=backend, return_routed_experts=model == "latent")
    outputs = generate(rank, prompts(24, rank.architecture.vocab_size), greedy(48))
    assert all(len(o.output_ids) == 48 for o in outputs)
    check_greedy(rank, outputs)


def test_logprobs_differ_from_training_by_less_than_rounding(make_rank: Make) -> None:
    """Compare the difference from a plain forward in the same dtype with that forward's own rounding error."""
    rank = make_rank("0.5b")
    temperatures = (1.0, 0.7, 1.2)
    outputs = generate(
        rank,
        prompts(48, rank.architecture.vocab_size),
        lambda i: SamplingParams(temperature=temperatures[i % 3], max_new_tokens=64, ignore_eos=True, seed=i),
    )
    differences, floor = [], []
    exact = full_precision_logits(rank, outputs)
    for i, output in enumerate(outputs):
        ids = torch.tensor(output.output_ids, device="cuda")[:, None]
        plain = (plain_logits(rank, output) / temperatures[i % 3]).log_softmax(-1).gather(1, ids)[:, 0]
        differences.append((plain - torch.tensor(output.logprobs, device="cuda")).abs())
        floor.append((plain - (exact[i] / temperatures[i % 3]).log_softmax(-1).gather(1, ids)[:, 0]).abs())
    difference, rounding = torch.cat(differences), torch.cat(floor)
    print(f"{difference.numel()} tokens: mean {difference.mean():.2e}, max {difference.max():.2e};")
    print(f"bf16 against float32, both plain: mean {rounding.mean():.2e}, max {rounding.max():.2e}")
    assert difference.mean() <= rounding.mean() * 1.25
    assert difference.max() <= rounding.max() * 1.5


def test_the_same_batch_twice_gives_identical_bits(make_rank: Make) -> None:
    rank = make_rank("0.5b", deterministic=True)
    texts = prompts(40, rank.architecture.vocab_size)
    sampling = lambda i: SamplingParams(max_new_tokens=16, ignore_eos=True, seed=100 + i)  # noqa: E731
    first, again = (generate(rank, texts, sampling, prefix=prefix) for prefix in ("a", "b"))
    assert [(o.output_ids, o.logprobs) for o in again] == [(o.output_ids, o.logprobs) for o in first]
    assert len({o.output_ids for o in first}) == 40


def test_graphs_are_captured_once_and_see_new_weights(make_rank: Make) -> None:
    rank = make_rank("0.5b", deterministic=True)
    before = captures(rank)
    assert len(before) > 0
    texts = prompts(8, rank.architecture.vocab_size)
    first = generate(rank, texts, greedy(16), "a")
    rank.engine.suspend()
    rank.engine.resume()
    assert [o.output_ids for o in generate(rank, texts, greedy(16), "b")] == [o.output_ids for o in first]
    rank.do_randomize_weights(1, seed=9)
    changed = generate(rank, texts, greedy(16), "c")
    assert [o.output_ids for o in changed] != [o.output_ids for o in first]
    assert all(o.weight_versions == ((0, 1),) for o in changed)
    check_greedy(rank, changed)
    assert captures(rank) == before


@pytest.mark.alone
@pytest.mark.parametrize("mode", ["persist", "offload", "recompute"])
def test_suspend_frees_memory_according_to_the_kv_mode(make_rank: Make, mode: str) -> None:
    """Requests in flight continue afterwards. The graphs stay valid, because the cache keeps its address."""
    rank = make_rank("0.5b", kv_cache_management_mode=mode, buffer_size_gb=4.0)
    graphs, texts = captures(rank), prompts(16, rank.architecture.vocab_size)
    add_all(rank.engine, texts, greedy(40), "cut")
    for _ in range(12):
        rank.engine.step()
    before = free_memory()
    rank.do_release_memory()
    given_back = free_memory() - before
    assert given_back >= 4.0 * 2**30 * 0.98 if mode != "persist" else abs(given_back) < 2e8
    rank.do_resume_memory()
    assert free_memory() >= before - 2e8
    outputs = finish(rank.engine)
    assert sorted(outputs) == sorted(f"cut{i}" for i in range(16))
    assert all(len(o.output_ids) == len(o.logprobs) == 40 for o in outputs.values())
    check_greedy(rank, list(outputs.values()))
    assert captures(rank) == graphs


@pytest.mark.alone
def test_ten_cycles_leak_no_memory(make_rank: Make) -> None:
    rank = make_rank("0.5b", kv_cache_management_mode="recompute")
    texts = prompts(8, rank.architecture.vocab_size)
    sizes = []
    for cycle in range(10):
        generate(rank, texts, greedy(8), f"c{cycle}-")
        rank.do_release_memory()
        rank.do_resume_memory()
        sizes.append(free_memory())
    assert sizes[-1] >= sizes[1] * 0.98


def test_abort_frees_the_kv_blocks(make_rank: Make) -> None:
    rank = make_rank("0.5b")
    free = int(rank.engine.context.kv_block_allocator.get_allocatable_count())
    add_all(rank.engine, prompts(16, rank.architecture.vocab_size), greedy(200))
    for _ in range(10):
        rank.engine.step()
    aborted = rank.engine.abort()
    assert len(aborted) == 16 and all(o.output_ids and len(o.output_ids) == len(o.logprobs) for o in aborted)
    finish(rank.engine)
    assert int(rank.engine.context.kv_block_allocator.get_allocatable_count()) == free


def test_top_k_and_top_logprobs_in_a_mixed_batch(make_rank: Make) -> None:
    """The batch mixes rows that the sampling kernel handles with rows that it does not."""
    rank = make_rank("0.5b")
    sampling = [
        SamplingParams(max_new_tokens=12, ignore_eos=True, seed=1),
        SamplingParams(max_new_tokens=12, ignore_eos=True, seed=2, top_k=5, top_logprobs=5),
        SamplingParams(max_new_tokens=12, ignore_eos=True, seed=3, top_p=0.3),
    ]
    outputs = generate(rank, prompts(3, rank.architecture.vocab_size), lambda i: sampling[i])
    assert all(len(o.output_ids) == 12 for o in outputs)
    for token, alternatives in zip(outputs[1].output_ids, outputs[1].top_logprobs, strict=True):
        assert len(alternatives) == 5 and token in [i for i, _ in alternatives]


def test_penalties_beside_plain_requests(make_rank: Make) -> None:
    """Penalties affect only their own rows of the batch."""
    rank = make_rank("0.5b")

    def sampling(i: int) -> SamplingParams:
        return SamplingParams(temperature=0.0, max_new_tokens=32, ignore_eos=True, frequency_penalty=2.0 * (i % 2))

    outputs = generate(rank, prompts(8, rank.architecture.vocab_size), sampling)
    check_greedy(rank, outputs[::2])
    for output in outputs[1::2]:
        logits = plain_logits(rank, output)
        for i, token in enumerate(output.output_ids):
            said = torch.tensor(output.output_ids[:i], dtype=torch.long, device="cuda")
            own = logits[i] - 2 * said.bincount(minlength=logits.shape[1])
            assert own.max() - own[token] <= TIE
