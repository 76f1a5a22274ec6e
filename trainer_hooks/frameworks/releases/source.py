"""Look a name up in a framework's source, without importing it. Most of our patches are applied only in its actors."""

from __future__ import annotations

import ast
import functools
import importlib.util
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

#: The result for a name that exists, or may exist, but whose definition cannot be followed.
_OPAQUE = ast.Pass()


@dataclass(frozen=True)
class Part:
    """A name of the framework.

    Attributes:
        module: The module through which we reach it, relative to the framework's package. It may import the name.
        names: Its dotted names in the supported versions, of which one must exist. With no module, these are flags.
        parameters: The parameters that the function must have, among others.
    """

    module: str
    names: tuple[str, ...]
    parameters: tuple[str, ...] = ()


class Source:
    """The files of a framework's package.

    A lookup follows imports and base classes within the package. It gives the benefit of the doubt to whatever it cannot
    follow, such as an import of `*`, so that a fork that works is not refused.
    """

    def __init__(self, package: Path) -> None:
        self.package = package
        self.parse = functools.cache(self._parse)

    def lacks(self, part: Part) -> str:
        """Describe `part` if the framework lacks it, and otherwise return ""."""
        if not part.module:
            return "" if any(map(self._mentions, part.names)) else f"the option {part.names[0]}"
        module = f"{self.package.name}.{part.module}"
        definitions = [node for name in part.names for node in self._find(module, name.split("."))]
        if not definitions:
            return f"{part.names[0]} in {module}"
        absent = min((_absent_parameters(node, part.parameters) for node in definitions), key=len)
        return f"the parameter {absent[0]} of {part.names[0]} in {module}" if absent else ""

    def file_of(self, module: str) -> Path | None:
        """Return the file of one of the framework's modules, or None if it has none."""
        path = self.package.parent.joinpath(*module.split("."))
        return next((file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()), None)

    def imported_module(self, module: str, statement: ast.ImportFrom) -> str:
        """Return the absolute name of the module from which a statement in `module` imports."""
        is_package = (file := self.file_of(module)) is not None and file.name == "__init__.py"
        parent = module if is_package else module.rpartition(".")[0]
        return importlib.util.resolve_name("." * statement.level + (statement.module or ""), parent)

    def _parse(self, file: Path) -> ast.Module:
        return ast.parse(file.read_bytes(), str(file))

    def _mentions(self, flag: str) -> bool:
        files = (
            file for file in self.package.rglob("*.py") if os.access(file, os.R_OK)
        )  # An editor's lock is a dead link.
        return any(flag.encode() in file.read_bytes() for file in files)

    def _find(self, module: str, path: Sequence[str], followed: frozenset[str] = frozenset()) -> Iterator[ast.AST]:
        """Yield the definitions of the dotted name `path` in `module`. `followed` holds the names that led here."""
        if module.partition(".")[0] != self.package.name:
            yield _OPAQUE
            return
        file = self.file_of(module)
        if not path:
            yield from [_OPAQUE] * (file is not None)
            return
        yield from self._find(f"{module}.{path[0]}", path[1:], followed)
        if file is not None and (name := ".".join([module, *path])) not in followed:
            yield from self._find_in(self.parse(file), module, path, followed | {name})

    def _find_in(self, scope: ast.AST, module: str, path: Sequence[str], followed: frozenset[str]) -> Iterator[ast.AST]:
        first, *rest = path
        for node in _bindings(scope):
            match node:
                case ast.ImportFrom(names=aliases):
                    for alias in aliases:
                        if alias.name == "*":
                            yield _OPAQUE
                        elif (alias.asname or alias.name) == first:
                            yield from self._find(self.imported_module(module, node), [alias.name, *rest], followed)
                case ast.ClassDef(name, bases) if name == first and rest:
                    members = list(self._find_in(node, module, rest, followed))
                    yield from members
                    for base in () if members else bases:
                        yield from self._find_in_base(base, module, rest, followed)
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) if name == first:
                    yield _OPAQUE if rest else node
                case ast.FunctionDef("__getattr__"):
                    yield _OPAQUE
                case ast.alias(name, renamed) if (renamed or name.partition(".")[0]) == first:
                    yield _OPAQUE
                case ast.Name(name) if name == first:
                    yield _OPAQUE

    def _find_in_base(
        self, base: ast.expr, module: str, path: Sequence[str], followed: frozenset[str]
    ) -> Iterator[ast.AST]:
        if not isinstance(base, ast.Name | ast.Attribute):
            yield _OPAQUE
        elif (name := ast.unparse(base)) not in ("ABC", "abc.ABC"):
            yield from self._find(module, [*name.split("."), *path], followed)


def _bindings(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that bind a name in a module or a class, also under an `if` or a `try`."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.ImportFrom | ast.alias):
            yield node
        elif isinstance(node, ast.Name):
            yield from [node] * isinstance(node.ctx, ast.Store)
        else:
            yield from _bindings(node)


def _absent_parameters(definition: ast.AST, parameters: Sequence[str]) -> list[str]:
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return []
    declared = {node.arg for node in ast.walk(definition.args) if isinstance(node, ast.arg)}
    return [name for name in parameters if name not in declared]
