"""Memory-efficient token logprobs and entropy over a tensor-parallel vocabulary.

megatron-core's vocab-parallel cross-entropy has no temperature or entropy, and stores a float32 softmax for the backward
pass. This version recomputes the softmax from the logits, and all-reduces only a few numbers per token.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.distributed import ProcessGroup

from megatron_rollout.types import GREEDY_BELOW

#: A finite substitute for log(0), because 0 * -inf would be NaN.
_LOG_ZERO = -1.0e4
#: The number of logits per chunk on the CPU.
_AT_ONCE = 2**24


def token_logprobs_and_entropy(
    logits: Tensor,
    targets: Tensor,
    *,
    temperature: float = 1.0,
    group: ProcessGroup | None = None,
    invariant: bool = False,
) -> tuple[Tensor, Tensor]:
    """Compute the differentiable logprob of each target and the entropy of softmax(logits / temperature).

    Args:
        logits: [N, V / TP], in any float dtype. The backward pass overwrites them with their gradient.
        targets: int64 [N].
        temperature: The sampling temperature. With 0 (greedy), the logits are not scaled.
        group: The TP group that shards the vocabulary. All its ranks must make this call and compute the same loss.
        invariant: Use the rollout's batch-invariant kernel.

    Returns:
        (logprobs, entropy), each [N] in nats and at least float32, identical on all ranks of `group`.
    """
    divisor = temperature if temperature >= GREEDY_BELOW else 1.0
    exact = None
    if invariant:
        from megatron_rollout.kernels.exact.logprobs import exact_logprobs

        vocab_size = logits.shape[1] * (1 if group is None else group.size())
        divisors = torch.full(targets.shape, divisor, dtype=torch.float32, device=logits.device)
        exact = exact_logprobs(logits.detach(), targets, divisors, vocab_size, group=group)
    return _TokenScores.apply(logits, targets, divisor, group, exact)


class _TokenScores(torch.autograd.Function):
    """With x = logits / divisor, log Z = logsumexp(x), p = exp(x - log Z), H = log Z - sum(p x):

    d logp[y] / d x_j = [j = y] - p_j;    d H / d x_j = -p_j (log p_j + H).

    If `exact` is given, the forward pass returns it as the logprobs.
    """

    @staticmethod
    def forward(
        ctx: Any, logits: Tensor, targets: Tensor, divisor: float, group: ProcessGroup | None, exact: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        column = targets if group is None else targets - group.rank() * logits.shape[1]
        elsewhere = (column < 0) | (column >= logits.shape[1])
        column = column.masked_fill(elsewhere, -1)
        peak, sums = _sums(logits, column, divisor)
        if group is not None:
            local_peak = peak.clone()
            dist.all_reduce(peak, op=dist.ReduceOp.MAX, group=group)
            shift = (local_peak - peak).clamp_min_(_LOG_ZERO)
            sums[1] = (sums[1] + shift).masked_fill_(elsewhere, 0)
            sums[2] = (sums[2] + shift * sums[0]) * shift.exp()
            sums[0] *= shift.exp()
            dist.all_reduce(sums, group=group)
        log_sum = sums[0].log()
        entropy = log_sum - sums[2] / sums[0]
        ctx.save_for_backward(logits, column, peak + log_sum, entropy)
        ctx.divisor = divisor
        return sums[1] - log_sum if exact is None else exact, entropy

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_logprobs: Tensor, grad_entropy: Tensor) -> tuple[Tensor, None, None, None, None]:
        logits, column, log_z, entropy = ctx.saved_tensors
        _to_gradient_(logits, column, log_z, entropy, grad_logprobs, grad_entropy, ctx.divisor)
        return logits, None, None, None, None


def _sums(logits: Tensor, column: Tensor, divisor: float) -> tuple[Tensor, Tensor]:
    """Reduce each row of x = logits / divisor, with z = x - max(x).

    Returns:
        max(x) as [N], and (sum(exp(z)), z[column], sum(exp(z) * z)) as [3, N]. z[column] is undefined where `column` is
            -1, which marks a target on another rank.
    """
    if logits.is_cuda:
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        return logprobs_kernels.score_sums(logits, column, divisor, _LOG_ZERO)
    chunks = []
    for at in _slices(logits):
        z = logits[at].to(torch.promote_types(logits.dtype, torch.float32)).div(divisor)
        peak = z.amax(-1)
        z.sub_(peak[:, None])
        e = z.exp()
        chosen = z.gather(-1, column[at].clamp(min=0)[:, None])[:, 0]
        chunks.append(torch.stack([peak, e.sum(-1), chosen, e.mul_(z.clamp_min_(_LOG_ZERO)).sum(-1)]))
    peak, *sums = torch.cat(chunks, 1)
    return peak, torch.stack(sums)


def _to_gradient_(
    logits: Tensor, column: Tensor, log_z: Tensor, entropy: Tensor, g: Tensor, h: Tensor, divisor: float
) -> None:
    """Overwrite each row of logits with the gradient of g * logprob + h * entropy."""
    if logits.is_cuda:
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        logprobs_kernels.score_gradient_(logits, column, log_z, entropy, g, h, divisor, _LOG_ZERO)
        torch.autograd.graph.increment_version(logits)  # Autograd cannot see that a kernel has written them.
        return
    for at in _slices(logits):
        log_p = logits[at].to(log_z.dtype).div(divisor).sub_(log_z[at, None])
        p = log_p.exp()
        d = log_p.clamp_min_(_LOG_ZERO).add_(entropy[at, None]).mul_(h[at, None]).add_(g[at, None]).mul_(p).neg_()
        d.scatter_add_(-1, column[at, None].clamp(min=0), (g[at] * (column[at] >= 0))[:, None])
        logits[at] = d.div_(divisor)


def _slices(logits: Tensor) -> list[slice]:
    rows = max(1, _AT_ONCE // logits.shape[1])
    return [slice(start, start + rows) for start in range(0, max(1, logits.shape[0]), rows)]
