"""Find what our adapters use of one version of slime or Miles, by parsing them."""

from __future__ import annotations

import argparse
import ast
import functools
import runpy
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from name_records import read_record

from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.rules import BOTH, RULES

ROOT = Path(__file__).parents[3]
_ADAPTERS = ROOT / "trainer_hooks/frameworks"
#: Patches of these belong to other packages, or to ourselves.
_OTHER_OWNERS = ("args.", "httpx.", "megatron.", "multiprocessing.", "ray.", "requests.", "torch.", "trainer_hooks.")


@dataclass
class Uses:
    """What the adapters of one version use.

    Attributes:
        paths: The dotted paths that they import or patch.
        members: The names that they patch or call remotely on objects that they get at run time.
        methods: Every name that they define as a method, read as an attribute or write as a string. Those that a class of
            the framework has are the methods that they override or call.
        optional: The options that rules or `option` read. If one is renamed, they silently see None.
        required: The options that they read as attributes, and do not set themselves.
    """

    paths: set[str] = field(default_factory=set)
    members: set[str] = field(default_factory=set)
    methods: set[str] = field(default_factory=set)
    optional: set[str] = field(default_factory=set)
    required: set[str] = field(default_factory=set)


def adapters(version: str) -> list[Path]:
    """Return our files that serve a version."""
    framework = version.partition("-")[0]
    unused = ("miles/" if framework == "slime" else "slime/", *read_record(version)["unused_adapters"])
    files = [path for path in _ADAPTERS.rglob("*.py") if not str(path.relative_to(_ADAPTERS)).startswith(unused)]
    return [ROOT / f"trainer_hooks/{framework}.py", *sorted(files)]


@functools.cache
def option_uses(version: str) -> Uses:
    """Return only the options, which is quicker than `uses`."""
    framework = version.partition("-")[0]
    found = Uses(
        optional={rule.name for (_, own), rules in RULES.items() if own in (BOTH, framework) for rule in rules}
    )
    assigned = set()
    for node in (node for path in adapters(version) for node in _nodes(path)):
        match node:
            case ast.Call(ast.Name("option"), [_, ast.Constant(str(name))]):
                found.optional.add(name)
            case ast.Attribute(ast.Name("args") | ast.Attribute(_, "args" | "_args"), name, context):
                (found.required if isinstance(context, ast.Load) else assigned).add(name)
    ours = vars(add_launcher_arguments(argparse.ArgumentParser()).parse_args([])).keys()
    found.optional -= ours
    found.required -= assigned | ours
    return found


def options_of(version: str) -> set[str]:
    """Return the attributes that a version's parser leaves in `args`. test_recorded_options.py keeps the lists true."""
    record = read_record(version)
    if "like" not in record:
        return set((ROOT / f"tests/hosts/stored/options_{version}.txt").read_text().split())
    removed, added = (set(map(attribute_of, record[change]["options"])) for change in ("removed", "added"))
    return options_of(record["like"]) - removed | added


def attribute_of(flag: str) -> str:
    return flag.removeprefix("--").replace("-", "_")


@functools.cache
def uses(version: str) -> Uses:
    framework = version.partition("-")[0]
    found = Uses(optional=option_uses(version).optional, required=option_uses(version).required)
    for path in adapters(version):
        found.paths |= set(_imported_paths(path, framework))
        literals = {node.value for node in _nodes(path) if isinstance(node, ast.Constant)}
        for target in _inventory()[path]:
            first, _, rest = target.partition(".")
            name = target.rpartition(".")[2]
            if first in (framework, "framework") and "|" not in target:
                found.paths.add(f"{framework}.{rest}")
            elif name in literals and not target.startswith(("slime.", "miles.", *_OTHER_OWNERS)):
                found.members.add(name)
        for node in _nodes(path):
            match node:
                case ast.Attribute(ast.Attribute(_, name), "remote"):
                    found.members.add(name)
                case ast.Attribute(_, name) | ast.Constant(str(name)):
                    found.methods.add(name)
                case ast.ClassDef(body=body):
                    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
                    found.methods.update(member.name for member in body if isinstance(member, functions))
    return found


def _imported_paths(path: Path, framework: str) -> Iterator[str]:
    """Yield what a file imports from the framework, and the attributes that it reads of those."""
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in _nodes(path)
        if isinstance(node, ast.ImportFrom) and str(node.module).partition(".")[0] == framework
        for alias in node.names
    }
    yield from imported.values()
    for node in _nodes(path):
        if isinstance(node, ast.Attribute):
            first, _, rest = ast.unparse(node).partition(".")
            if first in imported:
                yield f"{imported[first]}.{rest}"


@functools.cache
def _nodes(path: Path) -> list[ast.AST]:
    """Return the nodes of a file, without those that only type checkers see."""
    tree = ast.parse(path.read_text())
    tree.body = [one for one in tree.body if not (isinstance(one, ast.If) and "TYPE_CHECKING" in ast.unparse(one.test))]
    return list(ast.walk(tree))


@functools.cache
def _inventory() -> dict[Path, list[str]]:
    return runpy.run_path(str(ROOT / "docs/generate.py"))["inventory"]()
