"""A step that the runner has queued on the device, and the delivery of its scores and accepted drafts to their samples."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.prompt_logprobs import NO_MEMORY, PromptScores, Tables, has_nan
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.draws import Draws

NOT_FINITE = (
    "the logits of weight version {} are not finite; the weights hold NaN or infinity, or an activation overflowed"
)


@dataclass
class Launched:
    """A step that has been queued on the device. Its results are on the host once the event `done` has completed.

    Attributes:
        samples: The samples that get a token.
        ids: Their ids at the launch.
        version: The version of the weights at the launch.
        routing: The tokens' KV cache slots and their experts, if experts are recorded.
        batch: The step. Only its counts remain valid, since its arrays may be views.
        accepted: How many drafts of each decoding request were accepted, if the step had drafts.
        selections: Like `routing`, for the keys that sparse attention has selected.
        scores: For each row of `batch.to_score`, its sample's id at the launch and the tables of its chunk, or None
            if there was no memory for them.
    """

    samples: list[Sample]
    ids: list[int]
    version: int
    draws: Draws | None
    routing: tuple[Tensor, Tensor] | None
    done: torch.cuda.Event
    batch: Batch
    accepted: Tensor | None = None
    selections: tuple[Tensor, Tensor] | None = None
    scores: dict[int, tuple[int, list[Tables] | None]] = field(default_factory=dict)

    def rows(self) -> Iterable[tuple[int, Sample, int]]:
        """Return (row, sample, sample's id) for each row of `draws`, except for rows after a rejected draft token."""
        if self.accepted is None:
            return zip(range(len(self.ids)), self.samples, self.ids, strict=True)
        batch, valid = self.batch, self.used_rows()
        owners = np.append(np.arange(batch.decoding).repeat(batch.width), np.arange(batch.decoding, batch.sampling))
        rows = zip(np.flatnonzero(valid).tolist(), owners[valid].tolist(), strict=True)
        return [(row, self.samples[owner], self.ids[owner]) for row, owner in rows]

    def used_rows(self) -> np.ndarray:
        """Return whether each row of `draws` follows only accepted draft tokens."""
        batch = self.batch
        used = np.ones(batch.scored_tokens, bool)
        used[: batch.decode_tokens] = (np.arange(batch.width) <= accepted_drafts(self)[:, None]).ravel()
        return used


def accepted_drafts(step: Launched) -> np.ndarray:
    """Return how many draft tokens of each decoding request were accepted."""
    return np.zeros(step.batch.decoding, np.int32) if step.accepted is None else step.accepted.numpy()


def deliver_scores(step: Launched) -> list[Sample]:
    """Give each sample the prompt logprobs that this step has computed for it.

    Return the samples whose scoring ran out of memory, which have to end now.
    """
    failed = []
    for row, (launched_id, slices) in step.scores.items():
        sample = step.batch.to_score[row]
        if sample.id != launched_id or sample.done:
            continue
        length = len(sample.request.prompt_ids)
        if slices is None:
            sample.error = NO_MEMORY.format(length)
            failed.append(sample)
            continue
        sample.partial_scores = sample.partial_scores or PromptScores()
        sample.partial_scores.take(slices)
        if row < step.batch.sampling:
            scores, sample.partial_scores = sample.partial_scores.fields(length), None
            if has_nan(scores):
                sample.error = NOT_FINITE.format(step.version)
            else:
                sample.scores, sample.prompt_version = scores, step.version
    return failed


def deliver(
    step: Launched, tokens: list[int], logprobs: list[float], finite: bool, speculates: bool
) -> list[tuple[int, Sample, int]]:
    """Append a finished step's tokens to the samples that need no per-token handling, and count their draft tokens.

    This fast path handles a request at a time, so that accepted draft tokens cost the host little.

    Args:
        tokens, logprobs: The step's draws, also those after rejected drafts.
        finite: Whether all those logprobs are finite.
        speculates: Whether the engine has speculative decoding, and so counts its steps.

    Returns:
        The remaining rows, which the caller must handle one by one, in the format of `Launched.rows`.
    """
    batch, version, draws = step.batch, step.version, step.draws
    assert draws is not None
    if draws.top is not None and batch.width > 1:
        draws.used = step.used_rows()
    top_count, tops = draws.packed_top
    drafts = batch.width - 1
    left: list[tuple[int, Sample, int]] = []
    starts = range(0, batch.decode_tokens, batch.width)
    decoding = zip(step.samples, step.ids, starts, accepted_drafts(step).tolist(), strict=False)
    for sample, launched_id, start, accepted in decoding:
        if sample.id != launched_id:
            continue
        if speculates:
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
            if sample.packed_top_count == top_count:
                sample.packed_top_logprobs += tops[start:end]
            elif sample.packed_top_count:
                for row in range(start, end):
                    sample.append_details(draws, row)
        else:
            left += [(row, sample, launched_id) for row in range(start, end)]
    prefills = range(batch.decode_tokens, batch.scored_tokens)
    return left + list(zip(prefills, step.samples[batch.decoding :], step.ids[batch.decoding :], strict=True))
