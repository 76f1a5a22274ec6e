"""Weight updates from slime's train actor to rollout engines that may fail."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import ray


class EngineLost(RuntimeError):
    """An engine died in a weight update."""


class EngineHandles:
    """The rollout manager as slime's `update_weights` sees it: one cell's engines. What else it asks for, the driver has
    done."""

    def __init__(self, found: Any) -> None:
        self._found = found

    def __getattr__(self, name: str) -> Any:
        answer = self._found if name == "get_updatable_engines_and_lock" else None
        return SimpleNamespace(remote=lambda: ray.put(answer))
