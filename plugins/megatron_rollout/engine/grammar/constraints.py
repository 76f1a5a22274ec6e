"""The tokens that a grammar or a thinking budget allows next, as one bit mask per row of a step.

A step's masks depend on the previous step's tokens, and on its own draft tokens. The host waits for both only after it
has queued the forward pass, so the device stays busy while the masks are computed. Only the cell's leader computes them.
"""

from __future__ import annotations

import functools
import os
from typing import TYPE_CHECKING

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.process_groups_config import ProcessGroupCollection
from torch import Tensor

from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.engine.grammar.response import ConstrainedResponse
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.sample import Sample
from megatron_rollout.runtime.device import device, to_device, to_host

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
        self._running = {key: self._running[key] for key in step.ids if key in self._running}
        previous, self._previous = self._previous, step if self._running else None
        if not self._running:
            return None
        batch = step.batch
        widths = {i: batch.width if i < batch.decoding else 1 for i, key in enumerate(step.ids) if key in self._running}
        shape = sum(widths.values()), self.grammars.mask_bytes
        if self._is_leader:
            self._follow(previous)
            masks = to_device(torch.from_numpy(self._compute(step, widths, shape)), device())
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
        tokens = step.draws.tokens.tolist()
        for row, _, key in step.rows():
            if constraint := self._running.get(key):
                constraint.advance(tokens[row])

    def _compute(self, step: Launched, widths: dict[int, int], shape: tuple[int, int]) -> np.ndarray:
        """Compute the token masks on the host: first every sample's first row, then the rows after one draft token, etc."""
        from llguidance.numpy import fill_next_token_bitmask_par

        drafts: list[list[int]] = []
        if max(widths.values()) > 1:
            assert self._drafts is not None
            self._drafts[1].synchronize()
            drafts = self._drafts[0].tolist()
        masks = np.full(shape, 0xFF, np.uint8)
        live: list[tuple[ConstrainedResponse, int, list[int]]] = []  # The row to fill next, and the remaining drafts.
        row = 0
        for i, width in widths.items():
            constraint = self._running[step.ids[i]]
            assert constraint is not None
            live.append((constraint, row, drafts[i] if width > 1 else []))
            row += width
        before = [(constraint, constraint.position) for constraint, _, _ in live]
        while live:
            if matchers := [(response.matcher, row) for response, row, _ in live if response.matcher]:
                fill_next_token_bitmask_par(_executor(), matchers, masks.view(np.int32))
            following = []
            for constraint, row, rest in live:
                constraint.complete(masks[row])
                # The rows after a draft that the mask forbids are never used.
                if rest and masks[row, rest[0] >> 3] >> (rest[0] & 7) & 1:
                    constraint.advance(rest[0])
                    following.append((constraint, row + 1, rest[1:]))
            live = following
        for i, (constraint, position) in zip(widths, before, strict=True):
            step.samples[i].grammar_error = constraint.error
            constraint.go_back(position)
        return masks
