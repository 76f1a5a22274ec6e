"""Declare an option once, as a dataclass field with its flag, and derive checks, parsers and command lines from that."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from typing import Any, Literal, get_args

#: "trainer" is the built-in one, "launcher" is slime or Miles, and "custom" is any other caller of `add_engine_arguments`.
EntryPoint = Literal["server", "trainer", "launcher", "custom"]


class ConfigError(ValueError):
    """A configuration with at least one violation; `problems` has one line for each."""

    def __init__(self, problems: Iterable[str]) -> None:
        self.problems = list(problems)
        super().__init__("; ".join(self.problems))

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the list of problems. By default, unpickling would turn each character of the message into a problem."""
        return type(self), (self.problems,), vars(self)


def raise_if(problems: Iterable[str]) -> None:
    if problem_list := list(problems):
        raise ConfigError(problem_list)


def one_of(name: str, value: object, choices: Iterable[object]) -> Iterator[str]:
    known = list(choices)
    if value not in known:
        yield f"{name} must be one of {known}, got {value!r}"


class Number:
    """An argparse `type` for a number with a valid range, which `rule` describes.

    The range is checked after parsing, so that all invalid values are reported at once.
    """

    def __init__(self, kind: type[int] | type[float], rule: str, holds: Callable[[float], bool]) -> None:
        self.kind = kind
        self.rule = rule
        self.holds = holds
        self.__name__ = kind.__name__  # argparse uses this name in its error message.

    def __call__(self, text: str) -> float:
        return self.kind(text)

    def problems(self, name: str, value: Any) -> Iterator[str]:
        """Yield a problem unless `value` is such a number. Booleans are rejected."""
        if type(value) not in (int, self.kind) or not self.holds(value):
            yield f"{name} must be {'an integer ' if self.kind is int else ''}{self.rule}, got {value!r}"


count = Number(int, ">= 1", lambda n: n >= 1)
natural = Number(int, ">= 0", lambda n: n >= 0)
positive = Number(float, "a finite number > 0", lambda x: math.isfinite(x) and x > 0)

#: The values of an option: a range of numbers, a type, a tuple of choices, or None for a switch.
Kind = Number | type | tuple[str, ...] | None
#: What the help shows for a value.
_METAVARS = {int: "N", float: "X", str: "TEXT"}


def option_group(parser: argparse.ArgumentParser, title: str) -> Callable[..., None]:
    """Return a function that adds an option to the group `title`, unless the parser already has the option.

    That function's `name` may be several names with spaces between them. Its `kind` is a `Kind` or an argparse type. Its
    `needs` names the option, or "option value", without which the new option has no effect.
    """
    group = next(
        (existing for existing in parser._action_groups if existing.title == title), None
    ) or parser.add_argument_group(title)

    def add(name: str, kind: Any, text: str, default: Any = None, *, needs: str = "", **more: Any) -> None:
        names = name.split()
        if names[0] in parser._option_string_actions:
            return
        if kind is None:
            more["action"] = "store_true"
            default = False
        elif isinstance(kind, tuple):
            more["choices"] = kind
        else:
            more["type"] = kind
            more.setdefault("metavar", _METAVARS.get(getattr(kind, "kind", kind), kind.__name__.upper()))
        action = group.add_argument(*names, help=_with_default(text, default), default=default, **more)
        action.needs = needs  # type: ignore[attr-defined]

    return add


def _with_default(text: str, default: object) -> str:
    if type(default) not in (int, float, str) or "default:" in text:
        return text
    return f"{text.removesuffix('.')} (default: {default:{'g' if type(default) is float else ''}})."


@dataclass(frozen=True)
class Flag:
    """The command-line flag of a configuration field, and how each entry point offers it.

    The launchers pass each of their flags on to the servers.

    Attributes:
        server_names: The server's names, if it has SGLang's too. The first names the attribute of the parsed options.
        only: The entry points that have the flag.
        trainer_default: The default in all trainers. None leaves the field's own.
        server_default: The default in the server. None leaves the field's own.
        server_kind: The server's values, if it takes SGLang's and translates them.
        needs: The option without which this flag has no effect in a trainer. See `option_group`.
        basic: Whether the help lists the flag before the advanced ones.
        always_passed: Whether the launchers pass the value on even if it is the server's default.
        implies: For a switch without a field, the values that it gives to fields whose own flags are not given.
        sets, unset: The name and the default of the flag's field, which `flags_of` fills in.
    """

    name: str
    kind: Kind
    help: str
    _: KW_ONLY
    server_names: str = ""
    only: tuple[EntryPoint, ...] = get_args(EntryPoint)
    trainer_default: object = None
    server_default: object = None
    server_kind: Kind = None
    needs: str = "--rollout-backend megatron"
    basic: bool = False
    always_passed: bool = False
    implies: Mapping[str, object] = field(default_factory=dict)
    sets: str = ""
    unset: object = None

    def names(self, entry_point: EntryPoint) -> str:
        """Return the flag's names in an entry point, with spaces between them."""
        return self.server_names if entry_point == "server" and self.server_names else self.name

    def add_to(self, parser: argparse.ArgumentParser, title: str, entry_point: EntryPoint) -> None:
        """Add the flag to the group `title`, if the entry point has it."""
        if entry_point not in self.only:
            return
        is_server = entry_point == "server"
        kind = self.server_kind if is_server and self.server_kind else self.kind
        default = self.server_default if is_server else self.trainer_default
        text = _with_default(self.help, self.unset if default is None else default)
        option_group(parser, title)(self.names(entry_point), kind, text, default, needs="" if is_server else self.needs)

    def value(self, args: argparse.Namespace, entry_point: EntryPoint) -> object:
        """Return the flag's parsed value, or None if it is not set."""
        value = getattr(args, self.names(entry_point).split()[0].removeprefix("--").replace("-", "_"), None)
        return value if entry_point in self.only and value is not False else None


def option(
    default: object, kind: Kind, name: str = "", help: str = "", *, exact: bool | None = None, **settings: Any
) -> Any:
    """Declare a dataclass field with its allowed values (`kind`) and, if `name` is given, its command-line flag.

    `settings` are further fields of `Flag`. A switch turns its field on, or off if `default` is True. `exact` says
    whether `--true-on-policy` allows an engine option to differ from its default.
    """
    flag = Flag(name, kind, help, **settings) if name else None
    return field(default=default, metadata={"kind": kind, "flag": flag, "exact": exact})


def flags_of(config: type) -> list[Flag]:
    return [
        replace(flag, sets=config_field.name, unset=config_field.default)
        for config_field in fields(config)
        if (flag := config_field.metadata.get("flag"))
    ]


def field_values(flags: Iterable[Flag], args: argparse.Namespace, entry_point: EntryPoint) -> dict[str, Any]:
    """Return the values that parsed flags give to configuration fields, by field name, including implied values."""
    implied: dict[str, Any] = {}
    explicit = {}
    for flag in flags:
        if (value := flag.value(args, entry_point)) is not None:
            implied |= flag.implies
            if flag.sets:
                explicit[flag.sets] = not flag.unset if flag.kind is None else value
    return implied | explicit


def server_words(flags: Iterable[Flag], args: argparse.Namespace) -> list[str]:
    """Return the command-line arguments that pass a launcher's parsed flags on to a server."""
    words = []
    for flag in flags:
        value = flag.value(args, "launcher")
        if "server" in flag.only and value is not None and (flag.always_passed or value != flag.server_default):
            words += [flag.name] if flag.kind is None else [flag.name, str(value)]
    return words
