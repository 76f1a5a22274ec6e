"""Tells the user when conversations do not fit into the KV cache."""

from __future__ import annotations

import logging

from megatron_rollout.types import PrefillCounts

logger = logging.getLogger(__name__)

#: The least seconds between two messages, and the share of repeated prefill that is worth one.
_INTERVAL_S, _NOTABLE_SHARE = 120.0, 0.25


class PrefillLog:
    """Warns at intervals while requests are held back, or much of the prefill is repeated."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._before = PrefillCounts()

    def is_due(self, now: float) -> bool:
        return now - self._since >= _INTERVAL_S

    def note(self, counts: PrefillCounts, now: float) -> None:
        """End an interval with the engine's current counts."""
        tokens = counts.tokens - self._before.tokens
        repeated = counts.repeated_tokens - self._before.repeated_tokens
        if counts.held_requests or repeated > _NOTABLE_SHARE * tokens:
            logger.warning(
                "in the last %.0f s, %d of %d prefilled tokens had been computed before; %d requests are held so that "
                "conversations stay cached. A larger KV cache or more servers would lower both.",
                *(now - self._since, repeated, tokens, counts.held_requests),
            )
        self._since = now
        self._before = counts
