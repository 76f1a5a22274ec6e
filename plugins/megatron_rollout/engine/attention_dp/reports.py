"""What the attention DP groups tell each other after a step or an abort. It is sent between CPUs, over gloo."""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.engine.attention_dp.draft_length import DraftReport
from megatron_rollout.engine.counters import Counters
from megatron_rollout.engine.engine import StepResult
from megatron_rollout.engine.routed_experts import Int32Bytes


@dataclass(frozen=True)
class Report:
    """The state of one attention DP group, which every rank receives.

    Attributes:
        finished: The ids of the requests that have ended since the last report.
        in_flight: Whether a step has been launched and not collected.
        occupancy: The running requests, and the tokens in their KV blocks.
        lockstep: The group's `Engine.lockstep_state`.
        result_bytes: The size of the result that it sends to the leader.
        drafts: What the groups need to agree on the next draft length, after a step of an engine with drafts.
    """

    finished: tuple[str, ...]
    in_flight: bool
    occupancy: tuple[int, int]
    lockstep: dict[str, int]
    result_bytes: int = 0
    counters: Counters = field(default_factory=Counters)
    drafts: DraftReport = DraftReport()


def exchange(
    report: Report, result: StepResult, group: dist.ProcessGroup, *, with_leader: bool
) -> tuple[list[Report], list[StepResult]]:
    """Return the reports of all groups and, on the leader, the results of the other groups. Collective over `group`.

    Args:
        group: The ranks that have the same TP rank as this one, one in each attention DP group.
        with_leader: Whether its first rank is the leader. Results are large, so only these ranks send them.
    """
    sends = with_leader and group.rank() > 0 and bool(result.finished or result.deltas)
    message = _pickled(result) if sends else bytearray()
    reports = [report] * group.size()
    dist.all_gather_object(reports, replace(report, result_bytes=len(message)), group=group)
    if sends:
        dist.send(torch.frombuffer(message, dtype=torch.uint8), group=group, group_dst=0)
    results = []
    for sender, sender_report in enumerate(reports if group.rank() == 0 else ()):
        if sender_report.result_bytes:
            received = bytearray(sender_report.result_bytes)
            dist.recv(torch.frombuffer(received, dtype=torch.uint8), group=group, group_src=sender)
            results.append(pickle.loads(received))
    return reports, results


def _narrow(experts: Int32Bytes) -> tuple[Callable[..., Any], tuple[type], dict[str, Any]]:
    """Pickle routed experts in their narrow stored dtype. `Int32Bytes` itself would pickle int32, four times the size."""
    return object.__new__, (Int32Bytes,), vars(experts)


def _pickled(result: StepResult) -> bytearray:
    file = io.BytesIO()
    pickler = pickle.Pickler(file, pickle.HIGHEST_PROTOCOL)
    pickler.dispatch_table = copyreg.dispatch_table | {Int32Bytes: _narrow}
    pickler.dump(result)
    return bytearray(file.getbuffer())
