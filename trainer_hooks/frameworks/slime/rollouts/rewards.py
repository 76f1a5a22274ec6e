"""Normalize the rewards of each prompt by themselves, whatever the number of segments that its episodes have.

This is slime's `--custom-reward-post-process-path`. It only forms the groups and leaves the arithmetic to slime, so a batch
with one sample for each answer gets slime's own advantages, to the bit.
"""

from __future__ import annotations

import copy
from argparse import Namespace
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: The rows of the batch that share one advantage: all segments of an episode with one reward, or else a single sample.
type _Member = list[int]


def normalize_by_prompt(args: Namespace, samples: Sequence[Any]) -> tuple[list[float], list[float]]:
    """Return the samples' rewards and advantages.

    An episode counts once in its prompt's mean and deviation if its segments share a reward. Otherwise each segment
    counts, as for the agents of slime's `multi_agent` example.
    """
    rewards = [sample.get_reward_value(args) for sample in samples]
    groups_by_size: dict[int, list[list[_Member]]] = defaultdict(list)
    for episodes in _episodes_by_prompt(args, samples):
        group: list[_Member] = []
        for rows in episodes:
            shares_reward = all(rewards[row] == rewards[rows[0]] for row in rows)
            group += [rows] if shares_reward else [[row] for row in rows]
        groups_by_size[len(group)].append(group)
    advantages = [0.0] * len(samples)
    for size, groups in groups_by_size.items():
        members = [member for group in groups for member in group]
        normalized = _normalize_regular_batch(args, [samples[member[0]] for member in members], size)
        for member, advantage in zip(members, normalized, strict=True):
            for row in member:
                advantages[row] = advantage
    return rewards, advantages


def _episodes_by_prompt(args: Namespace, samples: Sequence[Any]) -> list[list[list[int]]]:
    """Return the rows of each episode of each prompt. Raise ValueError if the batch does not show its prompts."""
    size = args.n_samples_per_prompt
    answers = args.rollout_batch_size * size
    rows = range(len(samples))

    def episodes_of(some_rows: Iterable[int]) -> list[list[int]]:
        return _grouped((episode(row), row) for row in some_rows)

    def episode(row: int) -> Hashable:
        sample = samples[row]
        if sample.rollout_id is not None:
            return sample.rollout_id
        # Some generators give all answers to a prompt one index, so that names an episode only in an irregular batch.
        return ("row", row) if sample.index is None or len(samples) == answers else sample.index

    if all(sample.group_index is not None for sample in samples):
        return list(map(episodes_of, _grouped((samples[row].group_index, row) for row in rows)))
    episodes = episodes_of(rows)
    if len(episodes) == answers:
        return [episodes[first : first + size] for first in range(0, answers, size)]
    if args.rollout_batch_size == 1:
        return [episodes]
    raise ValueError(
        f"the rollout has {len(episodes)} episodes instead of {answers}, and not every sample has a group_index, so its "
        "rewards cannot be normalized by prompt; copy group_index from the prompt's sample to each sample that you build"
    )


def _grouped(keyed_rows: Iterable[tuple[Hashable, int]]) -> list[list[int]]:
    rows_by_key: dict[Hashable, list[int]] = defaultdict(list)
    for key, row in keyed_rows:
        rows_by_key[key].append(row)
    return list(rows_by_key.values())


def _normalize_regular_batch(args: Namespace, samples: Sequence[Any], size: int) -> list[float]:
    """Return slime's advantages for consecutive groups of `size` samples, each of which counts as an episode."""
    copies = list(map(copy.copy, samples))
    for row, sample in enumerate(copies):
        sample.group_index, sample.index, sample.rollout_id = row // size, row, row
    options = Namespace(**vars(args) | {"n_samples_per_prompt": size, "rollout_batch_size": len(samples) // size})
    options.grpo_std_normalization &= size > 1  # A single sample has no deviation.
    builder = object.__new__(SlimeTargets.normalize_rewards.owner)  # Its constructor would load this module's function.
    builder.args, builder.custom_reward_post_process_func = options, None
    advantages: list[float] = SlimeTargets.normalize_rewards.get()(builder, copies)[1]
    return advantages
