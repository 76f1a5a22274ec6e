"""Time the rollouts and evaluations of slime or Miles for the event log. This runs where the rollout function does."""

from __future__ import annotations

import time
from collections.abc import Iterable

from trainer_hooks.frameworks.rollouts.staleness import flattened


class GenerationTimer:
    """Runs from its creation, and gives the fields of the events `generation_began` and `generation_ended`."""

    def __init__(self, rollout_id: int, evaluation: bool = False) -> None:
        self._named = {"rollout_id": rollout_id, "evaluation": evaluation}
        self._began = time.monotonic()

    def began(self, servers: int) -> dict[str, object]:
        return {**self._named, "servers": servers}

    def ended(self, samples: Iterable[object] | None = None) -> dict[str, object]:
        """Stop, and count the generated tokens of a rollout's `samples`. Call this before any of them is masked."""
        fields: dict[str, object] = {**self._named, "seconds": time.monotonic() - self._began, "at": time.time()}
        if samples is not None:
            fields["tokens"] = sum(
                sample.response_length if sample.loss_mask is None else int(sum(sample.loss_mask))
                for sample in flattened(samples)
            )
        return fields
