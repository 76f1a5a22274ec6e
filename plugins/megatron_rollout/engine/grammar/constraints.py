"""The tokens that a grammar or a thinking budget allows next, as one bit mask per row of a step.

A step's masks depend on the previous step's tokens, and on its own draft tokens. The host waits for both only after it
has queued the forward pass, so the device stays busy while the masks are computed. Only the cell's leader computes them.
"""

from __future__ import annotations

import functools
import os
from bisect import bisect_left
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.process_groups_config import ProcessGroupCollection
from torch import Tensor

from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.engine.grammar.response import ConstrainedResponse, Position
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.sample import Sample
from megatron_rollout.runtime.device import device, on_gpu, to_device, to_host

if TYPE_CHECKING:
    from llguidance import LLExecutor

_MAX_THREADS = 8


@functools.cache
def _executor(threads: int) -> LLExecutor:
    from llguidance import LLExecutor

    return LLExecutor(threads)


def _threads_for(responses: list[ConstrainedResponse]) -> int:
    """Return how many threads compute these masks. The matchers of one grammar share a lock, so one thread serves them."""
    grammars = len({response.grammar for response in responses} - {None})
    return max(1, min(grammars, _MAX_THREADS, len(os.sched_getaffinity(0))))


class _Constrained(NamedTuple):
    """The constrained samples of a step: their indices among its samples and, on the leader, their responses."""

    step: Launched
    indices: list[int]
    responses: list[ConstrainedResponse]
    threads: int


class Constraints:
    """Tracks the grammars and thinking budgets of the running samples. `masks` is collective over the cell.

    Attributes:
        grammars: The compiler for the engine's tokenizer, which the engine sets.
    """

    grammars: Grammars

    def __init__(self, groups: ProcessGroupCollection) -> None:
        self._groups = groups
        self._is_leader = groups.tp.rank() == groups.pp.rank() == 0
        #: By the sample's id, which changes with a preemption. Other ranks than the leader know only the ids.
        self._running: dict[int, ConstrainedResponse | None] = {}
        self._previous: _Constrained | None = None
        self._drafts: tuple[Tensor, torch.cuda.Event] | None = None

    def admit(self, sample: Sample) -> None:
        """Start tracking a sample's grammar or thinking budget, in the step that completes its prefill."""
        if sample.params.constrained and self._is_leader:
            constraint = self._running[sample.id] = ConstrainedResponse(sample.params, sample.stop_ids, self.grammars)
            for token in sample.output_ids:
                constraint.advance(token)
        elif sample.params.constrained:
            self._running[sample.id] = None

    def note_drafts(self, drafts: Tensor) -> None:
        """Start copying the next step's draft tokens [decoding, drafts] to the host, ahead of its forward pass."""
        if self._running and self._is_leader:
            self._drafts = to_host(drafts.clone()), torch.cuda.Event()
            self._drafts[1].record()

    def masks(self, step: Launched) -> Tensor | None:
        """Return the bit masks of the allowed tokens for the step's constrained rows, or None if it has no such row.

        The result is uint8 [constrained rows, bytes] on the device.
        """
        if not self._running:
            return None
        previous = self._previous
        constrained = previous._replace(step=step) if previous and previous.step.ids == step.ids else self._locate(step)
        self._previous = constrained if constrained.indices else None
        if not constrained.indices:
            return None
        decoding = bisect_left(constrained.indices, step.batch.decoding)
        shape = decoding * step.batch.width + len(constrained.indices) - decoding, self.grammars.mask_bytes
        if self._is_leader:
            if previous is not None:
                _follow(previous)
            masks = torch.empty(shape, dtype=torch.uint8, pin_memory=on_gpu())
            self._compute(constrained, decoding, masks.numpy())
            masks = to_device(masks, device())
        else:
            masks = torch.empty(shape, dtype=torch.uint8, device=device())
        tp, pp = self._groups.tp, self._groups.pp
        if pp.size() > 1 and tp.rank() == 0:
            dist.broadcast(masks, group=pp, group_src=0)
        if tp.size() > 1:
            dist.broadcast(masks, group=tp, group_src=0)
        return masks

    def _locate(self, step: Launched) -> _Constrained:
        """Find the step's constrained samples, and forget those that no longer run."""
        indices = [index for index, key in enumerate(step.ids) if key in self._running]
        self._running = {step.ids[index]: self._running[step.ids[index]] for index in indices}
        responses = [response for response in self._running.values() if response]
        return _Constrained(step, indices, responses, _threads_for(responses))

    def _compute(self, constrained: _Constrained, decoding: int, masks: np.ndarray) -> None:
        """Fill `masks` for these samples, of which the first `decoding` have a row for each draft token too.

        It fills every sample's first row, then the rows after one draft token, and so on.
        """
        step, indices, responses, threads = constrained
        width = step.batch.width
        first_rows = [*range(0, decoding * width, width), *range(decoding * width, len(masks))]
        _fill(masks, responses, first_rows, threads)
        if decoding and width > 1:
            assert self._drafts is not None
            self._drafts[1].synchronize()
            drafts = self._drafts[0].numpy()[indices[:decoding]]
            _fill_after_drafts(masks, responses[:decoding], drafts, threads)
        for index, response in zip(indices, responses, strict=True):
            step.samples[index].grammar_error = response.error


def _follow(constrained: _Constrained) -> None:
    """Wait for an earlier step, whether or not the engine has collected it, and advance the grammars by its tokens."""
    step, indices, responses, _ = constrained
    if step.draws is None:
        return
    step.done.synchronize()
    tokens = step.draws.tokens.tolist()
    by_id = {step.ids[index]: response for index, response in zip(indices, responses, strict=True)}
    for row, _, key in step.rows():
        if key in by_id:
            by_id[key].advance(tokens[row])


def _fill(masks: np.ndarray, responses: list[ConstrainedResponse], rows: list[int], threads: int) -> None:
    """Write the mask of each response's next token into its row of `masks`."""
    from llguidance.numpy import fill_next_token_bitmask_par

    if matchers := [(response.matcher, row) for response, row in zip(responses, rows, strict=True) if response.matcher]:
        fill_next_token_bitmask_par(_executor(threads), matchers, masks.view(np.int32))
    if len(matchers) < len(rows):
        masks[[row for response, row in zip(responses, rows, strict=True) if response.matcher is None]] = 0xFF
    data, size = masks.reshape(-1).data, masks.shape[1]
    for response, row in zip(responses, rows, strict=True):
        if (matcher := response.answer_matcher) is None or matcher.is_stopped():
            response.complete(data[row * size : (row + 1) * size])


def _fill_after_drafts(
    masks: np.ndarray, responses: list[ConstrainedResponse], drafts: np.ndarray, threads: int
) -> None:
    """Write the masks that follow the draft tokens [responses, drafts], and leave the responses where they were."""
    width = drafts.shape[1] + 1
    before: list[tuple[ConstrainedResponse, Position]] = []
    live = np.arange(len(responses))
    for depth in range(1, width):
        tokens, rows = drafts[live, depth - 1], live * width + depth
        is_allowed = masks[rows - 1, tokens >> 3] >> (tokens & 7) & 1 == 1
        masks[(rows[~is_allowed, None] + np.arange(width - depth)).ravel()] = 0xFF  # These rows are never used.
        live = live[is_allowed]
        following = [responses[index] for index in live.tolist()]
        if depth == 1:
            before = [(response, response.begin_drafts()) for response in following]
        for response, token in zip(following, tokens[is_allowed].tolist(), strict=True):
            response.advance(token)
        _fill(masks, following, rows[is_allowed].tolist(), threads)
    for response, position in before:
        response.go_back(position)
