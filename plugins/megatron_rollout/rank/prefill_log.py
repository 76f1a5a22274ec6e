"""Tells the user when conversations do not fit into the KV cache."""

from __future__ import annotations

import logging

from megatron_rollout.types import PrefillCounts

logger = logging.getLogger(__name__)

#: The minimum seconds between two warnings, and the fraction of repeated prefill that triggers one.
_INTERVAL_S, _NOTABLE_SHARE = 120.0, 0.25
#: If a larger fraction of turns reaches the maximum hold time, limiting the client's concurrency is faster than
#: holding.
_OVERDUE_SHARE = 0.25


def advised_limit(counts: PrefillCounts) -> int | None:
    """Return the number of concurrent episodes to recommend to the client, or None if it needs no limit.

    A limit is recommended when many conversation turns have waited the maximum time for room in the KV cache.
    """
    if counts.overdue_turns > _OVERDUE_SHARE * counts.returned_turns:
        return counts.episodes_that_fit
    return None


class PrefillLog:
    """Warns periodically while requests wait so that conversations stay cached, or much prefill is recomputed."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._before = PrefillCounts()

    def is_due(self, now: float) -> bool:
        return now - self._since >= _INTERVAL_S

    def note(self, counts: PrefillCounts, now: float) -> None:
        """Log the warnings for the interval that ends `now`, given the engine's cumulative counts, and start the next."""
        tokens = counts.tokens - self._before.tokens
        repeated = counts.repeated_tokens - self._before.repeated_tokens
        if counts.held_requests or repeated > _NOTABLE_SHARE * tokens:
            logger.warning(
                "in the last %.0f s, %d of %d prefilled tokens had been computed before; %d requests are held in the "
                "queue so that running conversations stay cached. A larger KV cache or more servers would lower both.",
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
