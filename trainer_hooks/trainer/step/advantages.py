"""Advantage estimators (GRPO, REINFORCE++, GAE) and whitening. They run on the driver's CPU, once per rollout.

Lists have one entry per sample, and per-token tensors have the response length R. Tokens with loss mask 0, such as
tool output, are skipped without discounting.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from trainer_hooks.trainer.step.losses import approx_kl

ADVANTAGE_ESTIMATORS = ("grpo", "reinforce_plus_plus", "reinforce_plus_plus_baseline", "ppo")
#: The estimators that subtract the mean reward of a sample's group.
GROUP_ESTIMATORS = ("grpo", "reinforce_plus_plus_baseline")

# -- group-relative rewards --------------------------------------------------------------------------------------------


def grpo_rewards(rewards: Sequence[float], groups: Sequence[Hashable], *, std_normalization: bool = True) -> Tensor:
    """Compute group-relative rewards, (reward - mean) / (std + 1e-6), as in DeepSeekMath (Shao et al. 2024).

    Args:
        groups: The prompt group of each sample.
        std_normalization: Divide by the unbiased standard deviation. False gives Dr. GRPO.

    Returns:
        float64 [samples]. A group with one sample or with equal rewards gets exact zeros.
    """
    by_group: dict[Hashable, list[float]] = {}
    for reward, group in zip(rewards, groups, strict=True):
        by_group.setdefault(group, []).append(float(reward))
    means, divisors = {}, {}
    for group, group_rewards in by_group.items():
        x = torch.tensor(group_rewards, dtype=torch.float64)
        means[group] = float(x.mean())
        if bool((x == x[0]).all()):  # Avoid amplifying rounding errors by 1e6. This covers groups of one.
            divisors[group] = math.inf
        else:
            divisors[group] = float(x.std()) + 1e-6 if std_normalization else 1.0
    relative = [(float(r) - means[group]) / divisors[group] for r, group in zip(rewards, groups, strict=True)]
    return torch.tensor(relative, dtype=torch.float64)


# --- per-token rewards, returns, advantages --------------------------------------------------------------------------


def token_rewards(
    rewards: Sequence[float], loss_masks: Sequence[Tensor], penalties: Sequence[Tensor] | None = None
) -> list[Tensor]:
    """Return per-token rewards [R]: each sample's reward at its last unmasked token, minus the unmasked penalties."""
    rows = []
    for i, mask in enumerate(loss_masks):
        counts = mask != 0
        row = torch.zeros(mask.shape) if penalties is None else torch.where(counts, -penalties[i], 0.0)
        if counts.any():
            row[counts.nonzero()[-1]] += float(rewards[i])
        rows.append(row)
    return rows


def gae(
    rewards: Sequence[Tensor],
    values: Sequence[Tensor],
    loss_masks: Sequence[Tensor],
    *,
    gamma: float = 1.0,
    lambd: float = 1.0,
) -> tuple[list[Tensor], list[Tensor]]:
    """Compute generalized advantage estimation (GAE; Schulman et al. 2016, eq. 16), without gradients.

    Args:
        rewards: Per-token rewards, [R] per sample.
        values: The value of the state before each token, [R] per sample. The value after the last token is 0.
        loss_masks: [R] per sample. Masked tokens are skipped and get advantage 0.
        gamma: The discount per token.

    Returns:
        (advantages, returns), [R] per sample, where returns = advantages + values.
    """
    if not len(values):
        return [], []
    counts, r, v = (pad_sequence([x.detach() for x in column]) for column in (loss_masks, rewards, values))
    advantages = torch.zeros_like(v)  # [longest, samples]
    following = next_value = torch.zeros(len(values), dtype=torch.float64)
    for t in reversed(range(len(v))):
        advantage = r[t] + gamma * next_value - v[t] + gamma * lambd * following
        following = torch.where(counts[t] != 0, advantage, following)
        next_value = torch.where(counts[t] != 0, v[t].double(), next_value)
        advantages[t] = torch.where(counts[t] != 0, advantage, 0.0)
    per_sample = [advantages[: len(value), i] for i, value in enumerate(values)]
    return per_sample, [a + value.detach() for a, value in zip(per_sample, values, strict=True)]


def compute_advantages(
    args: argparse.Namespace,
    rewards: Sequence[float],
    loss_masks: Sequence[Tensor],
    penalties: Sequence[Tensor] | None,
    values: Sequence[Tensor],
) -> tuple[list[Tensor], list[Tensor]]:
    """Return (advantages, returns), [R] per sample, for `--advantage-estimator`.

    - grpo: the reward at every token. Its KL term belongs in the loss.
    - reinforce_plus_plus (Hu 2025): the discounted return of the reward and the penalties.
    - reinforce_plus_plus_baseline: the reward minus the token's penalty.
    - ppo: `gae`.

    Args:
        rewards: One per sample. For grpo and reinforce_plus_plus_baseline they come from `grpo_rewards`.
        penalties: `--kl-coef` times the KL to the reference, [R] per sample.
        values: The critic's values, [R] per sample. Only ppo uses them.
    """
    if args.advantage_estimator == "grpo":
        advantages = [torch.full(m.shape, float(r)) for m, r in zip(loss_masks, rewards, strict=True)]
        return advantages, advantages
    if args.advantage_estimator == "reinforce_plus_plus_baseline":
        taken_off = token_rewards([0.0] * len(loss_masks), loss_masks, penalties)
        advantages = [p + float(r) for p, r in zip(taken_off, rewards, strict=True)]
        return advantages, advantages
    per_token = token_rewards(rewards, loss_masks, penalties)
    if args.advantage_estimator == "reinforce_plus_plus":
        return gae(per_token, [torch.zeros_like(r) for r in per_token], loss_masks, gamma=args.gamma)
    return gae(per_token, values, loss_masks, gamma=args.gamma, lambd=args.lambd)


# --- over the whole batch --------------------------------------------------------------------------------------------


def whiten(xs: Sequence[Tensor], loss_masks: Sequence[Tensor]) -> list[Tensor]:
    """Normalize to zero mean and unit (unbiased) variance over all unmasked tokens. Masked tokens become 0."""
    counted = torch.cat([torch.zeros(0), *(x[m != 0] for x, m in zip(xs, loss_masks, strict=True))]).double()
    mean = counted.mean()
    scale = (counted.var() + 1e-8).rsqrt() if len(counted) > 1 else 0.0
    return [torch.where(m != 0, ((x - mean) * scale).to(x.dtype), 0.0) for x, m in zip(xs, loss_masks, strict=True)]


def explained_variance(values: Tensor, returns: Tensor) -> float | None:
    """Return 1 - Var(returns - values) / Var(returns), or None if the returns are constant."""
    if not len(returns) or returns.var(correction=0) <= 1e-12 * returns.square().mean():
        return None
    return 1 - float((returns - values).var(correction=0) / returns.var(correction=0))


def freeze_columns(
    args: argparse.Namespace, data: Mapping[str, Any], values: Sequence[Any] | None = None
) -> tuple[dict[str, list[Any]], dict[str, float]]:
    """Compute the columns that stay fixed during all optimizer steps of a rollout.

    Args:
        data: The whole rollout's `rewards` and `loss_masks`, and with `--kl-coef` its `log_probs` and `ref_log_probs`.
        values: The critic's values, [R] per sample.

    Returns:
        (columns, metrics). The column `advantages` has a float32 array [R] per sample. A critic adds the columns
            `values` and `returns` and the metrics `value_mean`, `return_mean` and, if defined, `explained_variance`.
    """
    masks = [torch.as_tensor(m, dtype=torch.float32) for m in data["loss_masks"]]
    old = None if values is None else [torch.tensor(v, dtype=torch.float32) for v in values]
    penalties = None
    if args.kl_coef:
        pairs = zip(data["log_probs"], data["ref_log_probs"], strict=True)
        kind = args.kl_loss_type or "k1"  # A penalty is not differentiated, and k1 then gives the KL's gradient.
        penalties = [args.kl_coef * approx_kl(torch.as_tensor(a), torch.as_tensor(b), kind) for a, b in pairs]
    advantages, returns = compute_advantages(args, data["rewards"], masks, penalties, old or ())
    columns = {} if old is None else {"values": old, "returns": returns}
    columns["advantages"] = whiten(advantages, masks) if args.normalize_advantages else advantages
    metrics = {} if old is None else _value_metrics(old, returns, masks)
    return {name: [x.numpy() for x in column] for name, column in columns.items()}, metrics


def _value_metrics(values: list[Tensor], returns: list[Tensor], masks: list[Tensor]) -> dict[str, float]:
    counts = torch.cat(masks) != 0
    if not counts.any():
        return {}
    value, returned = (torch.cat(column)[counts].double() for column in (values, returns))
    explained = explained_variance(value, returned)
    metrics = {} if explained is None else {"explained_variance": explained}
    return {**metrics, "return_mean": float(returned.mean()), "value_mean": float(value.mean())}
