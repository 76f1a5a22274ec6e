"""Check that a framework's source still defines the names that we use in that version, without importing it.

Most patches are applied only inside the framework's actors, so trying the launcher's patches would not find their targets.
`records/` has one file per version. tests/hosts/support/names.py derives their names from our patches and imports.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

RECORDS = Path(__file__).with_name("records")
#: The key that a record uses instead of a file, for names that the framework may define in any file.
ANYWHERE = "*"

#: For each file, its names with their parameters, such as {"Class.method": "(first, second)", "--flag": ""}.
type Names = dict[str, dict[str, str]]


def version_of(package: Path) -> str:
    """Detect the version of an installed framework from its file layout, and return the name of its file in `records/`."""
    if package.name == "slime":
        return "slime-0.4" if (package / "ray/serving.py").exists() else "slime"
    if (package / "ray/rollout.py").exists():
        return "miles-rl"
    if (package / "ray/rollout/server_group.py").exists():
        return "miles-0.1"
    return "miles-0.2" if "AllConfig" in dict(_definitions(package / "utils/arguments.py")) else "miles"


def read_record(version: str) -> dict[str, Any]:
    record: dict[str, Any] = json.loads((RECORDS / f"{version}.json").read_text())
    return record


def recorded_names(version: str) -> Names:
    """Return the framework's names that we use in `version`. A record lists them, or its differences from another record."""
    record = read_record(version)
    if "names" in record:
        return dict(record["names"])
    removed = record["removed"]
    names: Names = {}
    for file, entries in recorded_names(record["like"]).items():
        gone = {*removed["names"].get(file, ()), *removed["options"]}
        if file not in removed["files"]:
            names[file] = {name: "" for name in entries if name not in gone and name.partition(".")[0] not in gone}
    for file, added in record["added"]["names"].items():
        names[file] = names.get(file, {}) | dict.fromkeys(added, "")
    return names


def defined_names(package: Path) -> Names:
    """Return the names and flags that each file of a package defines, keyed by its path from the package's parent."""
    names = {str(path.relative_to(package.parent)): dict(_definitions(path)) for path in sorted(package.rglob("*.py"))}
    names[ANYWHERE] = {name.rpartition(".")[2]: "" for entries in names.values() for name in entries}
    return names


def missing_names(used: Names, defined: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return the names that are used but not defined, each with its file."""
    return [
        name if file == ANYWHERE else f"{name} in {file}"
        for file, entries in used.items()
        for name in entries
        if name not in defined.get(file, ())
    ]


def _definitions(path: Path) -> Iterator[tuple[str, str]]:
    """Yield a file's flags, its top-level names and the members of its classes."""
    module = ast.parse(path.read_bytes())
    for node in ast.walk(module):
        match node:
            case ast.Call(ast.Attribute(_, "add_argument"), flags):
                yield from ((str(flag.value), "") for flag in flags if isinstance(flag, ast.Constant))
    yield from _bound_names(module, "")


def _bound_names(scope: ast.AST, prefix: str) -> Iterator[tuple[str, str]]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, _parameters(node.args)
        elif isinstance(node, ast.ClassDef):
            yield prefix + node.name, ""
            yield from _bound_names(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.alias):
            yield prefix + (node.asname or node.name.partition(".")[0]), ""
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield prefix + node.id, ""
        else:
            yield from _bound_names(node, prefix)


def _parameters(given: ast.arguments) -> str:
    named = [
        parameter.arg
        for parameter in (*given.posonlyargs, *given.args, *given.kwonlyargs)
        if parameter.arg not in ("self", "cls")
    ]
    starred = [f"*{parameter.arg}" for parameter in (given.vararg, given.kwarg) if parameter]
    return f"({', '.join(named + starred)})"
