"""Replace a framework's function or class wherever its code uses it, whichever module defines it."""

from __future__ import annotations

import sys
from types import ModuleType

from megatron_rollout.patches import patch


def replace_everywhere(owner: ModuleType, name: str, replacement: object) -> None:
    """Replace an attribute of `owner`, also in the framework's modules and the script that have already imported it."""
    original = getattr(owner, name)
    packages = owner.__name__.partition(".")[0], "__main__"
    for path, module in list(sys.modules.items()):
        if module is owner or path.partition(".")[0] in packages:
            for alias, value in list(getattr(module, "__dict__", {}).items()):
                if value is original:
                    patch(module, alias, replacement, reason="A module may have imported a replaced name.")
