"""Tells weights that no server can generate with from servers that have broken, so that restarts do not go on for ever."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection


class BrokenWeights:
    """Counts the servers that have ended because their logits were not finite.

    The weights are blamed when every server has failed with them, and so has a replacement, which got a new copy.

    Args:
        shared: Whether each server dies with its trainer cell, so that no copy is left when all have failed.
    """

    def __init__(self, *, shared: bool = False) -> None:
        self._shared = shared
        self._version: int | None = None
        self._exits: Counter[int] = Counter()

    def note_exit(self, server: int, version: int | None, servers: Collection[int]) -> str:
        """Record that a server with this weight version has ended. Return why the run must end, or "".

        Args:
            servers: All servers that generate or will be restarted.
        """
        if version != self._version:
            self._version = version
            self._exits.clear()
        self._exits[server] += 1
        has_retried = self._exits[server] > 1
        if not (has_retried or self._shared) or not all(self._exits[one] for one in servers):
            return ""
        again = ", also after a restart" if has_retried else ""
        return (
            f"every server computes NaN or infinity with weight version {version}{again}, so the "
            "trainer's weights are not finite or overflow in generation; resume from an earlier checkpoint (in slime and "
            "Miles, with --ckpt-step N), and check the learning rate and the gradient norms"
        )
