"""Turn a cell's shard of a batch into micro-batches of tensors."""

from __future__ import annotations

from collections.abc import Callable
from itertools import batched
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.runtime.device import device
from megatron_rollout.sharding.packing import (
    PackedBatch,
    first_fit_decreasing,
    length_sorted_bins,
    pack_sequences,
    pad_length,
    schedule_micro_batches,
    sequence_length_factor,
)
from trainer_hooks.trainer.step.driver import TrainSpec
from trainer_hooks.trainer.step.routing_replay import Replay, Shard

#: Per-token columns of a response that losses read.
COLUMNS = ("weights", "advantages", "log_probs", "ref_log_probs", "rollout_log_probs", "returns", "values")


class MicroBatch:
    """One micro-batch on this rank's device. N is the number of response tokens that this CP rank predicts.

    Attributes:
        groups: The cell's process groups.
        input_ids: [1, T / CP] if packed, or [B, S] if padded. `position_ids` has the same shape.
        packing: megatron-core's `PackedSeqParams`, or None if padded.
        positions: [N], the predictor positions in the flattened input.
        targets: [N], the tokens predicted there.
        columns: The loss inputs, each float32 [N].
        rows: The shard row of each sequence. `response_lengths` has the same order.
        own: [N], the indices of this rank's tokens in the concatenated responses.
    """

    def __init__(self, pack: PackedBatch, shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> None:
        """Build this rank's part of `pack`. The `COLUMNS` of `shard` are CPU tensors. `layers` is the model's depth."""
        self.spec = spec
        self.groups = groups
        self.vocabulary_group = groups.tp if spec.tp > 1 else None
        self.rows = pack.rows
        self.response_lengths = [int(shard["response_lengths"][row]) for row in pack.rows]
        target_device, cp_rank = device(), groups.cp.rank()
        whole = torch.arange(pack.total_length)[None]
        held = pack.local(whole, spec.cp, cp_rank)[0]
        local_position = torch.full((pack.total_length,), -1)  # Maps a position in the pack to one on this rank.
        local_position[held] = torch.arange(len(held))
        predictors = torch.cat([held[:0], *pack.unpack_response(whole, shard["response_lengths"])])
        local_indices = (local_position[predictors] >= 0).nonzero()[:, 0]
        predictors = predictors[local_indices]
        self.own = local_indices.to(target_device)
        self.positions = local_position[predictors].to(target_device)
        self.targets = pack.input_ids[0, predictors + 1].to(target_device)
        self.columns = {c: pack.pack_response(shard[c])[0, predictors].to(target_device) for c in COLUMNS if c in shard}
        self.input_ids = pack.local(pack.input_ids, spec.cp, cp_rank).to(target_device)
        self.position_ids = pack.local(pack.position_ids, spec.cp, cp_rank).to(target_device)
        self.packing = None
        if spec.qkv_format == "bshd":
            self.input_ids, self.position_ids = pack.as_rows(self.input_ids), pack.as_rows(self.position_ids)
        else:
            self.packing = PackedSeqParams(**pack.attention_kwargs(target_device))
            self.packing.segment_lengths = list(pack.padded_lengths)  # type: ignore[attr-defined]  # what attention reads
        self.replay = Replay(pack, shard, spec, groups, layers) if "rollout_routed_experts" in shard else None

    def column(self, name: str) -> torch.Tensor:
        if name not in self.columns:
            raise ValueError(f"the batch lacks column {name!r}, which the loss needs")
        return self.columns[name]

    def run(self, model: torch.nn.Module, use: Callable[[MicroBatch, torch.Tensor], Any]) -> Any:
        """Run the model. The last pipeline stage returns `use(self, output [N, ...])`, and others return hidden states."""

        def process(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> Any:
            sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
            try:
                if sharded:  # The output layer's backward already all-reduces, so the gradient is only split here.
                    hidden_states = gather_from_sequence_parallel_region(
                        hidden_states, tensor_parallel_output_grad=False
                    )
                predicting = hidden_states.transpose(0, 1).flatten(0, 1).index_select(0, self.positions)
                output, _bias = output_layer(predicting[:, None], weight=output_weight)
            finally:
                output_layer.sequence_parallel = sharded
            return use(self, output[:, 0])

        def forward() -> Any:
            return model(
                self.input_ids, self.position_ids, None, packed_seq_params=self.packing, output_processor=process
            )

        return forward() if self.replay is None else self.replay.run(model, forward)

    def responses(self, values: torch.Tensor) -> list[tuple[int, torch.Tensor]]:
        """Gather `values` [N] across the CP group, and return (row, CPU tensor [R]) for each sequence."""
        whole = values.new_zeros(sum(self.response_lengths), dtype=torch.promote_types(values.dtype, torch.float32))
        whole[self.own] = values.to(whole.dtype)
        if self.spec.cp > 1:
            dist.all_reduce(whole, group=self.groups.cp)
        return list(zip(self.rows, whole.cpu().split(self.response_lengths), strict=True))


def micro_batches(shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> list[MicroBatch]:
    """Distribute a shard across the cell's data-parallel ranks, and return this rank's micro-batches."""
    tokens = [_tensor(t, torch.long) for t in shard["tokens"]]
    factor = sequence_length_factor(spec.tp, spec.cp, spec.sequence_parallel)
    multiple_of = spec.make_sequence_length_divisible_by or factor
    costs = [pad_length(len(t), multiple_of) for t in tokens]
    if spec.use_dynamic_batch_size:
        bins = length_sorted_bins if spec.qkv_format == "bshd" else first_fit_decreasing
        packed = bins(costs, (spec.max_tokens_per_gpu or 0) * spec.cp)
    else:
        packed = [list(rows) for rows in batched(range(len(costs)), spec.micro_batch_size)]
    rank_bins = schedule_micro_batches(packed, costs, ranks=groups.dp.size())[groups.dp.rank()]
    packs = pack_sequences(tokens, rank_bins, multiple_of=multiple_of, pad_sequences_alike=spec.qkv_format == "bshd")
    tensors = {c: [_tensor(x, torch.float32) for x in shard[c]] for c in COLUMNS if c in shard}
    return [MicroBatch(pack, {**shard, **tensors}, spec, groups, layers) for pack in packs]


def _tensor(row: Any, dtype: torch.dtype) -> torch.Tensor:
    """Convert a list, array or tensor. Arrays are copied, because those from Ray's object store are read-only."""
    return torch.tensor(row, dtype=dtype) if isinstance(row, np.ndarray) else torch.as_tensor(row, dtype=dtype)
