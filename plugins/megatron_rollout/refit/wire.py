"""The weight commands of the SGLang wire on one rank of a rollout cell, so that trainers which know only that wire can
refit it: groups, buckets from a group, from a payload or from a directory, updates in several calls, checks.

Who may generate when is the host's affair (it pauses first); here, too, nothing is scheduled while weights are written,
and an update that did not become complete leaves the cell out of service (see `WeightUpdates` for what complete means).
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.device import device, on_gpu, synchronize
from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferTimeout, in_thread
from megatron_rollout.distributed.parallel import together
from megatron_rollout.fault_injection import fault_point
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.refit.buckets import unflatten
from megatron_rollout.refit.checksums import hf_checksums
from megatron_rollout.refit.lora import Adapter, adapter_pairs, adapter_scale
from megatron_rollout.refit.order import WeightUpdates, any_rank
from megatron_rollout.refit.payload import dtype_of, is_flattened, named_tensors
from megatron_rollout.refit.tensors import (
    BadWeights,
    Entry,
    HFLoader,
    Named,
    dequantised_all,
    listed,
    split_incomplete,
    unfused,
)
from megatron_rollout.refit.transports import VersionGone, open_version

#: Seconds that forming a group, or one bucket, may take; the wire has no word for it.
WIRE_TIMEOUT_S = 120.0
#: Seconds that reading a payload may take: its sender holds the memory that it names.
PAYLOAD_TIMEOUT_S = 30.0

Receive = Callable[[], list[Named]]


class WireUpdates:
    """Mixin of `RolloutRank`. load_format of an update: None or "flattened_bucket"."""

    model: torch.nn.Module
    weight_map: Any
    engine: Any
    groups: Any
    updates: WeightUpdates
    loader: HFLoader
    vision: VisionEncoder
    adapter: Adapter
    shares_model: bool
    cell_group: dist.ProcessGroup
    cell_rank: int

    def _start_wire(self) -> None:
        #: {name: (a group in which a trainer broadcasts, its forming)}
        self._joined: dict[str, tuple[CrossWorldGroup, Future[None]]] = {}
        self._broken: set[str] = set()  # left after a failure, of which their trainer may not know
        self._incomplete: list[Named] = []
        self._bad_format = ""  # Why the open update's quantization was rejected.
        self._snapshot: dict[str, str] | None = None
        #: name and config of the adapter that updates may bring, and what the open one has brought of it
        self._registered: tuple[str, Mapping[str, Any]] = "", {}
        self._matrices: list[Named] = []

    # -- groups -------------------------------------------------------------------------------------------------

    def do_init_weights_update_group(
        self,
        master_address: str,
        master_port: int,
        rank_offset: int,
        world_size: int,
        group_name: str,
        backend: str,
        timeout_s: float = WIRE_TIMEOUT_S,
    ) -> Future[None]:
        """Join the group whose rank 0, a trainer, serves the store at that address; generation goes on meanwhile.

        Raises ValueError; the future has a TransferFailed if the others do not come in time.
        """
        if group_name in self._joined:  # its trainer may have died
            self.do_destroy_weights_update_group(group_name)
        if backend == "nccl" and not on_gpu():  # trainers name it wherever they run
            backend = "gloo"
        place: dict[str, Any] = dict(rank=rank_offset + self.cell_rank, world_size=world_size)
        link = CrossWorldGroup(
            host=master_address, port=master_port, name=group_name, backend=backend, timeout_s=timeout_s, **place
        )

        def join() -> None:
            try:
                socket.getaddrinfo(master_address, master_port)
            except OSError as error:  # torch's store would ask for it again and again until the deadline
                raise ValueError(f"master_address {master_address!r}: {error.strerror}") from error
            link.join()

        formed = in_thread(join)
        self._joined[group_name] = link, formed
        return formed

    def do_destroy_weights_update_group(self, group_name: str) -> None:
        """Raises ValueError for a group that was not joined."""
        if group_name in self._joined:
            link, _ = self._joined.pop(group_name)
            link.close()
        elif group_name not in self._broken:
            raise ValueError(f"group {group_name!r} was not joined; joined are {sorted(self._joined)}")

    # -- updates in several calls -------------------------------------------------------------------------------

    def do_begin_weight_update(self, selector: str = "all") -> None:
        """An update begins that `end_weight_update` ends. One that was open (its trainer may be dead) is given up."""
        if selector not in ("all", "target"):
            raise ValueError(f"selector must be 'all' or 'target' (there is no draft model here), got {selector!r}")
        self.updates.begin()
        self.updates.start()
        self._incomplete, self._matrices, self._bad_format = [], [], ""

    def do_end_weight_update(self) -> None:
        """Serve the new weights. Raises ValueError with the names that are missing: the cell serves nothing then."""
        with together(self.cell_group):
            if self.updates.has_end and self._bad_format:
                raise BadWeights(self._bad_format)
            if self.updates.missing == set():
                dequantised_all(self._incomplete)  # Raises for a scale that no quantized weight has claimed.
        matrices, self._matrices = self._matrices, []
        if any_rank(self.cell_group, bool(matrices)):
            self._load_adapter(*self._registered, lambda: matrices)
        self.updates.end()

    def do_set_weight_version(self, version: int) -> None:
        """Within an update: of what it brings; otherwise of the weights that are there. Raises ValueError for an older
        one."""
        self.updates.set_version(version)

    # -- buckets ------------------------------------------------------------------------------------------------

    def do_update_weights_from_distributed(
        self,
        names: Sequence[str],
        dtypes: Sequence[str],
        shapes: Sequence[Sequence[int]],
        group_name: str,
        load_format: str | None = None,
        weight_version: int | None = None,
    ) -> None:
        """Take part in the broadcast of these tensors and keep this rank's slices of them.

        They are received even if a name or shape is wrong, so that the trainer gets the error and does not wait. Raises
        ValueError for a group that is not formed (yet).
        """
        self._update(self._broadcast(group_name, names, dtypes, shapes, load_format), weight_version)

    def do_update_weights_from_tensor(
        self,
        serialized_named_tensors: Sequence[bytes],
        load_format: str | None = None,
        weight_version: int | None = None,
    ) -> None:
        """Take tensors from a payload for each rank (see `payload.py`)."""
        self._update(self._payload(serialized_named_tensors, load_format), weight_version)

    def do_update_weights_from_disk(
        self,
        model_path: str,
        load_format: str | None = None,
        weight_version: int | None = None,
    ) -> None:
        """Take all weights from a Hugging Face checkpoint directory; every rank reads its own slices, of one version.

        Raises ValueError for a directory that cannot be read or has other weights; nothing is written then.
        """
        if load_format not in (None, "auto", "safetensors"):
            raise ValueError(f"load_format {load_format!r} is not supported from a directory; known is 'safetensors'")
        version = self.engine.version if weight_version is None else weight_version
        with together(self.cell_group):
            try:
                reader = open_version(Path(model_path))
            except VersionGone as error:
                raise ValueError(str(error)) from None  # the caller named this directory
        opened: list[Any] = [None] * self.cell_group.size()
        dist.all_gather_object(opened, reader.identity, group=self.cell_group)
        if len(set(opened)) > 1:
            raise VersionGone(f"{model_path} was replaced by another version while the ranks of the cell opened it")

        def check() -> None:
            self.loader.check_files(reader)
            self.vision.check_files(reader)

        def load() -> None:
            self.loader.load(self.loader.expected, reader)
            self.vision.load_files(reader)

        self.updates.refit(version, check, load)

    def _broadcast(
        self,
        group_name: str,
        names: Sequence[str],
        dtypes: Sequence[str],
        shapes: Sequence[Sequence[int]],
        load_format: str | None = None,
    ) -> Receive:
        """Takes part in the broadcasts of these tensors, and leaves the group if that fails. Raises ValueError if it is not
        formed."""
        # what is formed on the leader is formed on the others within moments
        ready = group_name in self._joined and (self.cell_rank > 0 or self._joined[group_name][1].done())
        if any_rank(self.cell_group, not ready):
            raise ValueError(f"group {group_name!r} was not joined, or is not formed yet")
        link, formed = self._joined[group_name]

        def receive() -> list[Named]:
            formed.result(WIRE_TIMEOUT_S)
            link.within(WIRE_TIMEOUT_S)
            try:
                bucket = [Entry(n, dtype_of(d), tuple(s)) for n, d, s in zip(names, dtypes, shapes, strict=True)]
                if is_flattened(load_format) and bucket:
                    flat = torch.empty(sum(e.nbytes for e in bucket), dtype=torch.uint8, device=device())
                    link.wait([link.post_broadcast(flat)])
                    found = unflatten(flat, bucket)
                else:
                    found = [(e.name, torch.empty(e.shape, dtype=e.dtype, device=device())) for e in bucket]
                    link.wait([link.post_broadcast(tensor) for _, tensor in found])
                link.settle()
            except Exception as error:  # whatever it is, a lack of memory too: the trainer waits in its broadcast
                link.abort(f"receiving weights failed: {error}")
                self.do_destroy_weights_update_group(group_name)
                self._broken.add(group_name)
                raise
            return found

        return receive

    def _payload(self, payloads: Sequence[bytes], load_format: str | None = None) -> Receive:
        """Reads what a payload has for this rank."""
        place = self.cell_rank, self.cell_group.size(), self.groups.tp.size()
        return lambda: within(
            PAYLOAD_TIMEOUT_S, "reading the payload", lambda: named_tensors(payloads, load_format, *place)
        )

    @contextlib.contextmanager
    def _received(self, receive: Receive, version: int | None = None) -> Iterator[list[Named]]:
        """One call's tensors, to be checked inside. What is raised there on any rank leaves the weights as they are."""
        try:
            with together(self.cell_group):
                fault_point("refit")
                tensors = receive()  # first: a trainer waits in its broadcast until all have taken part
                self.updates.begin(version)
                yield tensors
        except Exception:
            if self.updates.missing is None:
                self.updates.cancel()
            raise

    def _update(self, receive: Receive, version: int | None) -> None:
        """One call's tensors: receive, check, write, and complete the update if it is complete with them."""
        with self._received(receive, version) as tensors:
            tensors = self._dequantize(self._without_matrices(tensors))
            hidden_size = self.weight_map.architecture.hidden_size
            tensors = [(self.loader.own_name(name), tensor) for name, tensor in unfused(tensors, hidden_size)]
            self.loader.check([(name, tensor.shape) for name, tensor in tensors])
            self.vision.check_weights((name, tensor.shape) for name, tensor in tensors)
        required = any_rank(self.cell_group, any(name in self.loader.expected for name, _ in tensors))
        if not required and self.updates.is_complete(version):
            version = None  # Vision tensors may follow the last required one. They must not open another update.
        if any_rank(self.cell_group, bool(tensors)):
            with self.updates.writing("a weight update is not complete"):
                self.loader.load_tensors(tensors)
                self.vision.load_tensors(tensors)
        synchronize()  # the sender uses its memory again when it has the answer
        self.updates.arrived([name for name, _ in tensors], version)

    def _dequantize(self, tensors: list[Named]) -> list[Named]:
        """Dequantize a bucket. Between begin and end, the tensors of one weight may arrive in different buckets."""
        if not self.updates.has_end:
            return dequantised_all(tensors)
        if self._bad_format:  # Without the rejected tensor, such as a zero point, the others would be misread.
            raise BadWeights(self._bad_format)
        tensors, rest = split_incomplete([*self._incomplete, *tensors])
        self._incomplete = [(name, tensor.clone()) for name, tensor in rest]  # The sender may reuse its memory.
        try:
            return dequantised_all(tensors)
        except BadWeights as error:
            self._bad_format = f"this weight update was rejected; begin a new one: {error}"
            raise

    # -- an adapter ---------------------------------------------------------------------------------------------

    def do_load_lora_adapter_from_distributed(
        self, lora_name: str, config_dict: Mapping[str, Any], **bucket: Any
    ) -> None:
        """Merge an adapter that is broadcast into the weights, in the place of the one that is there."""
        self._load_adapter(lora_name, config_dict, self._broadcast(**bucket))

    def do_load_lora_adapter_from_tensors(
        self, lora_name: str, config_dict: Mapping[str, Any], serialized_named_tensors: Sequence[bytes]
    ) -> None:
        """The same from a payload for each rank."""
        self._load_adapter(lora_name, config_dict, self._payload(serialized_named_tensors))

    def do_register_lora_adapter(self, lora_name: str, config_dict: Mapping[str, Any]) -> None:
        """Updates may bring this adapter's matrices among their tensors, as `lora_name:NAME`; it is merged at their end."""
        adapter_scale(config_dict)
        self._registered = lora_name, config_dict

    def _without_matrices(self, tensors: list[Named]) -> list[Named]:
        """Those of the registered adapter are copied: their memory is the sender's."""
        if self.updates.missing is None:  # no end will come
            return tensors
        mark = f"{self._registered[0]}:"
        self._matrices += [(n.removeprefix(mark), t.to("cpu", copy=True)) for n, t in tensors if n.startswith(mark)]
        return [(name, tensor) for name, tensor in tensors if not name.startswith(mark)]

    def do_unload_lora_adapter(self, lora_name: str) -> None:
        """Generate without an adapter again. One that is not there (this cell may be a replacement) is no error."""
        if self.adapter.name == lora_name:
            self.updates.begin()
            with self.updates.writing(f"adapter {lora_name} is not completely unloaded"):
                pass
            self._adapter_changed()

    def _load_adapter(self, name: str, config: Mapping[str, Any], receive: Receive) -> None:
        with self._received(receive) as tensors:
            if self.shares_model:
                raise ValueError("an adapter cannot be loaded into a model that is shared with the trainer")
            if self.updates.lacking and self.updates.missing != set():
                raise ValueError(f"there are no base weights for the adapter: {self.updates.lacking}")
            pairs, scale = adapter_pairs(tensors, self.loader.expected), adapter_scale(config)
        with self.updates.writing(f"adapter {name} is not completely loaded"):
            self.adapter.load(name, pairs, scale)
        synchronize()  # as in `_update`
        self._adapter_changed()

    def _adapter_changed(self) -> None:
        """An update that brings nothing but an adapter lacks no weights."""
        if self.updates.missing is None:
            self.updates.complete()
        else:
            self.updates.missing.clear()

    # -- checks -------------------------------------------------------------------------------------------------

    def do_checksum(self) -> dict[str, str]:
        """Checksum of every Hugging Face tensor, from all ranks of the cell."""
        self.updates.check_memory()
        return hf_checksums(self)

    def do_check_weights(self, action: str = "checksum") -> dict[str, Any]:
        """checksum: of every tensor. snapshot, reset_tensors, compare: prove that an update writes everything: keep
        checksums, destroy the weights, and (after the update) name what is not as it was.

        Raises ValueError for an unknown action, for `compare` without a snapshot, and with the names that differ.
        """
        if action not in ("checksum", "snapshot", "reset_tensors", "compare"):
            raise ValueError(f"action must be checksum, snapshot, reset_tensors or compare, got {action!r}")
        if action == "reset_tensors":
            self.updates.begin()
            with self.updates.writing("its weights were reset by check_weights"):
                for parameter in self.model.parameters():
                    parameter.fill_(float("nan"))
            return {"tensors": len(self.loader.expected)}
        found = self.do_checksum()
        if action == "checksum":
            return {"checksums": found}
        if action == "snapshot":
            self._snapshot = found
        if self._snapshot is None:
            raise ValueError("compare needs a snapshot first")
        if differing := [name for name, checksum in found.items() if checksum != self._snapshot[name]]:
            raise ValueError(f"{len(differing)} of {len(found)} tensors differ from the snapshot: {listed(differing)}")
        return {"tensors": len(found)}


def within[T](seconds: float, what: str, work: Callable[[], T]) -> T:
    """What `work` returns, for what a sender can make wait without end: its thread is left to itself then.

    Raises TransferTimeout, which names `what`, after `seconds`.
    """
    outcome = in_thread(work)
    if wait([outcome], seconds).not_done:
        raise TransferTimeout(f"{what}: not done within {seconds:g} s")
    return outcome.result()
