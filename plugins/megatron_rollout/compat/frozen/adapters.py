"""The functions with which a5018e4's import hook changed modules after their import."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from megatron_rollout.compat._adapters import OldOrder, adapted, old_arguments
from megatron_rollout.compat.deprecation import warn


def adapt(*module: ModuleType, **by_keyword: ModuleType) -> None:
    """Do nothing, because today's modules have their adapters from their definition."""


adapt_frontend = adapt_generation = adapt_rank = adapt_runner = adapt_settings = adapt


def add_members(cls: type, mixin: type) -> None:
    """Copy the public methods and properties of `mixin` that `cls` lacks. Each warns when it is used."""

    def deprecated(function: Any) -> Any:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            warn(f"{cls.__name__}.{function.__name__}")
            return function(*args, **kwargs)

        return call

    for name, member in vars(mixin).items():
        if not name.startswith("_") and not hasattr(cls, name):
            setattr(
                cls, name, property(deprecated(member.fget)) if isinstance(member, property) else deprecated(member)
            )


def wrap(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Return a decorator that replaces `owner.name`. The adapter gets the original as its first argument."""

    def replace(adapter: Callable[..., Any]) -> None:
        setattr(owner, name, adapted(adapter)(getattr(owner, name)))

    return replace


def accept_removed_fields(cls: type, defaults: Mapping[str, Any]) -> None:
    """Let the constructor take these keywords, and keep them as attributes that `dataclasses.replace` copies."""
    old_arguments(kept={name: value for name, value in defaults.items() if not hasattr(cls, name)})(cls)


def accept_old_order(cls: type, order: str, marker: str, types: tuple[type, ...]) -> None:
    """Read positional arguments in the old `order` if the one in the place of `marker` has one of its old `types`."""
    old_arguments(order=OldOrder(order, {marker: types}))(cls)
