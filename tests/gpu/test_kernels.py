"""The Triton kernels against the torch path that they replace."""

from __future__ import annotations

import draft_kernels
import pytest
import torch
from paged_attention_case import check_paged_attention
from sizes import sized

from megatron_rollout.engine.sampler.sampler import RequestSampler
from megatron_rollout.types import SamplingParams


def unfused_rotary(x: torch.Tensor, frequencies: torch.Tensor) -> torch.Tensor:
    """Apply RoPE as megatron-core's `_apply_rotary_pos_emb_bshd` does."""
    a, b = x.chunk(2, -1)
    cos, sin = frequencies.cos().to(x.dtype), frequencies.sin().to(x.dtype)
    return x * cos + torch.cat((-b, a), -1) * sin


@pytest.mark.parametrize(("heads", "dim"), [(12, 128), (2, 64), (7, 80)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_rope_kernels_are_bitwise_equal_to_the_unfused_path(heads: int, dim: int, dtype: torch.dtype) -> None:
    from megatron_rollout.kernels.rope import RotaryTable

    torch.manual_seed(0)
    half = torch.rand(4096, 1, 1, dim // 2, device="cuda") * 100
    frequencies = torch.cat((half, half), -1)
    table = RotaryTable(frequencies, dtype)
    n = 300
    mixed = torch.randn(n, 1, heads + 3, dim, device="cuda", dtype=dtype)  # The queries are a view of a larger tensor.
    x = mixed[:, 0, 1 : heads + 1]
    position = torch.randint(0, 4096, (n,), device="cuda")
    expected = unfused_rotary(x.clone(), frequencies[position][:, 0])
    table.rotate_(x, position)
    assert torch.equal(x, expected)


@pytest.mark.parametrize("vocab", [50, 4096, sized(151_936, 18_992)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("gumbel", [False, True])
def test_the_sampling_kernel_matches_torch(vocab: int, dtype: torch.dtype, gumbel: bool) -> None:
    torch.manual_seed(1)
    n = 300
    fused, plain = (RequestSampler(vocab, torch.device("cuda"), gumbel=gumbel) for _ in range(2))
    for sampler in (fused, plain):
        for slot in range(n):
            temperature = (0.0, 1.0, 0.7, 1.3)[slot % 4]
            sampler.register(slot, SamplingParams(temperature=temperature), seed=slot * 7919 - 400, drawn=slot % 5)
        sampler._write_tables()
        sampler._slots = torch.randperm(n, generator=torch.Generator().manual_seed(2)).cuda()
    logits = torch.randn(n, vocab + 64, device="cuda").mul_(3).to(dtype)
    logits[:, vocab:] = 1e4  # Vocabulary padding must never be sampled.
    logits[5, :vocab] = -torch.inf
    logits[5, vocab // 2] = 0.0
    plain.fused = False
    (tokens, logprobs), (expected, _) = (sampler.draw(logits, sampler._slots) for sampler in (fused, plain))
    scaled = logits[:, :vocab].float() / plain._tables["temperature"][plain._slots][:, None]
    reference = scaled.double().log_softmax(-1).gather(1, tokens[:, None])[:, 0]

    assert tokens.min() >= 0 and tokens.max() < vocab
    assert tokens[5] == vocab // 2
    assert (tokens == expected).float().mean() >= 0.99  # A draw on the boundary between two tokens may select either.
    assert (logprobs.double() - reference).abs().max() < 2e-5
    assert torch.equal(fused._tables["draw"][:n], torch.tensor([slot % 5 + 1 for slot in range(n)], device="cuda"))


def test_the_sampling_kernel_follows_the_distribution() -> None:
    from megatron_rollout.kernels import sampling as sampling_kernels

    probabilities = torch.tensor([0.5, 0.25, 0.125, 0.0, 0.125], device="cuda")
    n = 40_000
    logits = probabilities.log().expand(n, 5).contiguous()
    tokens = torch.empty(n, dtype=torch.long, device="cuda")
    sampling_kernels.sample(
        logits,
        torch.arange(n, device="cuda"),
        torch.ones(n, device="cuda"),
        torch.zeros(n, dtype=torch.bool, device="cuda"),
        torch.arange(n, device="cuda"),
        torch.zeros(n, dtype=torch.long, device="cuda"),
        tokens,
        5,
    )
    shares = tokens.bincount(minlength=5) / n
    assert shares[3] == 0
    assert (shares - probabilities).abs().max() < 0.01


def test_sampling_with_gumbel_noise_finds_the_winner_among_all_chunks() -> None:
    draft_kernels.check_gumbel_bound("cuda")
    draft_kernels.check_gumbel_winners("cuda", sized(151_936, 18_992), rows=sized(600, 90))


@pytest.mark.parametrize(("vocab", "gumbel"), [(sized(151_936, 18_992), True), (5, True), (300, False)])
def test_the_suffix_tables_kernels_match_torch(vocab: int, gumbel: bool) -> None:
    draft_kernels.check_drafter("cuda", vocab, gumbel=gumbel, steps=sized(60, 12))


def test_logprobs_are_invariant_to_batch_and_dtype() -> None:
    from megatron_rollout.kernels.exact.logprobs import exact_logprobs

    torch.manual_seed(4)
    n, vocab = sized((2000, 151_936), (200, 18_992))
    logits = torch.randn(n, vocab, device="cuda").mul_(2).bfloat16()
    tokens, temperature = torch.randint(0, vocab, (n,), device="cuda"), torch.full((n,), 0.7, device="cuda")
    found = exact_logprobs(logits, tokens, temperature, vocab)
    assert torch.equal(exact_logprobs(logits.float(), tokens, temperature, vocab), found)
    for row in range(0, n, n // 20):
        at = slice(row, row + 1)
        assert torch.equal(exact_logprobs(logits[at], tokens[at], temperature[at], vocab), found[at])
    exact = (logits[:50].double() / 0.7).log_softmax(-1).gather(1, tokens[:50, None])[:, 0]
    assert (found[:50] - exact).abs().max() < 5e-6


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_training_logprobs_entropy_and_gradient_match_the_cpu(dtype: torch.dtype) -> None:
    from trainer_hooks.trainer.step.logprobs import token_logprobs_and_entropy

    torch.manual_seed(5)
    logits, targets = torch.randn(40, 151_936).mul_(3).to(dtype), torch.randint(0, 151_936, (40,))
    results = []
    for where in ("cpu", "cuda"):
        given = logits.to(where, copy=True).requires_grad_()
        logprobs, entropy = token_logprobs_and_entropy(given, targets.to(where), temperature=0.7)
        (gradient,) = torch.autograd.grad(logprobs.sum() + 0.1 * entropy.sum(), given)
        results.append([x.detach().cpu().float() for x in (logprobs, entropy, gradient)])
    for cpu, gpu in zip(*results, strict=True):
        torch.testing.assert_close(gpu, cpu, rtol=1e-2 if dtype == torch.bfloat16 else 1e-4, atol=1e-4)


def test_autograd_notices_that_the_kernel_has_overwritten_logits_which_it_still_needs() -> None:
    from trainer_hooks.trainer.step.logprobs import token_logprobs_and_entropy

    logits = torch.randn(4, 64, device="cuda", requires_grad=True).tanh()  # Its backward pass reads its result.
    logprobs, _ = token_logprobs_and_entropy(logits, torch.zeros(4, dtype=torch.long, device="cuda"))
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        logprobs.sum().backward()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_packed_rope_is_bitwise_equal_to_the_unfused_path(dtype: torch.dtype) -> None:
    from types import SimpleNamespace

    from megatron_rollout.model.layers.rope import _rotate_pack

    torch.manual_seed(6)
    half = torch.rand(512, 1, 1, 32, device="cuda") * 100
    frequencies, lengths = torch.cat((half, half), -1), [5, 300, 1, 94]
    bounds = torch.tensor([0, *lengths], device="cuda").cumsum(0).int()
    x = torch.randn(400, 6, 64, device="cuda", dtype=dtype, requires_grad=True)
    group = SimpleNamespace(size=lambda: 1, rank=lambda: 0)
    found = _rotate_pack(x, bounds, frequencies, cp_group=group)
    expected = torch.cat([unfused_rotary(part, frequencies[: len(part), 0]) for part in x.split(lengths)])
    assert torch.equal(found, expected)
    weights = torch.randn_like(found)
    gradients = [torch.autograd.grad(out, x, weights)[0].float() for out in (found, expected)]
    torch.testing.assert_close(*gradients, rtol=2e-2, atol=2e-2 if dtype == torch.bfloat16 else 1e-5)


@pytest.mark.parametrize("tokens", [1, 40, 700, 5000])
def test_moe_kernels_match_torch(tokens: int) -> None:
    check_experts(tokens, "cuda", torch.bfloat16, tolerance=0.02)


def check_experts(tokens: int, device: str, dtype: torch.dtype, *, tolerance: float) -> None:
    """Compare the MoE kernels with torch on a rank whose share of the 24 experts starts at 8."""
    from megatron_rollout.kernels.moe import choose, experts

    torch.manual_seed(0)
    x = torch.randn(tokens, 256, device=device, dtype=dtype)
    fc1, fc2 = (torch.randn(16, *shape, device=device).mul(0.05).to(dtype) for shape in ((208, 256), (256, 104)))
    logits = torch.randn(tokens, 24, device=device)
    scores, chosen = choose(logits, 4, sigmoid=False, normalized=True, bias=None, scale=2.0)
    best = logits.topk(4)
    assert torch.equal(chosen, best.indices)
    torch.testing.assert_close(scores, 2 * best.values.softmax(-1))
    expected = torch.zeros_like(x, dtype=torch.float32)
    for number, (into, out) in enumerate(zip(fc1.float(), fc2.float(), strict=True), 8):
        gate, up = (x.float() @ into.T).chunk(2, -1)
        expected += (torch.nn.functional.silu(gate) * up) @ out.T * (scores * (chosen == number)).sum(-1, keepdim=True)
    found = experts(x, scores, chosen, fc1, fc2, 8).float()
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)


@pytest.mark.real_gpu("a CUDA library", "FlashAttention 4")
def test_flash_attention_equals_torch() -> None:
    cute = pytest.importorskip("flash_attn.cute", reason="flash-attn 4 is not installed")

    def attend(q, k, v, lengths, table, cu_q, longest):
        common = dict(max_seqlen_k=1024, seqused_k=lengths, page_table=table, causal=True, num_splits=1)
        return cute.flash_attn_varlen_func(q, k, v, cu_seqlens_q=cu_q, max_seqlen_q=longest, **common)[0]

    steps = torch.arange(6, device="cuda", dtype=torch.int32)
    check_paged_attention(
        decode=lambda q, k, v, lengths, table: attend(q[:, 0], k, v, lengths, table, steps, 1)[:, None],
        prefill=lambda q, k, v, lengths, table, cu_q, cu_k: attend(q, k, v, lengths, table, cu_q, 256),
    )


def test_filtered_rows_match_torch_and_non_finite_logits_are_noticed() -> None:
    from generation_kernels import check_filters, check_non_finite_logits

    check_filters("cuda")
    check_non_finite_logits("cuda")
