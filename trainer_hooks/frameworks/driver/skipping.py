"""Decide what the cells omit of a rollout with `--skip-zero-advantages` and `--lean-steps`, and tell their ranks."""

from __future__ import annotations

import functools
import logging
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Sequence, Set
from dataclasses import replace
from numbers import Real

import ray
import torch

from trainer_hooks.frameworks.batches.cell_data import Skipped
from trainer_hooks.frameworks.batches.stored_batch import MASK_SUMS, STORED
from trainer_hooks.frameworks.options.args import raise_if
from trainer_hooks.frameworks.options.lean_steps import OMITS_ZEROS, Work, is_lean, needs_of, omitted
from trainer_hooks.frameworks.options.rules import GROUP_ESTIMATORS
from trainer_hooks.frameworks.options.zero_advantages import Obstacle
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import LEAN, SKIP

logger = logging.getLogger(__name__)

#: The entries of a stored batch that hold its `Skipped`, and whether its rollout is lean.
SKIPPED, IS_LEAN = "skipped_samples", "is_lean"
#: The frameworks add this to a group's standard deviation.
_EPSILON = 1e-6


class Omissions:
    """Decides what one role's cells omit of each rollout, so that a replacement does the same as the other cells.

    Args:
        model_obstacles: Returns the ranks' reasons against skipping samples. They know the model's own configuration.
    """

    def __init__(self, args: Namespace, role: str, model_obstacles: Callable[[], list[Obstacle]]) -> None:
        self._args = args
        self._model_obstacles = functools.cache(model_obstacles)
        self._always_skips = bool(view(args).skip_zero_advantages)
        self.has_lean_rollouts = bool(view(args).lean_steps) and role == "actor"
        self._skips_if_lean = False
        self._first_rollout_id: int | None = None

    def check_model(self) -> None:
        """Ask the started ranks whether samples may be skipped. Raises ConfigError only for --skip-zero-advantages."""
        if self._always_skips:
            raise_if(list(map(str, self._model_obstacles())), SKIP)
        elif self.has_lean_rollouts and Work.ZEROS in self._omittable_by_options():
            self._skips_if_lean = not self._model_obstacles()
            if not self._skips_if_lean:
                logger.warning(
                    "%s keeps %s after all, because the model's own configuration has %s.",
                    LEAN, Work.ZEROS.value, " and ".join(obstacle.option for obstacle in self._model_obstacles()),
                )  # fmt: skip

    def omittable(self) -> list[Work]:
        """Return the work that --lean-steps omits in this run, or would omit."""
        return [work for work in self._omittable_by_options() if work is not Work.ZEROS or not self._model_obstacles()]

    def _omittable_by_options(self) -> list[Work]:
        settings = Settings(self._args)
        return omitted(needs_of(self._args)) if settings.supports_lean_steps else []

    def mark(self, rollout_id: int, batch: Batch, steps: Sequence[Sequence[int]], timeout_s: float) -> Batch:
        """Return the stored `batch` with its entries `IS_LEAN` and `SKIPPED`. `steps` holds the rows of each step."""
        if self._first_rollout_id is None:
            self._first_rollout_id = rollout_id
        if self.has_lean_rollouts and is_lean(rollout_id, self._first_rollout_id):
            batch = batch | {IS_LEAN: True}
        if self._always_skips or (self._skips_if_lean and IS_LEAN in batch):
            rows = zero_advantage_rows(self._args, batch, exactly=not self._always_skips)
            return without(self._args, batch, steps, rows, timeout_s)
        return batch

    def has_omitted(self, batch: Batch) -> bool:
        """Return whether --lean-steps omits any work of a marked batch."""
        omits_pass = Settings(self._args).lean_switches or Work.REFERENCE in self._omittable_by_options()
        return IS_LEAN in batch and bool(omits_pass or (self._skips_if_lean and SKIPPED in batch))

    def compared_tokens(self, batch: Batch, steps: Sequence[Sequence[int]]) -> int:
        """Return the tokens that a complete rollout trains of a marked batch, or a lean one would without the option."""
        skipped: Set[int] = _skipped_rows(batch) if self._always_skips else set()
        are_zeros_saved = IS_LEAN in batch and OMITS_ZEROS in Settings(self._args).lean_switches
        if view(self._args).zero_advantage_has_no_gradient and not are_zeros_saved:
            skipped = zero_advantage_rows(self._args, batch, exactly=True)
        return sum(len(batch["tokens"][row]) for step in steps for row in step if row not in skipped)


def _skipped_rows(batch: Batch) -> set[int]:
    return {row for step in batch[SKIPPED].rows for row in step} if SKIPPED in batch else set()


def longest_trained(batch: Batch) -> int:
    """Return the number of tokens in the longest sample of a marked batch that is not skipped."""
    skipped = _skipped_rows(batch)
    return max(len(tokens) * (row not in skipped) for row, tokens in enumerate(batch["tokens"]))


def zero_advantage_rows(args: Namespace, batch: Batch, *, exactly: bool = False) -> frozenset[int]:
    """Return the batch's rows that belong to episodes whose advantages are all zero.

    Unless `exactly` is set, the rounding errors in a group with equal rewards count as zero.
    """
    advantages, episodes = batch.get("rewards", ()), batch["rollout_ids"]
    options = view(args)
    has_advantages = options.loss_type == "policy_loss" and len(advantages) == len(episodes)
    if not has_advantages or options.advantage_estimator not in GROUP_ESTIMATORS:
        return frozenset()
    # A custom reward need not be a number, and a custom conversion need not keep it.
    raw_rewards = () if exactly else batch.get("raw_reward", ())
    rewards = {row: float(reward) for row, reward in enumerate(raw_rewards) if isinstance(reward, Real)}
    size = options.n_samples_per_prompt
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


def zero_share(args: Namespace, batch: Batch) -> float:
    """Return the fraction of the batch's tokens that --lean-steps could omit, or --skip-zero-advantages if the run has it.

    Prompt tokens count, as the trainer computes them too.
    """
    rows = zero_advantage_rows(args, batch, exactly=not view(args).skip_zero_advantages)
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
        return sum(tokens[row] for row in some) if view(args).calculate_per_token_loss else episodes(some)

    skipped = [[row for row in step if row in rows] for step in steps]
    summary = Skipped(
        rows=skipped,
        weights=list(map(weight, skipped)),
        trained_shares=[
            1 - weight(skipped_rows) / weight(step) for skipped_rows, step in zip(skipped, steps, strict=True)
        ],
        episodes=episodes(planned),
        trained_episodes=episodes([row for row in planned if row not in rows]),
    )
    # The frameworks derive their TFLOPS and tokens per second from these lengths.
    stored = batch[STORED]
    wide = ray.get(stored.batch_wide, timeout=timeout_s)
    lengths = [0 if row in rows else length for row, length in enumerate(wide["total_lengths"])]
    return batch | {SKIPPED: summary, STORED: replace(stored, batch_wide=ray.put(wide | {"total_lengths": lengths}))}
