"""`FrameworkCells.cut`, the released name of `build_micro_batches`. Programs may call it and override it."""

from __future__ import annotations

from typing import Any


def adapt(group: Any) -> None:
    """Give `FrameworkCells` and each of its subclasses both names for the method that the class defines."""

    def add_other_name(cls: Any) -> None:
        if method := vars(cls).get("build_micro_batches") or vars(cls).get("cut"):
            cls.build_micro_batches = cls.cut = method

    add_other_name(group.FrameworkCells)
    group.FrameworkCells.__init_subclass__ = classmethod(add_other_name)
