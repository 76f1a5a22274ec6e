"""Detect weights that give NaN logits on every server, so that the run ends instead of restarting servers forever."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection


class BrokenWeights:
    """Counts the servers that exited because their logits were NaN or infinite, for the current weight version.

    The weights are at fault when every server has failed with them, and so has a restarted server that got a fresh
    copy.

    Args:
        shared: Whether each server dies together with its trainer cell. No fresh copy is then left once all have
            failed, so one failure of each server is enough.
    """

    def __init__(self, *, shared: bool = False) -> None:
        self._shared = shared
        self._version: int | None = None
        self._exits: Counter[int] = Counter()

    def note_exit(self, server: int, version: int | None, servers: Collection[int]) -> str:
        """Record that a server exited on non-finite logits. Return an error message if the weights are at fault, or "".

        Args:
            servers: All servers that generate or will be restarted.
        """
        if version != self._version:
            self._version = version
            self._exits.clear()
        self._exits[server] += 1
        has_retried = self._exits[server] > 1
        if not (has_retried or self._shared) or not all(self._exits[index] for index in servers):
            return ""
        again = ", also after a restart" if has_retried else ""
        return (
            f"every server computes NaN or infinity with weight version {version}{again}, so the "
            "trainer's weights are not finite or overflow in generation; resume from an earlier checkpoint (in slime and "
            "Miles, with --ckpt-step N), and check the learning rate and the gradient norms"
        )
