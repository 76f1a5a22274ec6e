"""The method of `History` that has become a function of `frameworks/checkpoints/refusals.py`."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from trainer_hooks.frameworks.checkpoints import refusals


class HistoryMembers:
    def explain_loss(self: Any, args: Namespace) -> str:
        """Return why the run has no checkpoint to resume from, and which options prevent that."""
        return refusals.explain_loss(self, args)
