"""Policy and value losses that do not depend on the split into micro-batches, context-parallel ranks and cells.

Every loss is sum(weight * token loss), where the weights from `loss_weights` contain the step's global normalization.
Losses and metrics are therefore *additive*: their sum over micro-batches, CP ranks and cells is the value for the whole
step. A rank without tokens contributes an exact, differentiable zero.

All per-token tensors in a call have the same shape and use predictor positions (see `megatron_rollout.sharding.packing`).
Positions with weight 0 are ignored, even if they contain NaN.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

KL_LOSS_TYPES = ("k1", "k2", "k3", "low_var_kl")

#: Bound on |log ratio| before exp(). e^20 exceeds every clip range, and larger values can overflow to NaN gradients.
_LOG_RATIO_BOUND = 20.0
#: `low_var_kl` is k3 bounded per token.
_LOW_VAR_KL_BOUND = 10.0

Metrics = dict[str, Tensor]


@dataclass(frozen=True)
class PolicyLossConfig:
    """Options of the policy loss, named as on the command line.

    Attributes:
        eps_clip: The ratio is clipped below at 1 - eps_clip.
        eps_clip_high: The ratio is clipped above at 1 + eps_clip_high. The default is `eps_clip`.
        eps_clip_c: Dual clip: the maximum ratio for negative advantages, or None.
        kl_loss_coef: Weight of the KL to the reference.
        kl_loss_type: One of `KL_LOSS_TYPES`. The gradient of k1 does not depend on the reference, so it suits no loss.
        entropy_coef: Weight of the entropy bonus.
        use_tis: Truncated importance sampling (TIS): weight tokens by exp(old logprob - rollout logprob).
        tis_clip, tis_clip_low: The maximum and the minimum TIS weight.
        use_rollout_logprobs: The old logprobs are the rollout's, so the mismatch is measured on the current ones.
    """

    eps_clip: float = 0.2
    eps_clip_high: float | None = None
    eps_clip_c: float | None = None
    kl_loss_coef: float = 0.0
    kl_loss_type: str = "low_var_kl"
    entropy_coef: float = 0.0
    use_tis: bool = False
    tis_clip: float = 2.0
    tis_clip_low: float = 0.0
    use_rollout_logprobs: bool = False


def loss_weights(
    loss_masks: Sequence[Tensor | Sequence[float]],
    *,
    calculate_per_token_loss: bool,
    global_tokens: float = 0,
    global_rollouts: float = 0,
    rollout_mask_sums: Sequence[float] = (),
    dtype: torch.dtype = torch.float32,
) -> list[Tensor]:
    """Return the weight of each response token in the step's loss, [R] per sample.

    Args:
        calculate_per_token_loss: Average over all tokens. Otherwise, average within each rollout and then over
            rollouts.
        global_tokens: The sum of the step's loss masks across all cells.
        global_rollouts: Number of rollouts in the step, including fully masked ones.
        rollout_mask_sums: For each sample, the mask sum over all segments of its rollout.
    """
    weights = []
    for i, loss_mask in enumerate(loss_masks):
        mask = torch.as_tensor(loss_mask, dtype=dtype)
        if mask.any():
            mask = mask / (global_tokens if calculate_per_token_loss else rollout_mask_sums[i] * global_rollouts)
        weights.append(mask)
    return weights


def approx_kl(logprobs: Tensor, base_logprobs: Tensor, kl_loss_type: str) -> Tensor:
    """Estimate KL(policy ‖ base) per token (Schulman, "Approximating KL divergence").

    Args:
        logprobs: The policy's logprobs of tokens that it sampled.
        base_logprobs: The base model's logprobs of the same tokens, with the same shape.
        kl_loss_type: With d = logprobs - base_logprobs, "k1" is d, "k2" is d²/2, "k3" is exp(-d) - 1 + d, and
            "low_var_kl" is k3 capped at 10.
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
    """Compute PPO's clipped loss (Schulman et al. 2017, eq. 7) with dual clip (Ye et al. 2020, eq. 5), KL and entropy.

    Args:
        logprobs: The current policy's logprobs, with gradient.
        old_logprobs: The logprobs before the rollout's first optimizer step.
        weights: The result of `loss_weights`.
        ref_logprobs: Required if `kl_loss_coef` > 0. Adds the metric `kl_loss`.
        entropy: Required if `entropy_coef` > 0. Adds the metric `entropy_loss`.
        rollout_logprobs: Required for TIS. Adds `train_rollout_logprob_abs_diff`, `train_rollout_kl`, and the sums
            `ess_moment_0` to `ess_moment_2` of the importance weights' powers.

    Returns:
        The scalar loss and detached, additive metrics, which include `loss`, `pg_loss`, `pg_clipfrac` and `ppo_kl`.

    Raises:
        ValueError: A required input is missing.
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
        trained = lp.detach() if config.use_rollout_logprobs else old
        metrics["train_rollout_logprob_abs_diff"] = _sum(weights, (trained - rollout).abs())
        # This is KL(rollout ‖ train), because the rollout policy sampled the tokens.
        metrics["train_rollout_kl"] = _sum(weights, approx_kl(rollout, trained, "k3"))
        if config.use_tis:
            importance = (old - rollout).clamp(-_LOG_RATIO_BOUND, _LOG_RATIO_BOUND).exp()
            truncated = importance.clamp(config.tis_clip_low, config.tis_clip)
            per_token = per_token * truncated
            metrics |= {"tis": _sum(weights, importance), "tis_clipfrac": _sum(weights, truncated != importance)}
        corrections = truncated if config.use_tis else (lp - rollout).clamp(-_LOG_RATIO_BOUND, _LOG_RATIO_BOUND).exp()
        metrics |= {f"ess_moment_{power}": _sum(weights, corrections**power) for power in range(3)}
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
    """Compute the clipped value loss, 0.5 * sum(weight * max((v - return)², (clip(v, old ± value_clip) - return)²)).

    Returns:
        The scalar loss and the detached, additive metrics `value_loss`, `value_clipfrac` and `value_mean`.
    """
    live = weights != 0
    v, old, ret = (_where(live, x) for x in (values, old_values.detach(), returns.detach()))
    error = (v - ret).square()
    # Where nothing is clipped the two errors are the same number, and max() would split the gradient between them.
    clipped = (old + (v - old).clamp(-value_clip, value_clip) - ret).square()
    is_clipped = ((v - old).abs() > value_clip) & (clipped > error)
    error = torch.where(is_clipped, clipped, error)
    loss = 0.5 * (weights * error).sum()
    metrics = {
        "value_loss": loss.detach().clone(),
        "value_clipfrac": _sum(weights, is_clipped),
        "value_mean": _sum(weights, v),
    }
    return loss, metrics


def _where(live: Tensor, x: Tensor) -> Tensor:
    """Zero `x` outside `live`. Unlike multiplying by a zero weight, this keeps NaN out of the gradient."""
    return torch.where(live, x, x.new_zeros(()))


def _sum(weights: Tensor, x: Tensor) -> Tensor:
    return (weights * x.detach()).sum()
