"""The engine of a rank whose cell is divided into attention DP groups.

A group is an ordinary engine over its own TP ranks, except that each MoE layer is a collective of all groups. So all
groups run the same forward passes, padded to the same size, and a group with nothing to compute runs a dummy pass. Before
each pass, the ranks agree on its shape on the CPU, without waiting for their GPUs.

Every rank gets every request and computes the same placement. Only the cell's leader gets all outputs.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention_dp.draft_length import SharedDraftLength
from megatron_rollout.engine.attention_dp.placement import Placement
from megatron_rollout.engine.attention_dp.reports import Report, exchange
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.counters import Counters
from megatron_rollout.engine.engine import Engine, StepResult
from megatron_rollout.engine.launched import Launched
from megatron_rollout.engine.runner import StepShape
from megatron_rollout.engine.sample import Sample
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.layers.moe import SparseMLP
from megatron_rollout.runtime.device import device
from megatron_rollout.types import GenerationOutput, GenerationRequest, TokenDelta


class GroupedEngine(Engine):
    """An `Engine` with attention DP, whose groups `groups.dp` connects. The sizes in `config` are those of one group.

    Besides `step`, also `abort`, `holds_cache` and `partial_responses` are collective over `groups.dp`. On other ranks
    than the leader, the outputs of other groups have only their request ids.
    """

    def __init__(self, model: Any, architecture: Architecture, config: EngineConfig, **options: Any) -> None:
        self._real_tokens = torch.zeros((), dtype=torch.long, device=device())
        for layer in model.modules():
            if isinstance(layer, SparseMLP) and layer.exchange is not None:
                layer.exchange.real_tokens = self._real_tokens
        # NCCL requires all ranks to replay graphs of the same capture, and a graph with a prefill needs one in its batch.
        super().__init__(model, architecture, replace(config, use_cuda_graphs_for_non_decode_steps=False), **options)
        self._peers: dist.ProcessGroup = self.groups.dp
        self._number = self._peers.rank()
        self._arrivals = itertools.count(self._number, self._peers.size())  # A retry may go to another group.
        self._reports: list[Report] = []
        self.placement = Placement(
            self._peers.size(),
            max_requests=config.max_requests,
            blocks=self.size.blocks,
            block_size=config.block_size_tokens,
            affinity=config.prefix_caching,
        )

    # -- requests and results ---------------------------------------------------------------------------------------

    def add(self, request: GenerationRequest, *, streams: bool = False) -> None:
        tokens = min(request.cost, self.config.max_sequence_length)
        if self.placement.place(request.request_id, request.prompt_ids, tokens) == self._number:
            super().add(request, streams=streams)

    def add_to_group(self, number: int, request: GenerationRequest) -> None:
        """Add a request to attention DP group `number`, instead of the group that `placement` would choose."""
        self.placement.assign(request.request_id, number, request.cost)
        if number == self._number:
            super().add(request)

    def step(self) -> StepResult:
        local_result = super().step()
        length = getattr(self.context, "draft_length", None) if self.built else None
        if not isinstance(length, SharedDraftLength):
            return self._share(local_result)
        shared = self._share(
            local_result, drafts=length.report(self.context.total_request_count, self.context.running_tokens)
        )
        length.agree([report.drafts for report in self._reports])
        return shared

    def abort(self, request_ids: list[str] | None = None) -> list[GenerationOutput]:
        return list(self._share(StepResult(tuple(super().abort(request_ids)))).finished)

    def _share(self, own: StepResult, **reported: Any) -> StepResult:
        """Exchange reports with the other attention DP groups, and return the merged step result of all groups.

        This group's report includes the `reported` fields.
        """
        ended = tuple(output.request_id for output in own.finished)
        in_flight = self._pending is not None
        states = super().occupancy[:2], super().lockstep_state
        report = Report(ended, in_flight, *states, counters=self._counters, **reported)
        self._reports, results = exchange(report, own, self._peers, with_leader=self.groups.tp.rank() == 0)
        others = {output.request_id: output for result in results for output in result.finished}
        outputs = others | dict(zip(ended, own.finished, strict=True))
        names = [name for report in self._reports for name in report.finished]
        for name in names:
            self.placement.remove(name)
        finished = (outputs.get(name) or GenerationRequest(name, ()).ended("abort") for name in names)
        return StepResult(tuple(finished), tuple(delta for result in (own, *results) for delta in result.deltas))

    def partial_responses(self, known: Mapping[str, Sequence[int]]) -> list[tuple[int, int, TokenDelta]]:
        by_group: list[list[tuple[int, int, TokenDelta]]] = [[] for _ in range(self._peers.size())]
        dist.gather_object(
            super().partial_responses(known), None if self._number else by_group, group=self._peers, group_dst=0
        )
        return [response for group in by_group for response in group]

    # -- the state of the whole cell --------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        return self.built and (bool(self.placement.placed) or any(report.in_flight for report in self._reports))

    @property
    def only_aborted_left(self) -> bool:
        return self.has_work and not self.placement.placed

    @property
    def holds_cache(self) -> bool:
        return any(self._largest(super().holds_cache))

    @property
    def occupancy(self) -> tuple[int, int, int]:
        running, used, capacity = super().occupancy
        others = [report.occupancy for number, report in enumerate(self._reports) if number != self._number]
        running += sum(requests for requests, _ in others)
        used += sum(tokens for _, tokens in others)
        return running, used, capacity * self._peers.size()

    @property
    def counters(self) -> Counters:
        return sum((report.counters for report in self._reports), Counters())

    @property
    def lockstep_state(self) -> dict[str, int]:
        """The values that must be equal on all ranks, each summed over the attention DP groups.

        A rank adds up its counterparts in the other groups, so its sum differs from the leader's if any of them differs.
        """
        sums = {name: sum(report.lockstep[name] for report in self._reports) % 2**63 for name in super().lockstep_state}
        return sums | {"number of placed requests": len(self.placement.placed)}

    # -- forward passes -----------------------------------------------------------------------------------------------

    def _largest(self, *values: int) -> list[int]:
        """Return the maximum of each value over the attention DP groups. This is a collective."""
        message = torch.tensor(values, dtype=torch.long)
        dist.all_reduce(message, dist.ReduceOp.MAX, group=self._peers)
        return message.tolist()

    def reference_scores(self, request: GenerationRequest) -> dict[str, Any]:
        """Score a prompt with the training forward pass. Every group runs it, since its MoE layers are collectives."""
        self._real_tokens.fill_(len(request.prompt_ids))
        return super().reference_scores(request)

    def _launch(self, batch: Batch, samples: list[Sample]) -> Launched:
        shape = self._agree(len(batch.tokens), batch.has_prefill)
        return self.runner.launch(batch, samples, self.version, shape)

    def _launch_nothing(self) -> None:
        if (shape := self._agree(0, False)).tokens:
            self.runner.launch_dummy(shape)

    def _agree(self, tokens: int, prefill: bool) -> StepShape:
        """Agree with the other groups on this forward pass: the most tokens of any group, and whether any prefills."""
        most, any_prefill = self._largest(tokens, prefill)
        self._real_tokens.fill_(tokens)
        return StepShape(most, bool(any_prefill))
