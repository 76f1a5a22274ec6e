"""Hands a step's tokens to their samples a request at a time, so that accepted drafts cost the host little."""

from __future__ import annotations

import numpy as np

from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.sample import Sample


def accepted_drafts(step: Launched) -> np.ndarray:
    """Return how many drafts of each decoding request were right."""
    return np.zeros(step.batch.decoding, np.int32) if step.accepted is None else step.accepted.numpy()


def deliver(step: Launched, tokens: list[int], logprobs: list[float], *, finite: bool) -> list[tuple[int, Sample, int]]:
    """Count the step's drafts, and append the tokens of samples that simply go on.

    Args:
        step: A step that has finished.
        tokens: Its tokens, also those after rejected drafts.
        logprobs: Their logprobs.
        finite: Whether all of those are finite.

    Returns:
        The rows that have to be looked at one by one, as in `Launched.rows`.
    """
    batch, version = step.batch, step.version
    drafts = batch.width - 1
    left: list[tuple[int, Sample, int]] = []
    starts = range(0, batch.decode_tokens, batch.width)
    decoding = zip(step.samples, step.ids, starts, accepted_drafts(step).tolist(), strict=False)
    for sample, launched_id, start, accepted in decoding:
        if sample.id != launched_id:
            continue
        sample.decode_steps += 1
        sample.drafted += drafts
        sample.accepted += accepted
        end = start + accepted + 1
        new = tokens[start:end]
        if (
            finite
            and sample.needs_only_tokens
            and sample.remaining > accepted + 1
            and not sample.done
            and sample.spans[-1][1] == version
            and sample.stop_ids.isdisjoint(new)
        ):
            sample.tokens += new
            sample.logprobs += logprobs[start:end]
            sample.remaining -= accepted + 1
        else:
            left += [(row, sample, launched_id) for row in range(start, end)]
    prefills = range(batch.decode_tokens, batch.scored_tokens)
    return left + list(zip(prefills, step.samples[batch.decoding :], step.ids[batch.decoding :], strict=True))
