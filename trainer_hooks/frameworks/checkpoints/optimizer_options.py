"""Make a resume take the optimizer's options and the run's length from its command.

Megatron restores them as if they were state. Its scheduler then rejects a new value, or its parameter groups keep the old.
"""

from __future__ import annotations

import contextlib
import importlib
from argparse import Namespace
from collections.abc import Iterator
from typing import Any

from megatron_rollout.patches import Original, patched
from trainer_hooks.frameworks.seam.adapter import adapter

#: The entries of a parameter group that come from options. The scheduler derives `lr` and `weight_decay` from them.
_SETTINGS = ("max_lr", "min_lr", "start_wd", "end_wd", "betas", "eps", "momentum", "momentum_beta")


@contextlib.contextmanager
def keeping_options(optimizer: Any, scheduler: Any) -> Iterator[None]:
    """In a rank, wrap the load of a checkpoint so that the optimizer keeps the options with which it was built.

    With --use-checkpoint-opt_param-scheduler, it takes those of the checkpoint instead.
    """
    if optimizer is None or scheduler is None or scheduler.use_checkpoint_opt_param_scheduler:
        yield
        return
    scheduler.override_opt_param_scheduler = True
    built = [{name: group[name] for name in _SETTINGS if name in group} for group in optimizer.param_groups]
    with _matching_groups_without_settings(optimizer):
        yield
    for group, settings in zip(optimizer.param_groups, built, strict=True):
        group.update(settings)
    scheduler.step(increment=0)


def load_saved_rates(args: Namespace) -> None:
    """Let --use-checkpoint-opt_param-scheduler load parameter groups whose rates differ from the command's. An init hook."""

    @adapter().targets.load_checkpoint.wrapper()
    def load_with_other_rates(
        original: Original, chunks: object, optimizer: Any, *more: object, **named: object
    ) -> Any:
        """Find the saved parameter groups, although the command has another --lr or --min-lr."""
        if optimizer is None:
            return original(chunks, optimizer, *more, **named)
        with _matching_groups_without_settings(optimizer, takes_settings=True):
            return original(chunks, optimizer, *more, **named)


@contextlib.contextmanager
def _matching_groups_without_settings(optimizer: Any, *, takes_settings: bool = False) -> Iterator[None]:
    """Keep newer releases of megatron-core from finding a saved parameter group by its learning rate.

    Args:
        takes_settings: Whether each group goes on with the settings of the saved one, and so must not get another's.
    """
    sharded, plain = (
        importlib.import_module(f"megatron.core.optimizer.{n}") for n in ("distrib_optimizer", "optimizer")
    )
    # A key that no group has takes the place of a setting, because 0.21 reads other keys by their position.
    stock_keys = getattr(plain, "param_group_identifier_keys", ())
    keys = tuple(f"{key}_ignored" if key in _SETTINGS else key for key in stock_keys)
    identifiers = [tuple(group.get(key) for key in keys) for group in optimizer.param_groups]
    # Only the distributed optimizer can give two groups the same saved one.
    tolerant = () if takes_settings else (sharded,)
    modules = (sharded, plain) if len(set(identifiers)) == len(identifiers) else tolerant
    with contextlib.ExitStack() as patches:
        for module in modules:
            if hasattr(module, "param_group_identifier_keys"):
                reason = "A resume may change the learning rate, so it cannot identify a parameter group."
                patches.enter_context(patched(module, "param_group_identifier_keys", keys, reason=reason))
        yield
