"""Make a resume take the optimizer's options and the run's length from its command, and tell what that changes.

Megatron restores them as if they were state. Its scheduler then rejects a new value, or its parameter groups keep the old.
"""

from __future__ import annotations

import contextlib
import importlib
from argparse import Namespace
from collections.abc import Iterator, Mapping
from typing import Any

from megatron_rollout.model.config_summary import changed_settings
from megatron_rollout.patches import patched
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import holds_adapter, path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout, saved_options
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.settings import describe_optimizer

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


@contextlib.contextmanager
def _matching_groups_without_settings(optimizer: Any) -> Iterator[None]:
    """Keep newer releases of megatron-core from finding a saved parameter group by its learning rate."""
    sharded, plain = (
        importlib.import_module(f"megatron.core.optimizer.{n}") for n in ("distrib_optimizer", "optimizer")
    )
    # A key that no group has takes the place of a setting, because 0.21 reads other keys by their position.
    keys = tuple(key + "_ignored" * (key in _SETTINGS) for key in getattr(plain, "param_group_identifier_keys", ()))
    identifiers = [tuple(group.get(key) for key in keys) for group in optimizer.param_groups]
    # Only the distributed optimizer can give two groups the same saved one.
    modules = (sharded, plain) if len(set(identifiers)) == len(identifiers) else (sharded,)
    with contextlib.ExitStack() as patches:
        for module in modules:
            if hasattr(module, "param_group_identifier_keys"):
                reason = "A resume may change the learning rate, so it cannot identify a parameter group."
                patches.enter_context(patched(module, "param_group_identifier_keys", keys, reason=reason))
        yield


def changed_options(roles: Mapping[str, Namespace]) -> str:
    """Describe the options in which the roles differ from the checkpoints that they load, or return ""."""
    changes: list[str] = []
    for role, args in roles.items():
        if (rollout := loaded_rollout(args)) is None or (role == "critic" and adapter().has_critic_options):
            continue
        of_role = changed_settings(_saved_options(view(args).load, rollout), describe_optimizer(args))
        changes += [f"the critic's {text}" if role == "critic" else text for text in of_role if text not in changes]
    if changes and view(roles["actor"]).use_checkpoint_opt_param_scheduler:
        changes[-1] += ", but --use-checkpoint-opt_param-scheduler keeps the checkpoint's schedule and constants"
    return ", ".join(changes)


def _saved_options(directory: str, rollout: int) -> Mapping[str, Any]:
    if holds_adapter(directory, rollout):
        with contextlib.suppress(OSError, ValueError):  # The adapter explains a damaged manifest.
            return adapters.read_manifest(path_of(directory, rollout)).get("optimizer", {})
    options = saved_options(directory, rollout)
    return {} if options is None else describe_optimizer(options)
