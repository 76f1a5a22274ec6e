"""Read the files of a package without importing it."""

from __future__ import annotations

import ast
import functools
from pathlib import Path


class Source:
    """The files of a framework's package."""

    def __init__(self, package: Path) -> None:
        self.package = package
        self.parse = functools.cache(self._parse)

    def file_of(self, module: str) -> Path | None:
        """Return the file of one of the package's modules, or None if it has none."""
        path = self.package.parent.joinpath(*module.split("."))
        return next((file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()), None)

    def _parse(self, file: Path) -> ast.Module:
        return ast.parse(file.read_bytes(), str(file))
