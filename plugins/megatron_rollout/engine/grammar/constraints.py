"""The tokens that a grammar or a thinking budget allows next, as one bit mask per row of a step.

A step's masks depend on the previous step's tokens, and on its own draft tokens. The host waits for both only after it
has queued the forward pass, so the device stays busy while the masks are computed. Only the cell's leader computes them.
"""

from __future__ import annotations

import functools
import os
from bisect import bisect_left
from typing import TYPE_CHECKING, cast

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.process_groups_config import ProcessGroupCollection
from torch import Tensor

from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.engine.grammar.response import ConstrainedResponse
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.sample import Sample
from megatron_rollout.runtime.device import device, on_gpu, to_device, to_host

if TYPE_CHECKING:
    from llguidance import LLExecutor


@functools.cache
def _executor() -> LLExecutor:
    from llguidance import LLExecutor

    return LLExecutor(min(8, len(os.sched_getaffinity(0))))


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
        self._previous: Launched | None = None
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
        running = self._running
        places = [place for place, key in enumerate(step.ids) if key in running]
        if len(places) < len(running):
            self._running = {key: running[key] for key in step.ids if key in running}
        previous, self._previous = self._previous, step if places else None
        if not places:
            return None
        decoding = bisect_left(places, step.batch.decoding)
        shape = decoding * step.batch.width + len(places) - decoding, self.grammars.mask_bytes
        if self._is_leader:
            self._follow(previous)
            masks = torch.empty(shape, dtype=torch.uint8, pin_memory=on_gpu())
            self._compute(step, places, decoding, masks.numpy())
            masks = to_device(masks, device())
        else:
            masks = torch.empty(shape, dtype=torch.uint8, device=device())
        tp, pp = self._groups.tp, self._groups.pp
        if pp.size() > 1 and tp.rank() == 0:
            dist.broadcast(masks, group=pp, group_src=0)
        if tp.size() > 1:
            dist.broadcast(masks, group=tp, group_src=0)
        return masks

    def _follow(self, step: Launched | None) -> None:
        """Wait for an earlier step, whether or not the engine has collected it, and advance the grammars by its tokens."""
        if step is None or step.draws is None:
            return
        step.done.synchronize()
        tokens, running = step.draws.tokens.tolist(), self._running
        for row, _, key in step.rows():
            if (response := running.get(key)) is not None:
                response.advance(tokens[row])

    def _compute(self, step: Launched, places: list[int], decoding: int, masks: np.ndarray) -> None:
        """Fill `masks` for the step's samples at `places`, of which the first `decoding` have a row for each draft too.

        It fills every sample's first row, then the rows after one draft token, and so on.
        """
        responses = cast("list[ConstrainedResponse]", [self._running[step.ids[place]] for place in places])
        width = step.batch.width
        first_rows = [*range(0, decoding * width, width), *range(decoding * width, len(masks))]
        _fill(masks, responses, first_rows)
        if decoding and width > 1:
            assert self._drafts is not None
            self._drafts[1].synchronize()
            _fill_after_drafts(masks, responses[:decoding], self._drafts[0].numpy()[places[:decoding]])
        for place, response in zip(places, responses, strict=True):
            if response.error:
                step.samples[place].grammar_error = response.error


def _fill(masks: np.ndarray, responses: list[ConstrainedResponse], rows: list[int]) -> None:
    """Write the mask of each response's next token into its row of `masks`."""
    from llguidance.numpy import fill_next_token_bitmask_par

    if matchers := [(response.matcher, row) for response, row in zip(responses, rows, strict=True) if response.matcher]:
        fill_next_token_bitmask_par(_executor(), matchers, masks.view(np.int32))
    if len(matchers) < len(rows):
        masks[[row for response, row in zip(responses, rows, strict=True) if response.matcher is None]] = 0xFF
    data, size = masks.reshape(-1).data, masks.shape[1]
    for response, row in zip(responses, rows, strict=True):
        if (matcher := response.answer_matcher) is None or matcher.is_stopped() or response.error:
            response.complete(data[row * size : (row + 1) * size])


def _fill_after_drafts(masks: np.ndarray, responses: list[ConstrainedResponse], drafts: np.ndarray) -> None:
    """Write the masks that follow the draft tokens [responses, drafts], and leave the responses as they were."""
    width = drafts.shape[1] + 1
    before = [response.position for response in responses]
    live = np.arange(len(responses))
    for depth in range(1, width):
        tokens, rows = drafts[live, depth - 1], live * width + depth
        is_allowed = masks[rows - 1, tokens >> 3] >> (tokens & 7) & 1 == 1
        masks[(rows[~is_allowed, None] + np.arange(width - depth)).ravel()] = 0xFF  # These rows are never used.
        live = live[is_allowed]
        following = [responses[index] for index in live.tolist()]
        for response, token in zip(following, tokens[is_allowed].tolist(), strict=True):
            response.advance(token)
        _fill(masks, following, rows[is_allowed].tolist())
    for response, position in zip(responses, before, strict=True):
        response.go_back(position)
