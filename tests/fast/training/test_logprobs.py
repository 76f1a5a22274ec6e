"""Token logprobs and entropy against torch's own log_softmax, whole and split over tensor-parallel ranks."""

from __future__ import annotations

import math

import pytest
import torch
from dist_utils import run_ranks
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from trainer_hooks.trainer.step import logprobs as scores


def token_logprobs_and_entropy(logits, targets, **options):
    """Call the function on a copy, because its backward pass overwrites the logits."""
    return scores.token_logprobs_and_entropy(logits.clone(), targets, **options)


def token_logprobs(logits, targets, **options):
    return token_logprobs_and_entropy(logits, targets, **options)[0]


@pytest.fixture
def few_at_once(monkeypatch):
    """Force the CPU path to use several chunks."""
    monkeypatch.setattr(scores, "_AT_ONCE", 24)


def reference(logits, targets, temperature):
    """Compute the reference with plain autograd, in the dtype of the logits."""
    log_p = torch.log_softmax(logits / (temperature or 1.0), -1)
    finite = torch.where(log_p > -math.inf, log_p, 0.0)
    return log_p.gather(-1, targets.unsqueeze(-1)).squeeze(-1), -(log_p.exp() * finite).sum(-1)


@pytest.mark.parametrize("target", [0, 1, 2])
def test_logprob_under_the_sampling_temperature(target):
    logits = torch.tensor([[2.0, 1.0, 0.0]])
    targets = torch.tensor([target])
    expected = torch.log_softmax(logits / 0.6, -1)[0, target]
    assert abs(token_logprobs(logits, targets, temperature=0.6) - expected) <= 1e-6
    raw = torch.log_softmax(logits, -1)[0, target]
    assert abs(token_logprobs(logits, targets) - raw) <= 1e-6
    assert abs(raw - expected) > 0.1 or target == 1


def test_temperature_zero_gives_unscaled_logprobs():
    logits, targets = torch.randn(4, 9), torch.arange(4)
    assert torch.equal(token_logprobs(logits, targets, temperature=0), token_logprobs(logits, targets, temperature=1))
    assert token_logprobs(logits, targets, temperature=0).isfinite().all()


@pytest.mark.usefixtures("few_at_once")
@settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.integers(0, 9),
    st.integers(1, 12),
    st.sampled_from([0.0, 0.6, 1.0, 1.3]),
    st.integers(0, 2**31 - 1),
)
def test_values_and_gradients_equal_plain_autograd(n, vocab, temperature, seed):
    g = torch.Generator().manual_seed(seed)
    logits = (torch.randn(n, vocab, generator=g, dtype=torch.float64) * 5).requires_grad_()
    targets = torch.randint(0, vocab, (n,), generator=g)
    a, b = torch.randn(2, n, generator=g, dtype=torch.float64)
    logprobs, entropy = token_logprobs_and_entropy(logits, targets, temperature=temperature)
    expected_logprobs, expected_entropy = reference(logits, targets, temperature)
    torch.testing.assert_close(logprobs, expected_logprobs, rtol=1e-10, atol=1e-10)
    torch.testing.assert_close(entropy, expected_entropy, rtol=1e-10, atol=1e-10)
    (grad,) = torch.autograd.grad((a * logprobs + b * entropy).sum(), logits)
    (expected,) = torch.autograd.grad((a * expected_logprobs + b * expected_entropy).sum(), logits)
    torch.testing.assert_close(grad, expected, rtol=1e-9, atol=1e-10)
    only = token_logprobs(logits, targets, temperature=temperature)
    (grad,) = torch.autograd.grad((a * only).sum(), logits)
    (expected,) = torch.autograd.grad((a * reference(logits, targets, temperature)[0]).sum(), logits)
    torch.testing.assert_close(grad, expected, rtol=1e-9, atol=1e-10)


def _further_case(seed, dtype=torch.float64):
    """Half of the rows have their target among the further tokens."""
    g = torch.Generator().manual_seed(seed)
    logits = (torch.randn(10, 16, generator=g, dtype=torch.float64) * 3).to(dtype)
    order = torch.rand(10, 16, generator=g).argsort(-1)
    targets = torch.where(torch.arange(10) % 2 == 0, order[:, 1], order[:, -1])
    return logits, targets, order[:, :4], torch.randn(10, 6, generator=g, dtype=torch.float64)


def _further_reference(logits, targets, further, weights):
    logits = logits.double().requires_grad_()
    others = torch.log_softmax(logits / 0.6, -1).gather(-1, further)
    values = torch.cat([torch.stack(reference(logits, targets, 0.6), 1), others], 1)
    return values.detach(), *torch.autograd.grad((weights * values).sum(), logits)


def _further_scores(logits, targets, further, weights, group=None):
    logits = logits.clone().requires_grad_()
    *own, others = scores.scores_with_further_tokens(logits.clone(), targets, further, temperature=0.6, group=group)
    values = torch.cat([torch.stack(own, 1), others], 1)
    return values.detach(), *torch.autograd.grad((weights * values).sum(), logits)


@pytest.mark.usefixtures("few_at_once")
@pytest.mark.parametrize("seed", range(3))
def test_the_logprobs_of_further_tokens_and_their_gradient_equal_plain_autograd(seed):
    case = _further_case(seed)
    torch.testing.assert_close(_further_scores(*case), _further_reference(*case), rtol=1e-9, atol=1e-10)


def test_the_gradient_of_further_tokens_is_rounded_once():
    case = _further_case(0, torch.bfloat16)
    torch.testing.assert_close(_further_scores(*case)[1].double(), _further_reference(*case)[1], rtol=2**-8, atol=1e-6)


def _further_in_parallel(rank, world):
    logits, *rest = _further_case(0)
    return _further_scores(logits.chunk(world, -1)[rank], *rest, group=torch.distributed.group.WORLD)


@pytest.mark.timeout(300)
def test_further_tokens_on_two_ranks_equal_plain_autograd():
    values, gradients = zip(*run_ranks(_further_in_parallel, 2, timeout=240), strict=True)
    expected, gradient = _further_reference(*_further_case(0))
    torch.testing.assert_close((*values, torch.cat(gradients, -1)), (expected, expected, gradient))


def test_bfloat16_logits_give_float32_results_and_an_in_place_gradient():
    logits = torch.randn(6, 11, dtype=torch.bfloat16)
    before, targets = logits.clone().requires_grad_(), torch.randint(0, 11, (6,))
    given = logits.requires_grad_()
    logprobs, _ = scores.token_logprobs_and_entropy(given, targets, temperature=0.7)
    expected = reference(before.float(), targets, 0.7)[0]
    assert logprobs.dtype == torch.float32
    torch.testing.assert_close(logprobs, expected, rtol=1e-5, atol=1e-5)
    (grad,) = torch.autograd.grad(logprobs.sum(), given)
    assert grad.dtype == torch.bfloat16 and grad.data_ptr() == logits.data_ptr()
    torch.testing.assert_close(grad, torch.autograd.grad(expected.sum(), before)[0], rtol=1e-2, atol=1e-3)


def test_logits_of_minus_infinity_keep_entropy_and_gradient_finite():
    """Logits of -inf have probability 0, and entropy and gradients stay finite."""
    logits = torch.tensor([[0.0, -math.inf, -math.inf], [1.0, 2.0, -math.inf]], requires_grad=True)
    logprobs, entropy = token_logprobs_and_entropy(logits, torch.tensor([0, 1]), temperature=0.6)
    torch.testing.assert_close(logprobs, torch.tensor([0.0, torch.log_softmax(torch.tensor([1.0, 2.0]) / 0.6, 0)[1]]))
    assert entropy[0] == 0 and entropy.isfinite().all()
    (logprobs.sum() + entropy.sum()).backward()
    assert logits.grad.isfinite().all()


def test_no_second_copy_of_the_logits_is_kept():
    """Besides the logits, the forward pass saves only a few numbers per token."""
    logits = torch.randn(64, 4096, requires_grad=True)
    saved: list[torch.Tensor] = []

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        saved.append(tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda t: t):
        scores.token_logprobs_and_entropy(logits, torch.zeros(64, dtype=torch.long))
    extra = sum(t.numel() for t in saved if t.untyped_storage().data_ptr() != logits.untyped_storage().data_ptr())
    assert any(t.untyped_storage().data_ptr() == logits.untyped_storage().data_ptr() for t in saved)
    assert extra <= 4 * 64


def _vocab_parallel_case():
    """Build the case from a seed on each rank, because unpickling its tensors would take seconds."""
    g = torch.Generator().manual_seed(0)
    logits, weights = (torch.randn(n, width, generator=g, dtype=torch.float64) for n, width in ((10, 16), (2, 10)))
    return torch.randint(0, 16, (10,), generator=g), logits, weights


def _vocab_parallel(rank, world):
    import torch.distributed as dist

    targets, logits, weights = _vocab_parallel_case()
    part = logits.chunk(world, -1)[rank].clone().requires_grad_()
    logprobs, entropy = token_logprobs_and_entropy(part, targets, temperature=0.6, group=dist.group.WORLD)
    (weights[0] * logprobs + weights[1] * entropy).sum().backward()
    none = part[:0].detach().requires_grad_()
    token_logprobs(none, targets[:0], group=dist.group.WORLD).sum().backward()
    return logprobs.detach(), entropy.detach(), part.grad, tuple(none.grad.shape)


@pytest.mark.timeout(300)
def test_vocab_parallel_matches_the_unsharded_result():
    targets, logits, weights = _vocab_parallel_case()
    results = run_ranks(_vocab_parallel, 2, timeout=240)
    whole = logits.clone().requires_grad_()
    expected = token_logprobs_and_entropy(whole, targets, temperature=0.6)
    (weights[0] * expected[0] + weights[1] * expected[1]).sum().backward()
    for logprobs, entropy, _, empty in results:
        torch.testing.assert_close((logprobs, entropy), tuple(x.detach() for x in expected))
        assert empty == (0, 8)
    torch.testing.assert_close(torch.cat([r[2] for r in results], -1), whole.grad)
