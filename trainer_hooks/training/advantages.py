"""Rewards to advantages and returns: GRPO, REINFORCE++, GAE, and whitening over the whole batch.

Pure, on the driver's CPU, once a rollout. Lists have one entry per sample (row of the batch); per-token entries are
response columns [R] in token positions. A sample is one segment of a rollout: several samples may share a rollout id, and a
rollout counts once in its group. Tokens whose loss mask is 0 (tool output) are skipped as if they were not there: credit
passes over them undiscounted.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Hashable, Mapping, Sequence
from statistics import mean
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from trainer_hooks.training.losses import approx_kl

ADVANTAGE_ESTIMATORS = ("grpo", "reinforce_plus_plus", "reinforce_plus_plus_baseline", "ppo")

# --- rewards of a group ----------------------------------------------------------------------------------------------


def grpo_rewards(
    rewards: Sequence[float],
    rollout_ids: Sequence[Hashable],
    groups: Sequence[Hashable],
    *,
    std_normalization: bool = True,
    eps: float = 1e-6,
) -> Tensor:
    """Group-relative reward of each sample (Shao et al. 2024, DeepSeekMath): float64 [samples].

    (reward - mean) / (std + eps), mean and unbiased std over the rollouts of the group; without std_normalization
    (`--disable-grpo-std-normalization`, Dr. GRPO) the mean is only subtracted. Segments of one rollout may have rewards of
    their own: each keeps its own, and the rollout counts once, by their mean. A group of one rollout and a group of equal
    ones give exact zeros.
    """
    segments: dict[Hashable, dict[Hashable, list[float]]] = {}  # group → rollout → rewards
    for reward, rollout, group in zip(rewards, rollout_ids, groups, strict=True):
        segments.setdefault(group, {}).setdefault(rollout, []).append(float(reward))
    means, divisors = {}, {}
    for group, rollouts in segments.items():
        x = torch.tensor([mean(own) for own in rollouts.values()], dtype=torch.float64)  # exact where they are equal
        means[group] = float(x.mean())
        if bool((x == x[0]).all()):  # also a group of one: no std, and no rounding residue to blow up by 1 / eps
            divisors[group] = math.inf
        else:
            divisors[group] = float(x.std()) + eps if std_normalization else 1.0
    relative = [(float(r) - means[group]) / divisors[group] for r, group in zip(rewards, groups, strict=True)]
    return torch.tensor(relative, dtype=torch.float64)


# --- per-token rewards, returns, advantages --------------------------------------------------------------------------


def token_rewards(
    rewards: Sequence[float], loss_masks: Sequence[Tensor], penalties: Sequence[Tensor] | None = None
) -> list[Tensor]:
    """Per-token rewards [R]: the sample's reward at its last token that counts, minus the penalty of each that counts. A
    sample without one gets zeros."""
    found = []
    for i, mask in enumerate(loss_masks):
        counts = mask != 0
        row = torch.zeros(mask.shape) if penalties is None else torch.where(counts, -penalties[i], 0.0)
        if counts.any():
            row[counts.nonzero()[-1]] += float(rewards[i])
        found.append(row)
    return found


def gae(
    rewards: Sequence[Tensor],
    values: Sequence[Tensor],
    loss_masks: Sequence[Tensor],
    *,
    gamma: float = 1.0,
    lambd: float = 1.0,
) -> tuple[list[Tensor], list[Tensor]]:
    """Generalised advantage estimation (Schulman et al. 2016, eq. 16) over the whole response of each sample.

    rewards, values, loss_masks: [R] each; values[t] = V(state before token t); nothing follows the last token (V = 0).
    Returns (advantages, returns), returns = advantages + values. Tokens whose mask is 0 are skipped: the token before
    such a stretch sees the value after it. There the advantage is 0 and the return is the value itself. No gradient.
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
    found = [advantages[: len(value), i] for i, value in enumerate(values)]
    return found, [a + value.detach() for a, value in zip(found, values, strict=True)]


def compute_advantages(
    args: argparse.Namespace,
    rewards: Sequence[float],
    loss_masks: Sequence[Tensor],
    penalties: Sequence[Tensor] | None,
    values: Sequence[Tensor],
) -> tuple[list[Tensor], list[Tensor]]:
    """(advantages, returns) of each sample, [R] each, by `--advantage-estimator`.

    rewards: per sample; for grpo and reinforce_plus_plus_baseline the group-relative ones (`grpo_rewards`, the latter
    without std). penalties: [R] each, --kl-coef · KL to the reference. grpo: the reward at every token (its KL belongs into
    the loss). reinforce_plus_plus (Hu 2025): discounted returns of reward and penalty; …_baseline: the reward minus the
    token's own penalty. ppo: `gae`, needs values.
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


def whiten(xs: Sequence[Tensor], loss_masks: Sequence[Tensor], eps: float = 1e-8) -> list[Tensor]:
    """(x - mean) / sqrt(var + eps) over all tokens of the batch whose mask is not 0; zeros where it is.

    Variance unbiased; a batch of one token gives 0.
    """
    counted = torch.cat([torch.zeros(0), *(x[m != 0] for x, m in zip(xs, loss_masks, strict=True))]).double()
    mean = counted.mean()
    scale = (counted.var() + eps).rsqrt() if len(counted) > 1 else 0.0
    return [torch.where(m != 0, ((x - mean) * scale).to(x.dtype), 0.0) for x, m in zip(xs, loss_masks, strict=True)]


def explained_variance(values: Tensor, returns: Tensor) -> float | None:
    """1 - Var(return - value) / Var(return) of all tokens that count; None if the returns do not vary."""
    if not len(returns) or returns.var(correction=0) <= 1e-12 * returns.square().mean():
        return None
    return 1 - float((returns - values).var(correction=0) / returns.var(correction=0))


def freeze_columns(
    args: argparse.Namespace, data: Mapping[str, Any], values: Sequence[Any] | None = None
) -> tuple[dict[str, list[Any]], dict[str, float]]:
    """What all steps of a rollout share: its column advantages, a float32 array [R] a sample, and metrics.

    data: `rewards`, `loss_masks`, and with --kl-coef `log_probs` and `ref_log_probs`, of all samples of the rollout, on
    whichever cells they will be. values: a critic's, [R] of each sample; they and the returns become columns, too.

    Metrics of a critic: explained_variance (of the returns by the values; absent where returns do not vary), value_mean,
    return_mean.
    """
    masks = [torch.as_tensor(m, dtype=torch.float32) for m in data["loss_masks"]]
    old = None if values is None else [torch.tensor(v, dtype=torch.float32) for v in values]
    penalties = None
    if args.kl_coef:
        pairs = zip(data["log_probs"], data["ref_log_probs"], strict=True)
        penalties = [
            args.kl_coef * approx_kl(torch.as_tensor(a), torch.as_tensor(b), args.kl_loss_type) for a, b in pairs
        ]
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
