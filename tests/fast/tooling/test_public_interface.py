"""The names, commands, flags and routes that the manual shows still exist. `public_interface.toml` records them."""

import argparse
import importlib.util
import inspect
import pkgutil
import re
import tomllib
from pathlib import Path
from unittest import mock

import pytest

from megatron_rollout.http.app import build_app
from trainer_hooks.__main__ import COMMANDS

ROOT = Path(__file__).parents[3]
RECORD = tomllib.loads(Path(__file__).with_name("public_interface.toml").read_text())


class Parsing(BaseException):
    """Carries the parser out of a command before the command does anything."""


def parser_of(path):
    """Return the parser of a command's `main`, or one to which a function `add_*` has added its options."""
    function = pkgutil.resolve_name(path)
    if function.__name__.startswith("add_"):
        function(parser := argparse.ArgumentParser())
        return parser

    def stop(parser, *args, **kwargs):
        raise Parsing(parser)

    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop), pytest.raises(Parsing) as parsing:
        function([])
    return parsing.value.args[0]


def flags_of(parser):
    """Yield each flag as `--switch` or `--option=`, and each of its choices as `--option=choice`."""
    for flag, action in parser._option_string_actions.items():
        yield flag if action.nargs == 0 else f"{flag}="
        yield from (f"{flag}={choice}" for choice in action.choices or ())


def test_the_reference_lists_each_packages_public_names():
    rows = re.findall(r"(?m)^\| `([\w.]+)` \| (.*) \|$", (ROOT / "docs/reference/public_names.md").read_text())
    assert [package for package, _ in rows] == list(RECORD["names"])
    for package, listed in rows:
        module = importlib.import_module(package)
        assert re.findall(r"`(\w+)`", listed) == module.__all__
        assert set(RECORD["names"][package].split()) <= set(module.__all__)
        assert [name for name in module.__all__ if not hasattr(module, name)] == []


@pytest.mark.parametrize("path", RECORD["members"])
def test_the_documented_members_and_keywords_exist(path):
    target = pkgutil.resolve_name(path)
    parameters = inspect.signature(target).parameters if callable(target) else {}
    existing = {*dir(target), *getattr(target, "__dataclass_fields__", ()), *(f"{name}=" for name in parameters)}
    assert set(RECORD["members"][path].split()) - existing == set()


@pytest.mark.parametrize("command", RECORD["commands"])
def test_each_command_runs_its_documented_module(command):
    module, _ = COMMANDS[command]
    assert module == RECORD["commands"][command]
    spec = importlib.util.find_spec(module)
    if spec.submodule_search_locations:
        spec = importlib.util.find_spec(f"{module}.__main__")
    assert 'if __name__ == "__main__"' in Path(spec.origin).read_text()


def test_the_installed_scripts_exist():
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    assert all(callable(pkgutil.resolve_name(scripts[name])) for name in RECORD["scripts"])


@pytest.mark.parametrize("path", RECORD["flags"])
def test_the_documented_flags_and_choices_exist(path):
    assert set(RECORD["flags"][path].split()) - set(flags_of(parser_of(path))) == set()


@pytest.mark.parametrize("method", RECORD["routes"])
def test_the_servers_routes_exist(method):
    served = {route.path for route in build_app(mock.MagicMock()).routes if method in route.methods}
    assert set(RECORD["routes"][method].split()) - served == set()
