"""Tells the user when conversations do not fit into the KV cache."""

from __future__ import annotations

import logging

from megatron_rollout.types import PrefillCounts

logger = logging.getLogger(__name__)

#: The least seconds between two messages, and the share of repeated prefill that is worth one.
_INTERVAL_S, _NOTABLE_SHARE = 120.0, 0.25
#: If a larger share of the turns is held for as long as it may be, a limit in the client is faster than holding.
_OVERDUE_SHARE = 0.25


def advised_limit(counts: PrefillCounts) -> int | None:
    """Return how many episodes the client should run at a time, or None if it needs no limit."""
    if counts.overdue_turns > _OVERDUE_SHARE * counts.returned_turns:
        return counts.episodes_that_fit
    return None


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
        limit = advised_limit(counts)
        if limit and counts.overdue_turns > self._before.overdue_turns:
            logger.warning(
                "%d of %d turns were held for as long as --rollout-max-hold-seconds and --rollout-max-hold-steps allow, "
                "so conversations keep evicting each other. Limit the client to %d episodes at a time for this server.",
                *(counts.overdue_turns, counts.returned_turns, limit),
            )
        self._since = now
        self._before = counts
