"""Decorators that keep the old arguments and members of a class or function. They stand at its definition."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import InitVar, dataclass, is_dataclass, make_dataclass
from typing import Any, Protocol

from megatron_rollout.compat.deprecation import warn


class Decorator(Protocol):
    """A decorator after which type checkers still see today's signature."""

    def __call__[T](self, definition: T, /) -> T: ...


@dataclass(frozen=True)
class OldOrder:
    """The order that a constructor's positional arguments had.

    Attributes:
        names: The old parameters, separated by white space.
        markers: Parameters with their old types. A call is an old one if it has such a type in such a position.
    """

    names: str
    markers: Mapping[str, tuple[type, ...]]

    @functools.cached_property
    def _positions(self) -> list[tuple[int, tuple[type, ...]]]:
        return [(self.names.split().index(name), types) for name, types in self.markers.items()]

    def matches(self, args: Sequence[object]) -> bool:
        return any(position < len(args) and type(args[position]) in types for position, types in self._positions)

    def as_keywords(self, args: Sequence[object]) -> dict[str, object]:
        return dict(zip(self.names.split()[: len(args)], args, strict=True))


def old_arguments(
    *,
    kept: Mapping[str, object] | None = None,
    consumed: Iterable[str] = (),
    order: OldOrder | None = None,
    finish: Callable[[Any, Mapping[str, Any]], None] | None = None,
) -> Decorator:
    """Let a constructor take the arguments of earlier releases. Each old keyword warns.

    Args:
        kept: Removed keywords with their defaults. They become attributes, which `dataclasses.replace` copies.
        consumed: Removed keywords that only `finish` gets.
        order: The old order of the positional arguments.
        finish: Called after every construction, with the instance and the removed keywords that were given.
    """
    defaults = dict(kept or {})
    removed = {*defaults, *consumed}

    def decorate(cls: Any) -> Any:
        current = cls.__init__

        @functools.wraps(current)
        def __init__(self: object, *args: object, **kwargs: object) -> None:
            if args and order and order.matches(args):
                kwargs = dict(**order.as_keywords(args), **kwargs)
                args = ()
            given = {name: kwargs.pop(name) for name in removed.intersection(kwargs)}
            for name, value in given.items():
                warn(f"{cls.__name__}({name}=...)")
                if name in defaults:
                    vars(self)[name] = value
            current(self, *args, **kwargs)
            if finish:
                finish(self, given)

        cls.__init__ = __init__
        for name, default in defaults.items():
            setattr(cls, name, default)
        if defaults and is_dataclass(cls):
            cls.__dataclass_fields__ = _FieldsWithRemoved(cls.__dataclass_fields__, defaults)  # type: ignore[assignment, misc]
        return cls

    return decorate


class _FieldsWithRemoved:
    """Lists the removed fields that an instance has as `InitVar`s, which `replace` copies and `fields` leaves out."""

    def __init__(self, fields: dict[str, Any], removed: Iterable[str]) -> None:
        holder: Any = make_dataclass("Removed", [(name, InitVar, None) for name in removed])
        self._fields = fields
        self._removed = holder.__dataclass_fields__

    def __get__(self, instance: object, owner: type) -> dict[str, Any]:
        given = getattr(instance, "__dict__", ())
        return self._fields | {name: field for name, field in self._removed.items() if name in given}


def renamed_fields(**new_names: str) -> Decorator:
    """Keep the old names of fields as attributes and constructor keywords: `@renamed_fields(old="new")`."""

    def decorate(cls: Any) -> Any:
        current = cls.__init__

        @functools.wraps(current)
        def __init__(self: object, *args: object, **kwargs: object) -> None:
            for old in new_names.keys() & kwargs.keys():
                warn(f"{cls.__name__}({old}=...) (now {new_names[old]})")
                # `dataclasses.replace` passes both names, and the old one has the change.
                kwargs[new_names[old]] = kwargs.pop(old)
            current(self, *args, **kwargs)

        def read(self: object, old: str) -> object:
            warn(f"{cls.__name__}.{old} (now {new_names[old]})")
            return getattr(self, new_names[old])

        cls.__init__ = __init__
        for old in new_names:
            setattr(cls, old, property(functools.partial(read, old=old)))
        return cls

    return decorate


def renamed_method(*, old: str, new: str) -> Decorator:
    """Let programs call a method by its old name, and override it under that name."""

    def add_other_name(cls: type) -> None:
        if method := vars(cls).get(new) or vars(cls).get(old):
            setattr(cls, old, method)
            setattr(cls, new, method)

    def decorate(cls: Any) -> Any:
        earlier = vars(cls).get("__init_subclass__")  # The class may have several renamed methods.

        def init_subclass(subclass: type) -> None:
            if earlier is not None:
                earlier.__func__(subclass)
            add_other_name(subclass)

        add_other_name(cls)
        cls.__init_subclass__ = classmethod(init_subclass)
        return cls

    return decorate


def old_members(holder: str, *names: str) -> Decorator:
    """Give a class methods and properties that it no longer defines. Each warns when it is used.

    Args:
        holder: The class that defines them, as "module:Class" within the `compat.frozen` of the decorated class's
            package. It is imported on first use.
        *names: The members.
    """

    def decorate(cls: Any) -> Any:
        package = cls.__module__.partition(".")[0]
        for name in names:
            setattr(cls, name, _FrozenMember(f"{package}.compat.frozen.{holder}", name))
        return cls

    return decorate


@dataclass(frozen=True)
class _FrozenMember:
    holder: str
    name: str

    def __get__(self, instance: object, owner: type) -> object:
        if instance is not None:
            warn(f"{owner.__name__}.{self.name}")
        return vars(pkgutil.resolve_name(self.holder))[self.name].__get__(instance, owner)


def adapted(adapter: Callable[..., Any]) -> Decorator:
    """Pass the calls of a function to `adapter`, which gets that function as its first argument."""

    def decorate(current: Any) -> Any:
        @functools.wraps(current)
        def call(*args: object, **kwargs: object) -> object:
            return adapter(current, *args, **kwargs)

        return call

    return decorate
