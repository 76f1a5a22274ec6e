"""Makes all attention DP groups use the same number of draft tokens for speculative decoding.

A step is padded to the widest group. If each group chose alone, its own draft tokens would seem free as soon as another
group had some, and all would speculate at a loss. Instead, every rank runs the same chooser on all groups' reports.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from megatron_rollout.engine.speculation.timed_length import TimedDraftLength


class DraftReport(NamedTuple):
    """What an attention DP group reports for choosing the draft length: its load, and the result of its last step.

    Attributes:
        requests, keys: Its running requests and their cached tokens.
        accepted: The right drafts of each request that decoded, or None if no step has ended.
        drafts: The drafts of each of those.
        prefill: Whether that step had a prefill.
    """

    requests: int = 0
    keys: int = 0
    accepted: list[int] | None = None
    drafts: int = 0
    prefill: bool = False


class SharedDraftLength:
    """One attention DP group's wrapper of the draft length `chooser`, which makes all groups choose the same length.

    After each step, call `agree` with every group's `report`.
    """

    def __init__(self, chooser: TimedDraftLength) -> None:
        self._chooser = chooser
        self._ended = DraftReport()
        self._drafts = 0

    def observe(self, accepted: np.ndarray, drafts: int, *, prefill: bool = False) -> None:
        self._ended = DraftReport(accepted=accepted.tolist(), drafts=drafts, prefill=prefill)

    def choose(self, requests: int, keys: int) -> int:
        """Return the draft length that the groups have agreed on. No group decodes more requests than it reported."""
        return self._drafts

    def report(self, requests: int, keys: int) -> DraftReport:
        ended, self._ended = self._ended, DraftReport()
        return ended._replace(requests=requests, keys=keys)

    def agree(self, reports: Sequence[DraftReport]) -> None:
        """Choose the next draft length for the fullest group, which sets the step's time. Collective over the cell."""
        if ended := [report for report in reports if report.accepted is not None]:
            accepted = np.array([count for report in ended for count in report.accepted or ()], np.int64)
            drafts = max(report.drafts for report in ended)
            self._chooser.observe(accepted, drafts, prefill=any(report.prefill for report in ended))
        requests, keys = max((report.requests, report.keys) for report in reports)
        self._drafts = self._chooser.choose(requests, keys) if requests else 0
