"""An import hook that keeps old module paths and moved names working.

An old module path resolves to the same module object as its successor. A moved name is imported on first use. Both
emit a `DeprecationWarning`. The tables are in `compat/moved.py` and `compat/first_release.py` of each package.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
import warnings
from collections import ChainMap
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def install(*tables: ModuleType) -> None:
    """Register the tables of these modules. Call this before importing any module that they name.

    Each may define:
        MODULES: Maps an old module path to the current one.
        NAMES: Maps a current module path to the names that it lost, and each name to "module" or "module:new_name".
        SPLIT_MODULES: Maps a removed module to the modules in which its names are looked up, in order.
    """
    sys.meta_path.insert(0, _Finder(tables))


class _Finder:
    def __init__(self, tables: Sequence[ModuleType]) -> None:
        self._tables = tables

    def _entries(self, table: str, name: str) -> list[Any]:
        return [entries[name] for module in self._tables if name in (entries := getattr(module, table, {}))]

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader: Any
        for successor in self._entries("MODULES", name):
            loader = _MovedModuleLoader(successor)
            return ModuleSpec(name, loader)
        for successors in self._entries("SPLIT_MODULES", name):
            if not PathFinder.find_spec(name, path) or not successors:
                loader = _SplitModuleLoader(successors)
                return ModuleSpec(name, loader, is_package=not successors)
        names = ChainMap(*self._entries("NAMES", name))
        if names and (spec := PathFinder.find_spec(name, path)):
            loader = _MovedNamesLoader(spec.loader, dict(names))
            spec.loader = loader
            return spec
        return None


class _SplitModuleLoader:
    def __init__(self, successors: Sequence[str]) -> None:
        self._successors = successors

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        warnings.warn(f"{module.__name__} is deprecated; see docs/upgrading.md", DeprecationWarning, stacklevel=2)

        def resolve(name: str) -> Any:
            for successor in () if name.startswith("_") else map(importlib.import_module, self._successors):
                if hasattr(successor, name):
                    return getattr(successor, name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}; see docs/upgrading.md")

        vars(module)["__getattr__"] = resolve


class _MovedModuleLoader:
    def __init__(self, successor: str) -> None:
        self._successor = successor

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        warnings.warn(f"{module.__name__} has moved to {self._successor}", DeprecationWarning, stacklevel=2)
        sys.modules[module.__name__] = importlib.import_module(self._successor)


class _MovedNamesLoader:
    """Load a module as usual, and give it a `__getattr__` that resolves its moved names."""

    def __init__(self, loader: Any, names: Mapping[str, str]) -> None:
        self._loader = loader
        self._names = names

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        fallback = vars(module).get("__getattr__")

        def resolve(name: str) -> Any:
            if target := self._names.get(name):
                target = target if ":" in target else f"{target}:{name}"
                message = f"{module.__name__}.{name} has moved to {target.replace(':', '.')}"
                warnings.warn(message, DeprecationWarning, stacklevel=2)
                return pkgutil.resolve_name(target)
            if fallback:
                return fallback(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = resolve
