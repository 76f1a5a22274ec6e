"""The trainer in slime v0.3.1, whose rollout manager splits the batches, and whose actor can keep an old policy."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from slime.utils.misc import Box

from megatron_rollout.patches import patched
from trainer_hooks.frameworks.slime_0_4.actor import SlimeRank
from trainer_hooks.frameworks.slime_0_4.batches import unsplit
from trainer_hooks.frameworks.slime_0_4.cells import SlimeCells, install_cells
from trainer_hooks.frameworks.slime_0_4.manager import CellManager
from trainer_hooks.frameworks.slime_0_4.targets import slime_targets
from trainer_hooks.frameworks.slime_0_4.update_retry import GuardedActor, RetryingGroup
from trainer_hooks.frameworks.trainer_protocols import Batch


class _RotatesOnce:
    args: Namespace

    def update_attempt(self, is_retry: bool) -> AbstractContextManager[object]:
        """Keep the retry of a weight update from rotating the backups of --keep-old-actor again."""
        rotates = self.args.keep_old_actor and not is_retry
        return patched(self.args, "keep_old_actor", rotates, reason="A retry keeps the old actor.")


class _OlderGuardedActor(_RotatesOnce, GuardedActor):
    pass


class OlderRetryingGroup(RetryingGroup):
    """The train group of a run without cells."""

    guard_class = _OlderGuardedActor


class _OlderRank(_RotatesOnce, SlimeRank):
    def new_backups(self, weights: Callable[[], object]) -> Any:
        return slime_targets().backups.get().create(weights, None)

    def old_policy(self) -> AbstractContextManager[Any]:
        return patched(self.args, "keep_old_actor", True, reason="A retried rollout keeps its old logprobs.")


class _OlderCells(SlimeCells):
    rank_class = _OlderRank


class _UnsplitManager(CellManager):
    def _split_train_data_by_dp(self, data: Batch) -> list[Box]:
        return unsplit(self.args, data)


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    install_cells(args, _OlderCells, _UnsplitManager)
