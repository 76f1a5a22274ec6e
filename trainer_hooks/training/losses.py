"""Policy and value losses that do not depend on how a step is cut into micro-batches, context-parallel ranks and cells.

Every loss is sum(weight · loss of the token), and the weights carry the GLOBAL normalisation of the step
(`loss_weights`). So are the metrics: whatever has the weights in it is already divided, and SUM over micro-batches,
context-parallel ranks and cells (not over tensor-parallel ranks, which compute the same) gives the number of the
whole step. A rank without tokens adds an exact zero, with a graph that backward can go through.

All per-token tensors of one call have one shape, in predictor positions (see `megatron_rollout.packing`); what stands
where the weight is 0 (prompt, padding, tool tokens) is never looked at and may be anything, NaN included.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.distributed import ProcessGroup

from megatron_rollout.types import GREEDY_BELOW

KL_LOSS_TYPES = ("k1", "k2", "k3", "low_var_kl")

#: Bound on |log ratio| before exp(): e^20 is past every clip range, and exp() of more can become inf and its gradient
#: NaN.
_LOG_RATIO_BOUND = 20.0
#: `low_var_kl` is k3 bounded per token.
_LOW_VAR_KL_BOUND = 10.0

Metrics = dict[str, Tensor]


@dataclass(frozen=True)
class PolicyLossConfig:
    """Options of the policy loss, named as on the command line.

    eps_clip, eps_clip_high: the ratio is clipped to [1 - eps_clip, 1 + eps_clip_high]; the latter defaults to the
    former. eps_clip_c: dual clip, a bound > 1 on ratio · |advantage| where the advantage is negative; None: off.
    kl_loss_coef, kl_loss_type: penalty towards the reference, one of KL_LOSS_TYPES. entropy_coef: bonus. use_tis,
    tis_clip, tis_clip_low: weight each token by exp(old - rollout logprob), truncated to [low, clip].
    """

    eps_clip: float = 0.2
    eps_clip_high: float | None = None
    eps_clip_c: float | None = None
    kl_loss_coef: float = 0.0
    kl_loss_type: str = "k1"
    entropy_coef: float = 0.0
    use_tis: bool = False
    tis_clip: float = 2.0
    tis_clip_low: float = 0.0


def loss_weights(
    loss_masks: Sequence[Tensor | Sequence[float]],
    *,
    calculate_per_token_loss: bool,
    global_tokens: float = 0,
    global_rollouts: float = 0,
    rollout_mask_sums: Sequence[float] = (),
    dtype: torch.dtype = torch.float32,
) -> list[Tensor]:
    """Weight of each response token in the loss of the step: one [R] per sample.

    Token mean (calculate_per_token_loss): mask / global_tokens, the mask total of all samples of the step in all cells.
    Rollout mean: mask / (rollout_mask_sums[i] · global_rollouts): the mean over the tokens of the sample's whole
    rollout (all its segments, wherever they are), then over the rollouts of the step. A rollout without a token that
    counts adds nothing and still counts as one.
    """
    weights = []
    for i, loss_mask in enumerate(loss_masks):
        mask = torch.as_tensor(loss_mask, dtype=dtype)
        if mask.any():
            mask = mask / (global_tokens if calculate_per_token_loss else rollout_mask_sums[i] * global_rollouts)
        weights.append(mask)
    return weights


def approx_kl(logprobs: Tensor, base_logprobs: Tensor, kl_loss_type: str) -> Tensor:
    """Per-token estimate of KL(policy ‖ base) from tokens of the policy (Schulman, "Approximating KL divergence").

    With d = logprobs - base: k1 = d; k2 = d²/2; k3 = exp(-d) - 1 + d; low_var_kl = k3, at most 10 per token.
    """
    d = logprobs - base_logprobs
    if kl_loss_type == "k1":
        return d
    if kl_loss_type == "k2":
        return d.square() / 2
    d = d.clamp(-_LOG_RATIO_BOUND, _LOG_RATIO_BOUND)
    kl = torch.expm1(-d) + d
    return kl.clamp(max=_LOW_VAR_KL_BOUND) if kl_loss_type == "low_var_kl" else kl


def policy_loss(
    logprobs: Tensor,
    old_logprobs: Tensor,
    advantages: Tensor,
    weights: Tensor,
    config: PolicyLossConfig,
    *,
    ref_logprobs: Tensor | None = None,
    entropy: Tensor | None = None,
    rollout_logprobs: Tensor | None = None,
) -> tuple[Tensor, Metrics]:
    """Clipped surrogate of PPO (Schulman et al. 2017, eq. 7), dual clip (Ye et al. 2020, eq. 5), KL, entropy.

    Tensors [...] of one shape. logprobs carries the gradient, and entropy if entropy_coef > 0. ref_logprobs is needed
    for kl_loss_coef > 0, entropy for entropy_coef > 0, rollout_logprobs for use_tis; given without, they only give
    metrics.

    Returns the scalar loss and metrics (detached, additive): loss, pg_loss, pg_clipfrac, ppo_kl, and with their inputs
    kl_loss, entropy_loss, tis, tis_clipfrac, train_rollout_logprob_abs_diff, train_rollout_kl. Raises ValueError on a
    missing input.
    """
    needed = {
        "ref_logprobs (for --kl-loss-coef > 0)": ref_logprobs is None and config.kl_loss_coef > 0,
        "entropy (for --entropy-coef > 0)": entropy is None and config.entropy_coef > 0,
        "rollout_logprobs (for --use-tis)": rollout_logprobs is None and config.use_tis,
    }
    if any(needed.values()):
        raise ValueError(f"the policy loss needs {', '.join(name for name, missing in needed.items() if missing)}")
    live = weights != 0
    lp, old, adv = (_where(live, x) for x in (logprobs, old_logprobs.detach(), advantages.detach()))

    log_ratio = lp - old
    ratio = log_ratio.clamp(-_LOG_RATIO_BOUND, _LOG_RATIO_BOUND).exp()
    high = config.eps_clip if config.eps_clip_high is None else config.eps_clip_high
    unclipped = -adv * ratio
    clipped = -adv * ratio.clamp(1 - config.eps_clip, 1 + high)
    per_token = torch.maximum(unclipped, clipped)
    if config.eps_clip_c is not None:
        per_token = torch.where(adv < 0, torch.minimum(per_token, -config.eps_clip_c * adv), per_token)
    metrics = {"pg_clipfrac": _sum(weights, clipped > unclipped), "ppo_kl": _sum(weights, -log_ratio)}

    if rollout_logprobs is not None:
        rollout = _where(live, rollout_logprobs.detach())
        metrics["train_rollout_logprob_abs_diff"] = _sum(weights, (old - rollout).abs())
        # KL(rollout ‖ train): the tokens are the rollout's
        metrics["train_rollout_kl"] = _sum(weights, approx_kl(rollout, old, "k3"))
        if config.use_tis:
            importance = (old - rollout).clamp(-_LOG_RATIO_BOUND, _LOG_RATIO_BOUND).exp()
            truncated = importance.clamp(config.tis_clip_low, config.tis_clip)
            per_token = per_token * truncated
            metrics |= {"tis": _sum(weights, importance), "tis_clipfrac": _sum(weights, truncated != importance)}
    loss = (weights * per_token).sum()
    metrics["pg_loss"] = loss.detach()
    if entropy is not None:
        entropy_loss = (weights * _where(live, entropy)).sum()
        metrics["entropy_loss"] = entropy_loss.detach()
        if config.entropy_coef > 0:
            loss = loss - config.entropy_coef * entropy_loss
    if ref_logprobs is not None:
        kl_loss = (weights * approx_kl(lp, _where(live, ref_logprobs.detach()), config.kl_loss_type)).sum()
        metrics["kl_loss"] = kl_loss.detach()
        if config.kl_loss_coef > 0:
            loss = loss + config.kl_loss_coef * kl_loss
    return loss, {"loss": loss.detach().clone(), **metrics}


def value_loss(
    values: Tensor, old_values: Tensor, returns: Tensor, weights: Tensor, *, value_clip: float = 0.2
) -> tuple[Tensor, Metrics]:
    """0.5 · sum of weight · max((v - return)², (clip(v, old ± value_clip) - return)²).

    Tensors [...] of one shape; values carries the gradient. Micro-batch losses are summed, never averaged: the
    weights are already global. Metrics (detached, additive): value_loss, value_clipfrac, value_mean.
    """
    live = weights != 0
    v, old, ret = (_where(live, x) for x in (values, old_values.detach(), returns.detach()))
    error = (v - ret).square()
    # Where nothing is clipped the two errors are the same number, and max() would split the gradient between them.
    clipped = (old + (v - old).clamp(-value_clip, value_clip) - ret).square()
    clipped_share = ((v - old).abs() > value_clip) & (clipped > error)
    error = torch.where(clipped_share, clipped, error)
    loss = 0.5 * (weights * error).sum()
    metrics = {
        "value_loss": loss.detach().clone(),
        "value_clipfrac": _sum(weights, clipped_share),
        "value_mean": _sum(weights, v),
    }
    return loss, metrics


def _where(live: Tensor, x: Tensor) -> Tensor:
    """x where it counts, else 0: also keeps a NaN out of the gradient, which a product with a zero weight does not."""
    return torch.where(live, x, x.new_zeros(()))


def _sum(weights: Tensor, x: Tensor) -> Tensor:
    return (weights * x.detach()).sum()


# -- logprobs and entropy -----------------------------------------------------------------------------------------------

# megatron-core's own vocab-parallel cross entropy knows no temperature and no entropy, and keeps a full float32 softmax for
# the backward pass. Here the softmax is recomputed from the logits, which autograd holds anyway: by one kernel each way on a
# GPU, a few rows at a time on the CPU. Two all-reduces of a few numbers a token cross the tensor-parallel group.

#: exp() of this is 0 in every dtype, and 0 times it is 0 (with -inf it would be NaN).
_LOG_ZERO = -1.0e4
#: Logits that the CPU works on at a time.
_AT_ONCE = 2**24


def token_logprobs_and_entropy(
    logits: Tensor,
    targets: Tensor,
    *,
    temperature: float = 1.0,
    group: ProcessGroup | None = None,
    invariant: bool = False,
) -> tuple[Tensor, Tensor]:
    """Logprob of each target and entropy of its distribution softmax(logits / temperature), both differentiable. With
    temperature 0 (greedy) the logits are not divided.

    logits: [N, V / TP], any float dtype; rank r of `group` holds the r-th part of the vocabulary (None: all of it). The
    backward pass writes their gradient over them. targets: int64 [N]. invariant: the logprobs have the bits of the
    rollout's, see `make_invariant` (one rank holds the whole vocabulary then).

    Returns [N] each, in nats, float32 (float64 for float64 logits), equal on all ranks of the group. The gradient is that
    of a loss which every rank of the group computes alike, as in Megatron. Collective over `group`.
    """
    divisor = temperature if temperature >= GREEDY_BELOW else 1.0
    exact = None
    if invariant:
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        divisors = torch.full(targets.shape, divisor, dtype=torch.float32, device=logits.device)
        exact = logprobs_kernels.logprobs(logits.detach(), targets, divisors, logits.shape[1])
    logprobs, entropy = _TokenScores.apply(logits, targets, divisor, group, exact)
    return logprobs, entropy


class _TokenScores(torch.autograd.Function):
    """With x = logits / divisor, log Z = logsumexp(x), p = exp(x - log Z), H = log Z - sum(p x):

    d logp[y] / d x_j = [j = y] - p_j;    d H / d x_j = -p_j (log p_j + H).

    exact: the logprobs, if they were computed otherwise.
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
            own = peak.clone()
            dist.all_reduce(peak, op=dist.ReduceOp.MAX, group=group)
            fall = (own - peak).clamp_min_(_LOG_ZERO)
            sums[1] = (sums[1] + fall).masked_fill_(elsewhere, 0)
            sums[2] = (sums[2] + fall * sums[0]) * fall.exp()
            sums[0] *= fall.exp()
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
    """Of x = logits / divisor and z = x - max(x), in each row: max(x) [N], and [3, N]: sum of exp(z), z[column], sum of
    exp(z) z. column: -1 where another rank has it, z is anything then."""
    if logits.is_cuda:
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        return logprobs_kernels.score_sums(logits, column, divisor, _LOG_ZERO)
    found = []
    for at in _slices(logits):
        z = logits[at].to(torch.promote_types(logits.dtype, torch.float32)).div(divisor)
        peak = z.amax(-1)
        z.sub_(peak[:, None])
        e = z.exp()
        chosen = z.gather(-1, column[at].clamp(min=0)[:, None])[:, 0]
        found.append(torch.stack([peak, e.sum(-1), chosen, e.mul_(z.clamp_min_(_LOG_ZERO)).sum(-1)]))
    peak, *sums = torch.cat(found, 1)
    return peak, torch.stack(sums)


def _to_gradient_(
    logits: Tensor, column: Tensor, log_z: Tensor, entropy: Tensor, g: Tensor, h: Tensor, divisor: float
) -> None:
    """Write g · d logprob + h · d entropy of each row over its logits."""
    if logits.is_cuda:
        from megatron_rollout.kernels import logprobs as logprobs_kernels

        logprobs_kernels.score_gradient_(logits, column, log_z, entropy, g, h, divisor, _LOG_ZERO)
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
