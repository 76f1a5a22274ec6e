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
    divisor = _divisor(temperature)
    exact = None
    if invariant:
        from megatron_rollout.kernels.exact.logprobs import exact_logprobs

        vocab_size = logits.shape[1] * (1 if group is None else group.size())
        divisors = torch.full(targets.shape, divisor, dtype=torch.float32, device=logits.device)
        exact = exact_logprobs(logits.detach(), targets, divisors, vocab_size, group=group)
    logprobs, entropy, _ = _TokenScores.apply(logits, targets, divisor, group, exact, None)
    return logprobs, entropy


def scores_with_further_tokens(
    logits: Tensor, targets: Tensor, further: Tensor | None, *, temperature: float, group: ProcessGroup | None
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the results of `token_logprobs_and_entropy`, and the differentiable logprobs [N, k] of `further` tokens.

    `further` is int64 [N, k], or None for k = 0. A row may repeat a token only if those logprobs get no gradient.
    """
    scores: tuple[Tensor, Tensor, Tensor]
    scores = _TokenScores.apply(logits, targets, _divisor(temperature), group, None, further)
    return scores


def _divisor(temperature: float) -> float:
    return temperature if temperature >= GREEDY_BELOW else 1.0


class _TokenScores(torch.autograd.Function):
    """With x = logits / divisor, log Z = logsumexp(x), p = exp(x - log Z), H = log Z - sum(p x):

    d logp[y] / d x_j = [j = y] - p_j;    d H / d x_j = -p_j (log p_j + H).

    If `exact` is given, the forward pass returns it as the logprobs.
    """

    @staticmethod
    def forward(
        ctx: Any,
        logits: Tensor,
        targets: Tensor,
        divisor: float,
        group: ProcessGroup | None,
        exact: Tensor | None,
        further: Tensor | None,
    ) -> tuple[Tensor, Tensor, Tensor]:
        column = _local_columns(targets, logits, group)
        elsewhere = column < 0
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
        log_z, logprobs = peak + log_sum, sums[1] - log_sum
        columns, further_logprobs = None, log_z.new_empty(len(log_z), 0)
        if further is not None:
            columns = _local_columns(further, logits, group)
            chosen = logits.gather(-1, columns.clamp(min=0)).to(log_z.dtype).masked_fill_(columns < 0, 0)
            if group is not None:
                dist.all_reduce(chosen, group=group)
            further_logprobs = chosen / divisor - log_z[:, None]
        ctx.save_for_backward(logits, column, log_z, entropy, columns, logprobs, further_logprobs)
        ctx.divisor = divisor
        return logprobs if exact is None else exact, entropy, further_logprobs

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, g: Tensor, h: Tensor, g_further: Tensor) -> tuple[Tensor | None, ...]:
        logits, column, log_z, entropy, columns, logprobs, further_logprobs = ctx.saved_tensors
        g_all = g if columns is None else g + g_further.sum(-1)
        _to_gradient_(logits, column, log_z, entropy, g_all, h, ctx.divisor)
        if columns is not None:  # That is right for all other tokens. These are written anew, so they are rounded once.
            own = g_further + g[:, None] * (columns == column[:, None])
            for at, log_p, direct in (
                (column[:, None], logprobs[:, None], g[:, None]),
                (columns, further_logprobs, own),
            ):
                shared = log_p.exp() * (g_all[:, None] + h[:, None] * (log_p.clamp_min(_LOG_ZERO) + entropy[:, None]))
                rows, slots = (at >= 0).nonzero(as_tuple=True)
                logits[rows, at[rows, slots]] = ((direct - shared)[rows, slots] / ctx.divisor).to(logits.dtype)
        return logits, None, None, None, None, None


def _local_columns(tokens: Tensor, logits: Tensor, group: ProcessGroup | None) -> Tensor:
    """Return the tokens' columns in this rank's `logits`, with -1 for those of another rank."""
    columns = tokens if group is None else tokens - group.rank() * logits.shape[1]
    return columns.masked_fill((columns < 0) | (columns >= logits.shape[1]), -1)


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
