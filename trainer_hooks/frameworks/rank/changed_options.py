"""The floating-point options that training has changed in a rank, such as a fork's adaptive coefficient."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from numbers import Integral, Real


class ChangedOptions:
    """Compares `args` with its values at the end of the rank's `init`, which are the same in every cell."""

    def __init__(self, args: Namespace) -> None:
        self._args = args
        self._initial = dict(vars(args))

    def values(self) -> dict[str, float]:
        """Return the changed options. One that is clamped to an integer, or has started as 0 or None, counts too."""
        return {
            name: int(value) if isinstance(value, Integral) else float(value)
            for name, value in vars(self._args).items()
            if isinstance(value, Real) and _has_changed(value, self._initial.get(name))
        }

    def load(self, changed: Mapping[str, float]) -> None:
        """Take over another rank's `values`, and undo this rank's other changes."""
        for name in self.values().keys() - changed.keys():
            if name in self._initial:
                setattr(self._args, name, self._initial[name])
            else:
                delattr(self._args, name)
        vars(self._args).update(changed)


def _has_changed(value: Real, initial: object) -> bool:
    is_float = not isinstance(value, Integral) or isinstance(initial, float)
    return is_float and not (isinstance(initial, Real) and value == initial)
