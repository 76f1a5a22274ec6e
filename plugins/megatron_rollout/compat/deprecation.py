"""Building blocks for adapters that keep old arguments, fields and members working."""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import InitVar, is_dataclass, make_dataclass
from typing import Any


def warn(what: str) -> None:
    """Emit a `DeprecationWarning` that points at the first caller outside this package."""
    message = f"{what} is deprecated; see docs/upgrading.md"
    warnings.warn(message, DeprecationWarning, stacklevel=2, skip_file_prefixes=(os.path.dirname(__file__),))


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
        original = getattr(owner, name)
        setattr(owner, name, functools.wraps(original)(lambda *args, **kwargs: adapter(original, *args, **kwargs)))

    return replace


class _FieldsWithRemoved:
    """Lists the removed fields that an instance has as `InitVar`s, which `replace` copies and `fields` leaves out."""

    def __init__(self, fields: dict[str, Any], removed: Iterable[str]) -> None:
        holder: Any = make_dataclass("Removed", [(name, InitVar, None) for name in removed])
        self._fields, self._removed = fields, holder.__dataclass_fields__

    def __get__(self, instance: Any, owner: type) -> dict[str, Any]:
        given = getattr(instance, "__dict__", ())
        return self._fields | {name: field for name, field in self._removed.items() if name in given}


def accept_removed_fields(cls: type, defaults: Mapping[str, Any]) -> None:
    """Let the constructor take these keywords, and keep them as attributes that `dataclasses.replace` copies."""
    removed = {name: value for name, value in defaults.items() if not hasattr(cls, name)}
    for name, value in removed.items():
        setattr(cls, name, value)
    if is_dataclass(cls):
        cls.__dataclass_fields__ = _FieldsWithRemoved(cls.__dataclass_fields__, removed)  # type: ignore[assignment]

    @wrap(cls, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        for name in removed.keys() & kwargs.keys():
            warn(f"{cls.__name__}({name}=...)")
            object.__setattr__(self, name, kwargs.pop(name))
        original(self, *args, **kwargs)


def accept_old_order(cls: type, order: str, marker: str, types: tuple[type, ...]) -> None:
    """Read positional arguments in the old `order` if the one in the place of `marker` has one of its old `types`."""
    names = order.split()
    position = names.index(marker)

    @wrap(cls, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        if len(args) > position and type(args[position]) in types:
            original(self, **dict(zip(names[: len(args)], args, strict=True)), **kwargs)
        else:
            original(self, *args, **kwargs)
