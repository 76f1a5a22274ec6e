"""Change the specifications from which Miles' worker manager starts its processes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from trainer_hooks.frameworks.seam.targets import Target


def change_specs(create: Target, change: Callable[[Any], Any], reason: str) -> None:
    """Pass each result of a specification's class method `create` through `change`. Call this in the driver."""
    original = create.get()
    create.replace(staticmethod(lambda config: change(original(config))), reason=reason)
