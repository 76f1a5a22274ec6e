"""An import hook that keeps old module paths and moved names working.

An old module path resolves to the same module object as its successor. A moved name is imported on first use. Both
emit a `DeprecationWarning`. The tables are in `compat/moved.py` of each package.
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def install(modules: Mapping[str, str], names: Mapping[str, Mapping[str, str]]) -> None:
    """Register aliases. Call this before any of the modules in `names` is imported.

    Args:
        modules: Maps an old module path to the current one.
        names: Maps a current module path to the names that it lost, and each name to "module" or "module:new_name".
    """
    sys.meta_path.insert(0, _Finder(modules, names))


class _Finder:
    def __init__(self, modules: Mapping[str, str], names: Mapping[str, Mapping[str, str]]) -> None:
        self._modules, self._names = modules, names

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader: Any
        if name in self._modules:
            loader = _MovedModuleLoader(self._modules[name])
            return ModuleSpec(name, loader)
        if name in self._names and (spec := PathFinder.find_spec(name, path)):
            loader = _MovedNamesLoader(spec.loader, self._names[name])
            spec.loader = loader
            return spec
        return None


class _MovedModuleLoader:
    def __init__(self, successor: str) -> None:
        self._successor = successor

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        warnings.warn(f"{module.__name__} has moved to {self._successor}", DeprecationWarning, stacklevel=2)
        sys.modules[module.__name__] = importlib.import_module(self._successor)


class _MovedNamesLoader:
    """Load a module as usual, then give it a `__getattr__` that resolves its moved names."""

    def __init__(self, loader: Any, names: Mapping[str, str]) -> None:
        self._loader, self._names = loader, names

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
