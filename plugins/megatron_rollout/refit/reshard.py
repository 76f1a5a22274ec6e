"""The reshard transport: each rank sends exactly the slices that the other layout needs.

One process group spans both sides, with the trainer's ranks first. The plan is megatron-core's, but
`swap_model_weights` is not used: it caches plans by group size, so a restarted cell would enter the planning
collective alone. It also lacks deadlines, dtype conversion and overlap.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.resharding import ReshardPlan, TransferOp, build_plan_from_rosters, index_metadata_rosters
from megatron.core.resharding.execution import _get_execution_batches
from megatron.core.resharding.planner import _extract_module_metadata
from megatron.core.resharding.utils import ParameterMetadata, named_persistent_buffers, named_refit_tensors

from megatron_rollout.distributed.cross_world import CrossWorldGroup
from megatron_rollout.model.layers.fp8 import Fp8Weight
from megatron_rollout.refit.buckets import flatten, unflatten
from megatron_rollout.refit.tensors import BadWeights, Entry, ModelPart, listed
from megatron_rollout.runtime.device import synchronize
from megatron_rollout.runtime.fault_injection import fault_point

#: The bytes that a rank transfers at once (a window). Two windows are in flight, which bounds the staging memory.
WINDOW_BYTES = 64 << 20
# Slices smaller than this many bytes are packed into one message per pair of ranks.
PACK_BELOW = 256 << 10

_OUTPUT, _EMBEDDING = "output_layer.weight", "embedding.word_embeddings.weight"

Ops = Sequence[TransferOp]
Slices = Mapping[int | None, torch.Tensor]  # This rank's slice of each task in the plan.
#: Maps a global parameter name to its metadata on each source rank.
Sources = Mapping[str, Sequence[ParameterMetadata]]
#: Maps a destination rank to the metadata of its parameters, by global name.
Destinations = Mapping[int, Mapping[str, ParameterMetadata]]


class ReshardTransfer:
    """One rank's side of a weight update that reshards directly from the trainer's layout to the server's.

    Args:
        source, destination: This rank's model parts. Only the first data-parallel replica sends.
        window_bytes: How much a rank transfers at once, but at least one parameter.
        backend: "gloo" moves GPU weights through host memory.
        group: Further arguments of `CrossWorldGroup`.
    """

    def __init__(
        self,
        *,
        source: ModelPart | None = None,
        destination: ModelPart | None = None,
        source_ranks: int = 0,
        window_bytes: int = WINDOW_BYTES,
        backend: str | None = None,
        **group: Any,
    ) -> None:
        # With NCCL, metadata still travels over gloo.
        self.link = CrossWorldGroup(backend="gloo" if backend == "gloo" else None, **group)
        # The bytes that this rank sent or received in the last transfer, by (sender, receiver).
        self.moved: Counter[tuple[int, int]] = Counter()
        # When colocated, every rank is a source, so data that it already holds is not sent.
        sends = source is not None and (destination is not None or source.groups.dp_cp.rank() == 0)
        self._source = source.model if source is not None and sends else None
        self._destination = destination.model if destination is not None else None
        self._destination_part = destination
        self._window_bytes = window_bytes
        self._plan: ReshardPlan | None = None
        self._dtypes: dict[str, torch.dtype] = {}  # Maps each local source tensor to its transfer dtype.

    def prepare(self, version: int, within_s: float | None = None) -> None:
        """Plan the transfer on first use, and agree on the version with all peers. Raises BadWeights if models differ."""
        self.link.within(within_s)
        if self._plan is None:
            self._plan = self._planned()
        fault_point("refit_planned")
        self.link.agree(version)

    def _planned(self) -> ReshardPlan:
        """Compute this rank's plan. All ranks see the same metadata, so they fail or succeed together."""
        rank = self.link.rank
        source_metadata, destination_metadata = (_described(model, rank) for model in (self._source, self._destination))
        models = [model for model in (self._source, self._destination) if model is not None]
        buffers = {name for model in models for name, *_ in named_persistent_buffers(model)}
        rosters = self.link.exchange(
            (
                source_metadata,
                destination_metadata,
                {m.resolved_name for m in (*source_metadata, *destination_metadata) if m.name in buffers},
            )
        )
        destinations, sources = index_metadata_rosters([roster[:2] for roster in rosters])
        buffers = set().union(*(roster[2] for roster in rosters))
        _check_match(sources, destinations)
        plan = build_plan_from_rosters(destinations, sources, rank, execution_batch_bytes=self._window_bytes)
        # Parameters are sent in the rollout model's dtype. Buffers keep the trainer's dtype, because training may have
        # increased their precision.
        if self._destination is not None:
            dtypes = {m.name: sources[name][0].dtype for name, m in destinations[rank].items() if name in buffers}
            for full_name, owner, name, buffer in list(named_persistent_buffers(self._destination)):
                owner._buffers[name] = buffer.to(dtypes.get(full_name, buffer.dtype))
        rollout_dtypes = {
            n: m.dtype for tensors in destinations.values() for n, m in tensors.items() if n not in buffers
        }
        self._dtypes = {m.name: rollout_dtypes.get(str(m.resolved_name), m.dtype) for m in source_metadata}
        return plan

    def move(self) -> None:
        """Transfer the weights window by window. Call `prepare` first."""
        synchronize()  # The source weights may have been written on another CUDA stream.
        self.moved.clear()
        models = (self._source, self._destination)
        source, destination = ({} if model is None else dict(named_refit_tensors(model)) for model in models)
        windows: list[tuple[Callable[[], None], dict[str, torch.Tensor]]] = []
        with torch.no_grad():
            for number, sends, receives in _get_execution_batches(self._plan):
                outgoing = {
                    op.task_id: source[op.param_name][op.my_slice].to(self._dtypes[op.param_name]) for op in sends
                }
                # All slices of a parameter are in one window, so an FP8 weight can be quantized at its end.
                targets = {op.param_name: destination[op.param_name] for op in receives}
                unquantized = {
                    name: weight.new_empty(weight.shape, dtype=weight.model_dtype)
                    for name, weight in targets.items()
                    if isinstance(weight, Fp8Weight)
                }
                targets |= unquantized
                incoming = {op.task_id: targets[op.param_name][op.my_slice] for op in receives}
                windows.append((self._post(sends, outgoing, receives, incoming), unquantized))
                fault_point("refit_middle" if number else "refit_first_window")
                if len(windows) > 1:  # Unpack one window while the next one is in flight.
                    self._finish(*windows.pop(0))
            self._finish(*windows.pop())
        self.link.settle()

    def _finish(self, wait: Callable[[], None], unquantized: Mapping[str, torch.Tensor]) -> None:
        """Wait for one window of transfers, and quantize the values that it received for FP8 weights."""
        wait()
        if (part := self._destination_part) is None:
            return
        for name, values in unquantized.items():
            targets = part.weight_map.slices(name, part.model.get_parameter(name))
            for target, new in zip(targets, part.weight_map.slices(name, values), strict=True):
                target.write(new.view.reshape(new.own_shape))

    def _post(self, sends: Ops, ours: Slices, receives: Ops, theirs: Slices) -> Callable[[], None]:
        """Start one window's transfers. The returned function waits for them and copies staged slices into place."""
        me = self.link.rank
        for op in receives:
            self.moved[op.peer_rank, me] += theirs[op.task_id].nbytes
            if op.peer_rank == me:
                theirs[op.task_id].copy_(ours[op.task_id])
        for op in sends:
            if op.peer_rank != me:
                self.moved[me, op.peer_rank] += ours[op.task_id].nbytes
        parcels = [(flatten(slices), peer) for peer, slices in _messages(sends, ours, me)]
        buffers, staged = [], []
        for peer, slices in _messages(receives, theirs, me):
            if len(slices) == 1 and slices[0].is_contiguous():
                buffers.append((flatten(slices), peer))
                continue
            buffer = slices[0].new_empty(sum(s.nbytes for s in slices), dtype=torch.uint8)
            buffers.append((buffer, peer))
            staged.append((buffer, slices))
        posted = self.link.post(parcels, buffers)

        def finish() -> None:
            self.link.wait(posted)
            parcels.clear()  # The send buffers had to stay alive until now.
            for buffer, slices in staged:
                arrived = unflatten(buffer, [Entry("", s.dtype, tuple(s.shape)) for s in slices])
                for target, (_, new) in zip(slices, arrived, strict=True):
                    target.copy_(new)

        return finish


def _messages(ops: Ops, slices: Slices, me: int) -> Iterator[tuple[int, list[torch.Tensor]]]:
    """Group tensor slices into (peer, slices) messages, identically on both sides. Small slices share a message."""
    small: dict[int, list[torch.Tensor]] = {}
    large = []
    for op in ops:
        part = slices[op.task_id]
        if op.peer_rank == me:
            continue
        if part.nbytes < PACK_BELOW:
            small.setdefault(op.peer_rank, []).append(part)
        else:
            large.append((op.peer_rank, [part]))
    yield from small.items()
    yield from large


def _described(model: torch.nn.Module | None, rank: int) -> list[ParameterMetadata]:
    """Return the metadata of all parameters and persistent buffers. `rank` is the rank in the refit group."""
    experts = getattr(getattr(model, "config", None), "num_moe_experts", None)
    described = _extract_module_metadata(model, rank, experts, rank - dist.get_rank(), {})
    parameters = {} if model is None else dict(model.named_parameters())
    for metadata in described:
        if isinstance(weight := parameters.get(metadata.name), Fp8Weight):  # It is received unquantized.
            metadata.dtype, metadata.element_size = weight.model_dtype, weight.model_dtype.itemsize
    return described


def _whole_shape(metadata: ParameterMetadata) -> tuple[int, ...]:
    shape = list(metadata.shape)
    if metadata.is_tp and metadata.tensor_parallel_group_ranks:
        shape[metadata.partition_dim] *= len(metadata.tensor_parallel_group_ranks)
    return tuple(shape)


def _check_match(sources: Sources, destinations: Destinations) -> None:
    """Raise BadWeights if tensors are missing on one side or differ in shape. The error names them."""
    problems = []
    wanted = {name: m for tensors in destinations.values() for name, m in tensors.items()}
    # A tied output layer duplicates the embedding on the last pipeline stage, so either side may lack it.
    tied = {_OUTPUT: sources[_EMBEDDING]} if _EMBEDDING in sources else {}
    offered = {**tied, **sources}
    if missing := sorted(wanted.keys() - offered.keys()):
        problems.append(f"the trainer lacks {listed(missing)}")
    if wanted and (unused := sorted(sources.keys() - wanted.keys() - tied.keys())):
        problems.append(f"the rollout model lacks {listed(unused)}")
    for name in sorted(wanted.keys() & offered.keys()):
        trainer_shape, rollout_shape = _whole_shape(offered[name][0]), _whole_shape(wanted[name])
        if trainer_shape != rollout_shape:
            problems.append(
                f"{name} is {list(trainer_shape)} in the trainer and {list(rollout_shape)} in the rollout model"
            )
    if problems:
        raise BadWeights("the tensors of the trainer and the servers do not match: " + "; ".join(problems))
