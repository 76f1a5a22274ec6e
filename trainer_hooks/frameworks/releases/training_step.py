"""Recognize the code in a framework's trainer that we have read, and that meets the conditions of `launcher/step_gate.py`.

`known_steps.json` lists each such training step as the digests of its files. `known_functions.json` does the same for the
specs and trainer functions that the frameworks ship. tests/hosts/support/known_steps.py writes both.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import json
from collections.abc import Iterator
from pathlib import Path

KNOWN_STEPS = Path(__file__).with_name("known_steps.json")
KNOWN_FUNCTIONS = Path(__file__).with_name("known_functions.json")


def file_of(package: Path, module: str) -> Path | None:
    """Return the file of a module in the folder `package`, or None if it has none."""
    path = package.parent.joinpath(*module.split("."))
    return next((file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()), None)


def digest(package: Path, file: str) -> str:
    """Return a digest of a file's code, or "" if it is missing. Comments, docstrings and layout do not change it."""
    path = package / file
    if not path.is_file():
        return ""
    return hashlib.sha256("\n".join(_tokens(ast.parse(path.read_bytes(), str(path)))).encode()).hexdigest()[:12]


def differing_files(package: Path) -> list[str]:
    """Return the files in which the framework's training step differs from the nearest known one."""
    steps: list[dict[str, str]] = list(json.loads(KNOWN_STEPS.read_text())[package.name].values())
    digests = {file: digest(package, file) for file in {file for step in steps for file in step}}
    nearest = min(([file for file in step if digests[file] != step[file]] for step in steps), key=len)
    return [f"{package.name}/{file}" for file in nearest]


def is_known_function(path: str) -> bool:
    """Return whether we have read the function that this process would import as `path`. This imports nothing."""
    versions: dict[str, dict[str, str]] = json.loads(KNOWN_FUNCTIONS.read_text()).get(path, {})
    module = path.rpartition(".")[0]
    if not versions or (spec := importlib.util.find_spec(module.partition(".")[0])) is None:
        return False
    # `examples` is a namespace package, which can have several folders.
    for package in map(Path, spec.submodule_search_locations or ()):
        if file_of(package, module):
            digests = {file: digest(package, file) for file in set().union(*versions.values())}
            return any(files.items() <= digests.items() for files in versions.values())
    return False


def _tokens(node: object) -> Iterator[str]:
    """Serialize a syntax tree. `ast.dump` would do, but its output changes with the version of Python."""
    if isinstance(node, ast.Constant):
        yield ascii(node.value)
    elif isinstance(node, ast.AST):
        yield f"({type(node).__name__}"
        for name, value in ast.iter_fields(node):
            if isinstance(value, list):
                value = [child for child in value if not _has_no_effect(child, node)]
            if value not in (None, []):  # A newer Python has further fields, which are empty for older syntax.
                yield name
                yield from _tokens(value)
        yield ")"
    elif isinstance(node, list):
        for child in node:
            yield from _tokens(child)
    else:
        yield ascii(node)


def _has_no_effect(node: object, parent: ast.AST) -> bool:
    """Return whether `node` is a docstring, or the empty text that some releases of Python add to an f-string."""
    match node:
        case ast.Expr(ast.Constant(str())):
            return True
        case ast.Constant(""):
            return isinstance(parent, ast.JoinedStr)
    return False
