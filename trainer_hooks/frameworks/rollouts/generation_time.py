"""Time the rollouts and evaluations of slime or Miles for the event log. This runs where the rollout function does."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterable

from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import flattened


class GenerationTimer:
    """Times one rollout or evaluation, and builds the fields of the events `generation_began` and `generation_ended`.

    The time counts from the timer's creation.
    """

    def __init__(self, args: Namespace, rollout_id: int, evaluation: bool = False) -> None:
        self._args = args
        self._named = {"rollout_id": rollout_id, "evaluation": evaluation}
        self._began = time.monotonic()

    def began(self, servers: int) -> dict[str, object]:
        return {**self._named, "servers": servers}

    def ended(self, samples: Iterable[object] | None = None) -> dict[str, object]:
        """Return the fields of `generation_ended`, with the duration and the generated tokens of a rollout's `samples`.

        Call this before any of the samples is masked.
        """
        fields: dict[str, object] = {**self._named, "seconds": time.monotonic() - self._began, "at": time.time()}
        if samples is not None:
            flat = list(flattened(samples))
            fields["tokens"] = sum(
                sample.response_length if sample.loss_mask is None else int(sum(sample.loss_mask)) for sample in flat
            )
            fields["in_background"] = not _generates_within_its_call(self._args)
            drafted = [info for sample in flat if (info := getattr(sample, "spec_info", None))]
            if steps := sum(getattr(info, "spec_verify_ct", 0) for info in drafted):
                fields["tokens_per_step"] = (
                    1 + sum(getattr(info, "spec_accept_token_num", 0) for info in drafted) / steps
                )
        return fields


def _generates_within_its_call(args: Namespace) -> bool:
    """Return whether the rollout function is known to generate its samples during its own call.

    Other rollout functions may take their samples from a queue, as the fully asynchronous ones do.
    """
    options = view(args)
    is_known = options.rollout_function_path in adapter().rollout_functions or options.max_rollouts_ahead
    return bool(is_known) and not options.load_debug_rollout_data
