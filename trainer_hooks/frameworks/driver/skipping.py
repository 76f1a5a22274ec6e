"""Find the samples with zero advantage for `--skip-zero-advantages`, and compute what the ranks need to skip them."""

from __future__ import annotations

from argparse import Namespace
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import replace
from numbers import Real
from statistics import fmean

import ray
import torch

from trainer_hooks.frameworks.cell_data import Skipped
from trainer_hooks.frameworks.launcher.rules import GROUP_ESTIMATORS
from trainer_hooks.frameworks.settings import option
from trainer_hooks.frameworks.stored_batch import MASK_SUMS, STORED
from trainer_hooks.frameworks.trainer_protocols import Batch

#: The entry of a stored batch that holds its `Skipped`.
SKIPPED = "skipped_samples"
#: The frameworks add this to a group's standard deviation.
_EPSILON = 1e-6


def zero_advantage_rows(args: Namespace, batch: Batch) -> frozenset[int]:
    """Return the batch's rows that belong to episodes whose advantages are all zero."""
    advantages, episodes = batch.get("rewards", ()), batch["rollout_ids"]
    has_advantages = option(args, "loss_type") == "policy_loss" and len(advantages) == len(episodes)
    if not has_advantages or option(args, "advantage_estimator") not in GROUP_ESTIMATORS:
        return frozenset()
    # A custom reward need not be a number, and a custom conversion need not keep it.
    rewards = {row: float(reward) for row, reward in enumerate(batch.get("raw_reward", ())) if isinstance(reward, Real)}
    size = args.n_samples_per_prompt
    zeros = {
        reward: _rounded_zeros(reward, size) for reward, count in Counter(rewards.values()).items() if count >= size > 1
    }
    with_signal = {
        episodes[row]
        for row, advantage in enumerate(advantages)
        if not (isinstance(advantage, Real) and advantage in zeros.get(rewards.get(row, 0.0), (0,)))
    }
    return frozenset(row for row, episode in enumerate(episodes) if episode not in with_signal)


def _rounded_zeros(reward: float, group_size: int) -> tuple[float, ...]:
    """Return the advantages that the frameworks may compute for a group whose samples all have this reward.

    In float32, the mean of equal numbers can differ from them in the last bit. The division by the standard deviation
    makes that as large as a real advantage, so no threshold could tell the two apart. The batch does not name its groups,
    so we repeat the computation and look for exactly its result.
    """
    group = torch.tensor([reward] * group_size, dtype=torch.float32)
    residue = group[0] - group.mean()
    # slime takes the deviation after it has subtracted the mean, and Miles before.
    divided = (float(residue / (deviation + _EPSILON)) for deviation in (torch.zeros(()), group.std()))
    return 0, float(residue), *divided


def token_share(batch: Batch, rows: Set[int]) -> float:
    """Return the fraction of the batch's tokens that are in `rows`.

    Prompt tokens count, as the trainer computes them too.
    """
    return sum(len(batch["tokens"][row]) for row in rows) / max(1, sum(map(len, batch["tokens"])))


def without(args: Namespace, batch: Batch, steps: Sequence[Sequence[int]], rows: Set[int], timeout_s: float) -> Batch:
    """Return the stored `batch` with `rows` marked as skipped. `steps` holds the rows of each optimizer step."""
    planned = [row for step in steps for row in step]
    if rows.isdisjoint(planned):
        return batch
    tokens = [max(1, count) for count in batch[MASK_SUMS]]  # The frameworks count one for a fully masked sample.

    def episodes(some: Sequence[int]) -> int:
        return len({batch["rollout_ids"][row] for row in some})

    def weight(some: Sequence[int]) -> int:
        return sum(tokens[row] for row in some) if args.calculate_per_token_loss else episodes(some)

    skipped = [[row for row in step if row in rows] for step in steps]
    summary = Skipped(
        rows=skipped,
        weights=list(map(weight, skipped)),
        trained_shares=[
            1 - weight(skipped_rows) / weight(step) for skipped_rows, step in zip(skipped, steps, strict=True)
        ],
        episodes=episodes(planned),
        trained_episodes=episodes([row for row in planned if row not in rows]),
        statistics=_statistics(args, batch, planned),
    )
    # The frameworks derive their TFLOPS and tokens per second from these lengths.
    stored = batch[STORED]
    wide = ray.get(stored.batch_wide, timeout=timeout_s)
    lengths = [0 if row in rows else length for row, length in enumerate(wide["total_lengths"])]
    return batch | {SKIPPED: summary, STORED: replace(stored, batch_wide=ray.put(wide | {"total_lengths": lengths}))}


def _statistics(args: Namespace, batch: Batch, rows: Sequence[int]) -> dict[str, float]:
    """Return the reward and length statistics of `rows`, under the metric names that the frameworks' trainers use."""
    full_batch = batch | {"total_lengths": [len(tokens) for tokens in batch["tokens"]]}
    columns = {
        name: [full_batch[name][row] for row in rows]
        for name in ("rewards", "truncated", "response_lengths", "total_lengths", "round_number", MASK_SUMS)
        if name in full_batch
    }
    metrics = {name: fmean(column) for name, column in columns.items()}
    for prefix, name in (
        ("raw_response_length/response_length", "response_lengths"),
        ("wo_obs_response_length/response_length", MASK_SUMS),
        ("multi_turn_metric/round_number", "round_number"),
    ):
        if column := columns.get(name):
            metrics |= {f"{prefix}_mean": fmean(column), f"{prefix}_max": max(column), f"{prefix}_min": min(column)}
    if limit := option(args, "rollout_max_response_len"):
        clipped = [length >= limit for length in columns["response_lengths"]]
        metrics["raw_response_length/response_length_clip_ratio"] = fmean(clipped)
    return metrics
