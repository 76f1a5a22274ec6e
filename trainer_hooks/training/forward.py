"""Micro-batches of one cell through megatron-core's schedule, and what their output is trained on.

The model ends where a response token is predicted: its output layer gets the hidden states of those N positions alone,
packed or padded, whatever the prompts' lengths. A column of the batch is laid out as they are, [N].
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from itertools import batched
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.models.common.embeddings import rope_utils
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.pipeline_parallel.utils import is_pp_last_stage
from megatron.core.tensor_parallel import gather_from_sequence_parallel_region

from megatron_rollout.device import device, on_gpu
from megatron_rollout.engine.model import Router
from megatron_rollout.packing import (
    PackedBatch,
    first_fit_decreasing,
    length_sorted_bins,
    pack_sequences,
    pad_length,
    schedule_micro_batches,
    sequence_length_factor,
)
from trainer_hooks.training.group import TrainSpec
from trainer_hooks.training.losses import policy_loss, token_logprobs_and_entropy, value_loss

#: A cell's part of a batch: columns by name.
Shard = Mapping[str, Any]
#: Per-token columns of a response that losses read.
COLUMNS = ("weights", "advantages", "log_probs", "ref_log_probs", "rollout_log_probs", "returns", "values")


class Replay:
    """Rollout routing replay: the experts that the tokens of one micro-batch went through when they were generated.

    Rows are this rank's tokens in the order in which its layers see them. experts: [tokens, layers, k], -1 where none are
    known. weights: [tokens], in the loss, of the tokens that they predict. overruled: sum of the weights where a router
    would have chosen others, over this rank's routers.
    """

    def __init__(self, pack: PackedBatch, shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> None:
        experts = shard["rollout_routed_experts"]  # [tokens - 1, layers, k] of each row

        def seen(packed: torch.Tensor) -> torch.Tensor:
            own = pack.local(packed, spec.cp, groups.cp.rank())
            own = (pack.as_rows(own) if spec.qkv_format == "bshd" else own).transpose(0, 1).flatten(0, 1)
            return (own.chunk(spec.tp)[groups.tp.rank()] if spec.sequence_parallel else own).to(device())

        chosen = experts[0].shape[-1] if len(experts) else 1
        known = np.full((1, pack.total_length, layers, chosen), -1, np.int32)
        for row, start, length in pack.spans():
            known[0, start : start + length - 1] = experts[row]
        counted = pack.pack_response(shard["weights"]) if "weights" in shard else torch.zeros(1, pack.total_length)
        self.experts = seen(torch.from_numpy(known))
        self.weights = seen(counted)
        self.overruled = torch.zeros((), device=device())

    def run(self, model: torch.nn.Module, forward: Callable[[], Any]) -> Any:
        """`forward` of `model`, whose routers send the tokens where the rollout's sent them."""
        routers = [module for module in model.modules() if isinstance(module, Router)]
        try:
            for router in routers:
                router.replayed = self.experts[:, router.replay.layer_number - 1].long()
            result = forward()
        finally:
            for router in routers:
                router.replayed = None
        for router in routers:
            self.overruled += (router.overruled * self.weights).sum()
        return result


class MicroBatch:
    """One micro-batch on this rank's device, and the N positions of its context-parallel part that predict a response
    token.

    groups: the cell's process groups. input_ids, position_ids: [1, T/CP], or [B, S] where padded; packing is None then.
    positions: [N], in the flat part. targets: [N], the tokens predicted there. columns: [N] each, float32. rows,
    response_lengths: of its sequences, on all context-parallel ranks; own: [N], which of their response tokens these are.
    """

    def __init__(self, pack: PackedBatch, shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> None:
        """pack: some rows of `shard`, whose COLUMNS are tensors; both on the CPU. layers: of the model."""
        self.spec = spec
        self.groups = groups
        self.vocabulary_group = groups.tp if spec.tp > 1 else None
        self.rows = pack.rows
        self.response_lengths = [int(shard["response_lengths"][row]) for row in pack.rows]
        where, cp_rank = device(), groups.cp.rank()
        whole = torch.arange(pack.total_length)[None]
        held = pack.local(whole, spec.cp, cp_rank)[0]
        place = torch.full((pack.total_length,), -1)  # in this rank's part
        place[held] = torch.arange(len(held))
        predictors = torch.cat([held[:0], *pack.unpack_response(whole, shard["response_lengths"])])
        own = (place[predictors] >= 0).nonzero()[:, 0]
        predictors = predictors[own]
        self.own = own.to(where)
        self.positions = place[predictors].to(where)
        self.targets = pack.input_ids[0, predictors + 1].to(where)
        self.columns = {c: pack.pack_response(shard[c])[0, predictors].to(where) for c in COLUMNS if c in shard}
        self.input_ids = pack.local(pack.input_ids, spec.cp, cp_rank).to(where)
        self.position_ids = pack.local(pack.position_ids, spec.cp, cp_rank).to(where)
        self.packing = None
        if spec.qkv_format == "bshd":
            self.input_ids, self.position_ids = pack.as_rows(self.input_ids), pack.as_rows(self.position_ids)
        else:
            self.packing = PackedSeqParams(**pack.attention_kwargs(where))
            self.packing.segment_lengths = list(pack.padded_lengths)  # type: ignore[attr-defined]  # what attention reads
        self.replay = Replay(pack, shard, spec, groups, layers) if "rollout_routed_experts" in shard else None

    def column(self, name: str) -> torch.Tensor:
        if name not in self.columns:
            raise ValueError(f"the batch lacks column {name!r}, which the loss needs")
        return self.columns[name]

    def run(self, model: torch.nn.Module, use: Callable[[MicroBatch, torch.Tensor], Any]) -> Any:
        """On the last pipeline stage: what `use` makes of the output layer's [N, …]; before it, the hidden states."""

        def process(*, hidden_states: torch.Tensor, output_layer: Any, output_weight: Any, **_: Any) -> Any:
            sharded, output_layer.sequence_parallel = output_layer.sequence_parallel, False
            try:
                if sharded:  # the output layer's backward sums over the ranks, so here the gradient is only cut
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
        """(row, [R]) of each sequence, on the CPU, from this rank's [N]. Collective over the context-parallel group."""
        whole = values.new_zeros(sum(self.response_lengths), dtype=torch.promote_types(values.dtype, torch.float32))
        whole[self.own] = values.to(whole.dtype)
        if self.spec.cp > 1:
            dist.all_reduce(whole, group=self.groups.cp)
        return list(zip(self.rows, whole.cpu().split(self.response_lengths), strict=True))


def micro_batches(shard: Shard, spec: TrainSpec, groups: Any, layers: int) -> list[MicroBatch]:
    """Schedule a shard's samples over the data-parallel ranks of the cell; those of this rank. layers: of the model."""
    tokens = [torch.as_tensor(t, dtype=torch.long) for t in shard["tokens"]]
    factor = sequence_length_factor(spec.tp, spec.cp, spec.sequence_parallel)
    multiple_of = spec.make_sequence_length_divisible_by or factor
    costs = [pad_length(len(t), multiple_of) for t in tokens]
    if spec.use_dynamic_batch_size:
        bins = length_sorted_bins if spec.qkv_format == "bshd" else first_fit_decreasing
        packed = bins(costs, (spec.max_tokens_per_gpu or 0) * spec.cp)
    else:
        packed = [list(rows) for rows in batched(range(len(costs)), spec.micro_batch_size)]
    mine = schedule_micro_batches(packed, costs, ranks=groups.dp.size())[groups.dp.rank()]
    packs = pack_sequences(tokens, mine, multiple_of=multiple_of, pad_sequences_alike=spec.qkv_format == "bshd")
    tensors = {c: [torch.as_tensor(x, dtype=torch.float32) for x in shard[c]] for c in COLUMNS if c in shard}
    return [MicroBatch(pack, {**shard, **tensors}, spec, groups, layers) for pack in packs]


def _run_schedule(
    model: torch.nn.Module, batches: Sequence[MicroBatch], use: Callable[[MicroBatch, torch.Tensor], Any], train: bool
) -> list[Any]:
    """What `use` made of each micro-batch (the metrics alone, where it gives a loss), on the last pipeline stage."""

    def step(iterator: Any, model: torch.nn.Module) -> tuple[Any, Callable[..., Any]]:
        def result(output: Any, non_loss_data: bool = False) -> Any:
            if not train:
                return output
            loss, metrics = output
            # the schedule in its per-token mode scales nothing; the count it asks for is not used
            return loss, torch.zeros((), dtype=torch.int, device=loss.device), metrics

        return next(iterator).run(model, use), result

    return get_forward_backward_func()(
        forward_step_func=step,
        data_iterator=iter(batches),
        model=[model],
        num_microbatches=len(batches),
        # Stages exchange shapes (`variable_seq_lengths`), so these two are not relied upon.
        seq_length=max(batch.input_ids.shape[1] for batch in batches),
        micro_batch_size=max(batch.input_ids.shape[0] for batch in batches),
        forward_only=not train,
        collect_non_loss_data=not train,
    )


def forward_backward(model: torch.nn.Module, batches: Sequence[MicroBatch], objective: str) -> dict[str, float]:
    """Forward and backward of all micro-batches; gradients end up summed over the cell's ranks.

    objective: one of OBJECTIVES. Returns the additive metrics of the whole cell, equal on all of its ranks.
    """
    results, groups = _run_schedule(model, batches, OBJECTIVES[objective], train=True), batches[0].groups
    names: list[list[str]] = [sorted(results[0]) if results else []]
    last = dist.get_global_rank(groups.pp, groups.pp.size() - 1)
    if groups.pp.size() > 1:
        dist.broadcast_object_list(names, src=last, group=groups.pp)
    values = torch.zeros(len(names[0]), dtype=torch.float64, device=device())
    for metrics in results:
        values += torch.stack([metrics[name].detach().double() for name in names[0]])
    dist.all_reduce(values, group=groups.dp_cp)
    if groups.pp.size() > 1:
        dist.broadcast(values, src=last, group=groups.pp)
    return dict(zip(names[0], values.tolist(), strict=True)) | _overruled(model, batches)


def _overruled(model: torch.nn.Module, batches: Sequence[MicroBatch]) -> dict[str, float]:
    """Additive metric of the whole cell: share of the routers' choices, weighted as the loss, that a replay changed."""
    replays = [batch.replay for batch in batches if batch.replay is not None]
    if not replays:
        return {}
    spec, groups = batches[0].spec, batches[0].groups
    routers = sum(isinstance(module, Router) for module in model.modules())
    found = torch.stack([sum(replay.overruled for replay in replays), torch.tensor(routers, device=device())]).double()
    dist.all_reduce(found, group=groups.mp)
    dist.all_reduce(found[:1], group=groups.dp_cp)
    overruled, routers = found.tolist()  # both of each tensor-parallel rank, which has a part of the tokens, or all
    return {"train_rollout_routing_diff": overruled / routers * (spec.tp if spec.sequence_parallel else 1)}


@torch.no_grad()
def forward_only(
    model: torch.nn.Module, batches: Sequence[MicroBatch], read: Callable[[MicroBatch, torch.Tensor], torch.Tensor]
) -> list[torch.Tensor]:
    """What `read` makes of the response tokens [N], for every sample of the cell, in row order, on the CPU of every rank."""
    groups, was_training = batches[0].groups, model.training
    model.eval()
    results = _run_schedule(model, batches, lambda b, out: b.responses(read(b, out)), train=False)
    model.train(was_training)
    found = dict(pair for result in results for pair in result) if is_pp_last_stage(groups.pp) else {}
    if groups.dp.size() > 1:
        parts: list[Any] = [None] * groups.dp.size()
        dist.all_gather_object(parts, found, group=groups.dp)
        found = {row: value for part in parts for row, value in part.items()}
    if groups.pp.size() > 1:
        box = [found]
        dist.broadcast_object_list(box, src=dist.get_global_rank(groups.pp, groups.pp.size() - 1), group=groups.pp)
        found = box[0]
    return [found[row] for row in sorted(found)]


# -- objectives ---------------------------------------------------------------------------------------------------------

#: The loss of this rank's tokens, and additive metrics.
Result = tuple[torch.Tensor, dict[str, torch.Tensor]]


def response_logprobs(batch: MicroBatch, logits: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Logprobs [N] and entropy of the response tokens. Backward writes over the logits."""
    spec, group = batch.spec, batch.vocabulary_group
    return token_logprobs_and_entropy(
        logits, batch.targets, temperature=spec.temperature, group=group, invariant=spec.true_on_policy
    )


def policy_objective(batch: MicroBatch, logits: torch.Tensor) -> Result:
    """Clipped policy loss on the columns `weights`, `advantages` and what the options ask for. Without `log_probs` this is
    the only step of its rollout: the old policy is the present one."""
    logprobs, entropy = response_logprobs(batch, logits)
    return policy_loss(
        logprobs,
        batch.columns.get("log_probs", logprobs.detach()),
        batch.column("advantages"),
        batch.column("weights"),
        batch.spec.loss,
        ref_logprobs=batch.columns.get("ref_log_probs"),
        entropy=entropy,
        rollout_logprobs=batch.columns.get("rollout_log_probs"),
    )


def value_objective(batch: MicroBatch, output: torch.Tensor) -> Result:
    """Clipped value loss on the columns `weights`, `returns` and `values` (old). The output at a response token's
    predictor position is the value of the state before that token, so nothing is shifted here."""
    return value_loss(
        output.squeeze(-1),
        batch.column("values"),
        batch.column("returns"),
        batch.column("weights"),
        value_clip=batch.spec.value_clip,
    )


def supervised_objective(batch: MicroBatch, logits: torch.Tensor) -> Result:
    """Cross entropy of the response tokens, weighted by `weights`. The rollout's temperature has no part in it."""
    logprobs, _ = token_logprobs_and_entropy(logits, batch.targets, group=batch.vocabulary_group)
    loss = -(batch.column("weights") * logprobs).sum()
    return loss, {"loss": loss.detach().clone()}


OBJECTIVES: dict[str, Callable[[MicroBatch, torch.Tensor], Result]] = {
    "policy": policy_objective,
    "supervised": supervised_objective,
    "value": value_objective,
}


# -- rotary embedding ---------------------------------------------------------------------------------------------------

# Of packed sequences, with one kernel (and a copy) where megatron-core's takes about 35, for queries and for keys of every
# layer. Cosine, sine, products and sums round where megatron-core rounds: the bits are the same.


def rotate_packs_at_once() -> None:
    """Let megatron-core's models rotate packed sequences this way, in this process."""
    rope_utils._apply_rotary_pos_emb_thd = _rotate_pack


def _rotate_pack(
    t: torch.Tensor, cu_seqlens: torch.Tensor, freqs: torch.Tensor, *, cp_group: Any, **_: Any
) -> torch.Tensor:
    """t: [T/CP, heads, d], this context-parallel rank's part of a pack. cu_seqlens: of the whole pack. freqs:
    [longest, 1, 1, r], halves alike; what a head has beyond r is not rotated."""
    positions = _positions(cu_seqlens, t.shape[0], cp_group.size(), cp_group.rank())
    size = freqs.shape[-1]
    if size == t.shape[-1]:
        return _Rotation.apply(t, freqs, positions)
    return torch.cat((_Rotation.apply(t[..., :size], freqs, positions), t[..., size:]), -1)


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, t: torch.Tensor, freqs: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        ctx.freqs, ctx.positions = freqs, positions
        return _rotated(t, freqs, positions, 1)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return _rotated(grads[0], ctx.freqs, ctx.positions, -1), None, None


def _rotated(t: torch.Tensor, freqs: torch.Tensor, positions: torch.Tensor, sign: int) -> torch.Tensor:
    if on_gpu():
        out = t.clone(memory_format=torch.contiguous_format)
        _table(freqs, t.dtype, sign).rotate_(out, positions)
        return out
    cos, sin = _cos_sin(freqs, positions, t.dtype)
    first, second = t.chunk(2, -1)
    if sign > 0:
        return torch.cat((first * cos - second * sin, second * cos + first * sin), -1)
    return torch.cat((first * cos + second * sin, second * cos - first * sin), -1)


# What follows is the same in every layer; tensors are told apart by their identity.


@functools.lru_cache(maxsize=8)
def _table(freqs: torch.Tensor, dtype: torch.dtype, sign: int) -> Any:
    from megatron_rollout.engine.triton_attention import RotaryTable

    return RotaryTable(sign * freqs, dtype)


@functools.lru_cache(maxsize=8)
def _cos_sin(freqs: torch.Tensor, positions: torch.Tensor, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """[T/CP, 1, d/2] each."""
    angles = freqs[positions, 0, :, : freqs.shape[-1] // 2]
    return angles.cos().to(dtype), angles.sin().to(dtype)


@functools.lru_cache(maxsize=8)
def _positions(cu_seqlens: torch.Tensor, tokens: int, cp: int, rank: int) -> torch.Tensor:
    """[tokens]: where each token of a context-parallel rank's part stands in its sequence, of which the rank holds chunks
    `rank` and `2 cp - 1 - rank` of 2 cp."""
    lengths = cu_seqlens.diff() // cp
    starts = cu_seqlens[:-1] // cp
    place = torch.arange(tokens, device=cu_seqlens.device) - starts.repeat_interleave(lengths, output_size=tokens)
    if cp == 1:
        return place
    chunk = (lengths // 2).repeat_interleave(lengths, output_size=tokens)
    return place + chunk * torch.where(place < chunk, rank, 2 * cp - 2 - rank)
