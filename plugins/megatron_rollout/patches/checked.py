"""Replace attributes of other packages, and fail if the target is missing or has changed.

A plain assignment still succeeds after upstream renames its target, and the patch then silently has no effect.
docs/reference/patches.md is generated from the calls to these functions.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import pkgutil
from collections.abc import Callable, Iterator, Sequence
from types import CodeType
from typing import Any

#: The first argument of a wrapper. See `wrapper_of`.
type Original = Callable[..., Any]


class PatchError(RuntimeError):
    """The installed version of a package does not have what a patch expects."""


class Overlay:
    """A module with some attributes replaced, to patch it for only one of its importers."""

    def __init__(self, module: Any, **replaced: Any) -> None:
        vars(self).update(replaced, _module=module)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


def require(owner: Any, name: str, *, reason: str, params: Sequence[str] = (), uses: Sequence[str] = ()) -> Any:
    """Check an attribute of another package and return it, for example a private method that a subclass overrides.

    Args:
        owner: A module, class, instance or dict, or its dotted import path.
        name: The attribute, or the key if `owner` is a dict.
        reason: One sentence that says why the patch is needed.
        params: Parameter names that the target must have, in this order. It may have others too.
        uses: Attributes that the target's code must refer to, such as a method that a subclass overrides.

    Raises:
        PatchError: The target is missing, or its parameters or its code do not match.
    """
    owner = _resolve(owner, reason)
    try:
        target = owner[name] if isinstance(owner, dict) else getattr(owner, name)
    except (AttributeError, KeyError):
        raise patch_error(f"{_describe(owner)}.{name} does not exist", reason) from None
    if params:
        actual_params = list(inspect.signature(target).parameters) if callable(target) else []
        if [param for param in actual_params if param in params] != list(params):
            problem = f"takes ({', '.join(actual_params)}), but the patch expects ({', '.join(params)})"
            raise patch_error(f"{_describe(owner)}.{name} {problem}", reason)
    if uses and (unused := sorted(set(uses) - names_used_by(inspect.unwrap(target).__code__))):
        raise patch_error(f"{_describe(owner)}.{name} no longer uses {', '.join(unused)}", reason)
    return target


def patch(owner: Any, name: str, replacement: Any, *, reason: str, params: Sequence[str] = ()) -> Any:
    """Check an attribute as `require` does, set it to `replacement` and return its previous value."""
    owner = _resolve(owner, reason)
    original = require(owner, name, reason=reason, params=params)
    _assign(owner, name, replacement)
    return original


def wrapper_of(
    owner: Any, name: str | tuple[str, ...], *, params: Sequence[str] = (), until: contextlib.ExitStack | None = None
) -> Callable[[Original], None]:
    """Return a decorator that patches a function with a wrapper, permanently or until the `until` stack is closed.

    The wrapper receives the original function before the arguments, and the first line of its docstring is the reason.
    Callers still see the original's signature and attributes. For a function that was renamed, `name` lists its names in
    the supported versions, and the first that exists is patched.
    """

    def install(wrapper: Original) -> None:
        def replacement(*args: object, **kwargs: object) -> Any:
            return wrapper(original, *args, **kwargs)

        reason = (wrapper.__doc__ or "").partition("\n")[0]
        present = name if isinstance(name, str) else _first_present(owner, name, reason)
        result = (patched if until else patch)(owner, present, replacement, reason=reason, params=params)
        original = until.enter_context(result) if until else result
        functools.update_wrapper(replacement, original)
        if inspect.iscoroutinefunction(wrapper):
            inspect.markcoroutinefunction(replacement)

    return install


@contextlib.contextmanager
def patched(owner: Any, name: str, replacement: Any, *, reason: str, params: Sequence[str] = ()) -> Iterator[Any]:
    """Apply `patch` for the duration of a `with` block, and yield the previous value."""
    owner = _resolve(owner, reason)
    before = dict(getattr(owner, "__dict__", {}))  # Unlike getattr, this preserves staticmethod and classmethod.
    original = patch(owner, name, replacement, reason=reason, params=params)
    try:
        yield original
    finally:
        if name not in before and name in getattr(owner, "__dict__", {}):
            delattr(owner, name)  # The attribute was inherited.
        else:
            _assign(owner, name, before.get(name, original))


def _first_present(owner: Any, names: Sequence[str], reason: str) -> str:
    owner = _resolve(owner, reason)
    for name in names:
        if hasattr(owner, name):
            return name
    raise patch_error(f"{_describe(owner)} has neither {' nor '.join(names)}", reason)


def names_used_by(code: CodeType) -> set[str]:
    """Return the global names and attributes that a function's code refers to, including its inner functions."""
    return set(code.co_names).union(*(names_used_by(inner) for inner in code.co_consts if isinstance(inner, CodeType)))


def _resolve(owner: Any, reason: str) -> Any:
    if not isinstance(owner, str):
        return owner
    try:
        return pkgutil.resolve_name(owner)
    except (ImportError, AttributeError) as error:
        raise patch_error(f"{owner} cannot be imported ({error})", reason) from error


def _assign(owner: Any, name: str, value: Any) -> None:
    if isinstance(owner, dict):
        owner[name] = value
    else:
        setattr(owner, name, value)


def _describe(owner: Any) -> str:
    if inspect.ismodule(owner):
        return owner.__name__
    cls = owner if inspect.isclass(owner) else type(owner)
    return f"{cls.__module__}.{cls.__qualname__}"


def patch_error(problem: str, reason: str) -> PatchError:
    return PatchError(
        f"Cannot apply a patch: {problem}. Purpose of the patch: {reason.rstrip('.')}. "
        "Install a version of that package that docs/compatibility.md lists."
    )
