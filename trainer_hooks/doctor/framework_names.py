"""Compare a framework's source with the record of the names that we use in that version. Nothing of it is imported.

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
#: Stands for a file in a record, and lists the names that the framework may define in any file.
ANYWHERE = "*"

#: For each file, its names with their parameters, such as {"Class.method": "(first, second)", "--flag": ""}.
type Names = dict[str, dict[str, str]]


def version_of(package: Path) -> str:
    """Return the name of the record for a framework's package, by the layouts that the launcher tells apart."""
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
    """Return the names that we use in a version. A record without a list of them gives its differences from another."""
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
    """Return everything that the files of a package define, by their paths from the package's parent."""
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
    named = [one.arg for one in (*given.posonlyargs, *given.args, *given.kwonlyargs) if one.arg not in ("self", "cls")]
    starred = [f"*{one.arg}" for one in (given.vararg, given.kwarg) if one]
    return f"({', '.join(named + starred)})"
