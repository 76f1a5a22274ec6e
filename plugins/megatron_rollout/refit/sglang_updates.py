"""SGLang's weight update commands on one rollout rank: by broadcast, by pickled payload or from disk, and LoRA.

The framework pauses generation itself. `WeightUpdates` additionally keeps a cell with incomplete weights out of
service.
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

from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferTimeout, in_thread
from megatron_rollout.distributed.parallel import from_all_ranks, together
from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.refit.buckets import unflatten
from megatron_rollout.refit.checksums import sha256_of
from megatron_rollout.refit.lora import Adapter, adapter_pairs, adapter_scale, require_finite
from megatron_rollout.refit.order import WeightUpdates, any_rank, update_call
from megatron_rollout.refit.payload import dtype_of, is_flattened, named_tensors
from megatron_rollout.refit.streamed_adapter import StreamedAdapter, require_checksums
from megatron_rollout.refit.tensors import (
    BadWeights,
    Entry,
    HFLoader,
    Named,
    dequantize_all,
    split_incomplete,
)
from megatron_rollout.refit.tied_head import TiedHead
from megatron_rollout.refit.transports import VersionGone, open_version
from megatron_rollout.runtime.device import device, on_gpu, synchronize
from megatron_rollout.runtime.fault_injection import fault_point

#: The timeout of a rendezvous and of one bucket's broadcast. SGLang's API has no field for it.
WIRE_TIMEOUT_S = 120.0
#: After this long without a sign of life, a trainer's node counts as unreachable. By default, the trainer's driver uses
#: the same timeout.
SILENCE_S = 60.0
#: The timeout for reading a payload, which refers to its sender's memory.
PAYLOAD_TIMEOUT_S = 30.0

Receive = Callable[[], list[Named]]


class SGLangUpdates:
    """The `RolloutRank` commands behind SGLang's weight update and LoRA routes.

    An update's `load_format` is None or "flattened_bucket", and its `weight_version` is any label.
    """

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
        # Maps a name to a trainer's broadcast group and the future of its rendezvous.
        self._joined: dict[str, tuple[CrossWorldGroup, Future[None]]] = {}
        # Groups that this rank left after a failure, which their trainer may not have noticed.
        self._broken: set[str] = set()
        self._incomplete: list[Named] = []
        self._tied_head = TiedHead()
        self._bad_format = ""  # Why the open update's quantization was rejected.
        self._streamed = StreamedAdapter()
        # Whether a bucket of the open update has failed. An adapter has no list of its matrices, so it may then be
        # incomplete.
        self._has_lost_a_bucket = False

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
        """Join a trainer's process group in the background, while generation continues.

        Raises ValueError for invalid arguments. The future fails with TransferFailed if the rendezvous times out.
        """
        if group_name in self._joined:  # The trainer that created the old group may have died.
            self.do_destroy_weights_update_group(group_name)
        if backend == "nccl" and not on_gpu():  # Trainers ask for NCCL even without GPUs.
            backend = "gloo"
        membership: dict[str, Any] = dict(rank=rank_offset + self.cell_rank, world_size=world_size, silence_s=SILENCE_S)
        link = CrossWorldGroup(
            host=master_address, port=master_port, name=group_name, backend=backend, timeout_s=timeout_s, **membership
        )

        def join() -> None:
            try:
                socket.getaddrinfo(master_address, master_port)
            except OSError as error:  # Fail now, because torch's store would retry until the deadline.
                raise ValueError(f"master_address {master_address!r}: {error.strerror}") from error
            link.join()

        formed = in_thread(join)
        self._joined[group_name] = link, formed
        return formed

    def do_destroy_weights_update_group(self, group_name: str) -> None:
        """Leave a trainer's weight update group. Raises ValueError if it was never joined."""
        if group_name in self._joined:
            link, _ = self._joined.pop(group_name)
            link.close()
        elif group_name not in self._broken:
            raise ValueError(f"group {group_name!r} was not joined; the joined groups are {sorted(self._joined)}")

    @update_call
    def do_begin_weight_update(self) -> None:
        """Begin a weight update that spans several calls. Any open update is abandoned, as its trainer may have died."""
        self.updates.begin()
        self.updates.start()
        self._tied_head = TiedHead()
        self._incomplete, self._streamed.matrices, self._bad_format = [], [], ""
        self._has_lost_a_bucket = False

    @update_call
    def do_end_weight_update(
        self, abort: bool = False, expected_lora_checksums: Mapping[str, Mapping[str, str]] | None = None
    ) -> None:
        """Finish the weight update and serve the new weights.

        Args:
            abort: Abandon the update instead, and discard the matrices of its adapter.
            expected_lora_checksums: The SHA-256 of each matrix that the update has carried, by adapter and name.

        Raises:
            ValueError: Tensors are missing, or the adapter is not as expected. The message names them. If the update has
                written anything, the cell does not serve.
        """
        if abort:
            self._abandon()
            return
        with together(self.cell_group):
            if self.updates.has_end and self._bad_format:
                raise BadWeights(self._bad_format)
            if self.updates.has_end and self._has_lost_a_bucket and self._streamed.name:
                raise ValueError(
                    "a bucket of this weight update has failed, so its adapter may be incomplete; begin a new update"
                )
            if self.updates.missing == set():
                dequantize_all(self._incomplete)  # Raises for a scale that no quantized weight has claimed.
        streamed = self._streamed
        try:
            if names := streamed.verify(expected_lora_checksums, self.cell_group):
                self._load_adapter(streamed.name, streamed.config, lambda: streamed.matrices)
        except Exception:
            self._abandon()  # Another end call must not serve what was refused.
            raise
        streamed.matrices = []
        self.updates.end()
        streamed.served = names or streamed.served

    def _abandon(self) -> None:
        self._incomplete, self._streamed.matrices = [], []
        if self.updates.missing is not None:
            self.updates.abandon()

    def do_set_weight_version(self, version: int | str) -> None:
        """Set the weight version that the open update will serve or, if none is open, that of the current weights."""
        self.updates.set_version(str(version))

    def do_update_weights_from_distributed(
        self,
        names: Sequence[str],
        dtypes: Sequence[str],
        shapes: Sequence[Sequence[int]],
        group_name: str,
        load_format: str | None = None,
        weight_version: int | str | None = None,
    ) -> None:
        """Receive broadcast tensors and keep this rank's slices. Raises ValueError if the group is not formed.

        Tensors are validated after the broadcast, so that the trainer gets the error instead of hanging.
        """
        self._update(self._broadcast(group_name, names, dtypes, shapes, load_format), weight_version)

    def do_update_weights_from_tensor(
        self,
        serialized_named_tensors: Sequence[bytes],
        load_format: str | None = None,
        weight_version: int | str | None = None,
    ) -> None:
        """Load weights from one serialized payload per rank (see `payload.py`)."""
        self._update(self._payload(serialized_named_tensors, load_format), weight_version)

    def do_update_weights_from_disk(
        self,
        model_path: str,
        load_format: str | None = None,
        weight_version: int | str | None = None,
    ) -> None:
        """Load all weights from a Hugging Face checkpoint directory.

        Every rank reads its own slices of the same version.

        Raises:
            ValueError: The directory is unreadable or does not match the model. No weight has changed.
        """
        if load_format not in (None, "auto", "safetensors"):
            raise ValueError(f"load_format {load_format!r} is not supported from a directory; use 'safetensors'")
        with together(self.cell_group):
            try:
                reader = open_version(Path(model_path))
            except VersionGone as error:
                raise ValueError(str(error)) from None  # The caller chose the path, so this is a bad request.
        if len(set(from_all_ranks(reader.identity, self.cell_group))) > 1:
            raise VersionGone(f"{model_path} was replaced by another version while the ranks of the server opened it")

        def check() -> None:
            self.loader.check_files(reader)
            self.vision.check_files(reader)

        def load() -> None:
            self.loader.load_files(self.loader.names_in(reader), reader)
            self.vision.load_files(reader)

        self.updates.refit(self.updates.label if weight_version is None else str(weight_version), check, load)

    def _broadcast(
        self,
        group_name: str,
        names: Sequence[str],
        dtypes: Sequence[str],
        shapes: Sequence[Sequence[int]],
        load_format: str | None = None,
    ) -> Receive:
        """Return a function that receives these tensors by broadcast, and leaves the process group if that fails."""
        # The other ranks finish the rendezvous right after the leader.
        ready = group_name in self._joined and (self.cell_rank > 0 or self._joined[group_name][1].done())
        all_ready = not any_rank(self.cell_group, not ready)

        def receive() -> list[Named]:
            if not all_ready:  # Raised here, this counts as a failed transfer of the open update.
                raise ValueError(f"group {group_name!r} was not joined, or is not formed yet")
            link, formed = self._joined[group_name]
            formed.result(WIRE_TIMEOUT_S)
            link.within(WIRE_TIMEOUT_S)
            try:
                bucket = [Entry(n, dtype_of(d), tuple(s)) for n, d, s in zip(names, dtypes, shapes, strict=True)]
                if is_flattened(load_format) and bucket:
                    flat = torch.empty(sum(e.nbytes for e in bucket), dtype=torch.uint8, device=device())
                    link.wait([link.post_broadcast(flat)])
                    tensors = unflatten(flat, bucket)
                else:
                    tensors = [(e.name, torch.empty(e.shape, dtype=e.dtype, device=device())) for e in bucket]
                    link.wait([link.post_broadcast(tensor) for _, tensor in tensors])
                link.settle()
            except Exception as error:  # On any error, including OOM, release the trainer from its broadcast.
                link.abort(f"receiving weights failed: {error}")
                self.do_destroy_weights_update_group(group_name)
                self._broken.add(group_name)
                raise
            return tensors

        return receive

    def _payload(self, payloads: Sequence[bytes], load_format: str | None = None) -> Receive:
        """Return a function that unpickles this rank's tensors from a weight update's payloads, with a timeout."""
        rank_and_sizes = self.cell_rank, self.cell_group.size(), self.groups.tp.size()
        return lambda: within(
            PAYLOAD_TIMEOUT_S, "reading the payload", lambda: named_tensors(payloads, load_format, *rank_and_sizes)
        )

    @contextlib.contextmanager
    def _received(self, receive: Receive) -> Iterator[list[Named]]:
        """Receive the tensors of one update call, and yield them for validation.

        An error on any rank leaves the weights unchanged.
        """
        try:
            with together(self.cell_group):
                fault_point("refit")
                tensors = receive()  # Receive first, because the trainer blocks until every rank has.
                self.updates.begin()
                yield tensors
        except Exception:
            if self.updates.missing is None:
                self.updates.cancel()
            else:
                self._has_lost_a_bucket = True
            raise

    @update_call
    def _update(self, receive: Receive, weight_version: int | str | None) -> None:
        """Receive, validate and write one bucket, and complete the update if it was the last."""
        version = None if weight_version is None else str(weight_version)
        with self._received(receive) as tensors:
            if self.updates.missing is not None:  # Only an open update has an end call, which loads the adapter.
                tensors = self._streamed.take_from(tensors)
            tensors = self.loader.as_expected(self._dequantize(tensors))
            self.loader.check([(name, tensor.shape) for name, tensor in tensors])
            self.vision.check_weights((name, tensor.shape) for name, tensor in tensors)
            follows = self.updates.awaits(self.weight_map.architecture.family.embedding_weight, version)
            key = None if self.updates.has_end else version
            self._tied_head.check(self.loader, tensors, key, embedding_follows=follows)
        required = any_rank(self.cell_group, any(name in self.loader.expected for name, _ in tensors))
        if not required and self.updates.is_complete(version):
            version = None  # Vision tensors may follow the last required one. They must not open another update.
        if any_rank(self.cell_group, bool(tensors)):
            with self.updates.writing("a weight update is not complete"):
                self.loader.load_tensors(tensors)
                self.vision.load_tensors(tensors)
        synchronize()  # The sender reuses its memory once it has the response.
        self.updates.arrived([name for name, _ in tensors], version)

    def _dequantize(self, tensors: list[Named]) -> list[Named]:
        """Dequantize a bucket's weights. Between the begin and end calls, a weight's scale may come in another bucket."""
        if not self.updates.has_end:
            return dequantize_all(tensors, self.loader.takes_fp8)
        if self._bad_format:  # Without the rejected tensor, such as a zero point, the others would be misread.
            raise BadWeights(self._bad_format)
        tensors, rest = split_incomplete([*self._incomplete, *tensors])
        self._incomplete = [(name, tensor.clone()) for name, tensor in rest]  # The sender may reuse its memory.
        try:
            return dequantize_all(tensors, self.loader.takes_fp8)
        except BadWeights as error:
            self._bad_format = f"this weight update was rejected; begin a new one: {error}"
            raise

    def do_load_lora_adapter_from_distributed(
        self, lora_name: str, config_dict: Mapping[str, Any], **bucket: Any
    ) -> None:
        """Replace the LoRA adapter by one that is broadcast."""
        self._load_adapter(lora_name, config_dict, self._broadcast(**bucket))

    def do_load_lora_adapter_from_tensors(
        self,
        lora_name: str,
        config_dict: Mapping[str, Any],
        serialized_named_tensors: Sequence[bytes],
        load_format: str | None = None,
        expected_checksums: Mapping[str, str] | None = None,
    ) -> None:
        """Replace the LoRA adapter by one from pickled payloads. `expected_checksums` has each matrix's SHA-256."""

        def receive() -> list[Named]:
            tensors = self._payload(serialized_named_tensors, load_format)()
            if expected_checksums is not None:
                require_checksums(((name, sha256_of(tensor)) for name, tensor in tensors), expected_checksums)
            return tensors

        self._load_adapter(lora_name, config_dict, receive)

    def do_register_lora_adapter(self, lora_name: str, config_dict: Mapping[str, Any]) -> None:
        """Register a LoRA adapter, whose matrices weight updates may then carry under the names `lora_name:NAME`.

        The adapter is loaded when such an update ends.
        """
        adapter_scale(config_dict)
        self._streamed = StreamedAdapter(lora_name, config_dict)

    def do_unload_lora_adapter(self, lora_name: str) -> None:
        """Unload the adapter. An unknown name is ignored, because this cell may be a replacement."""
        self.updates.unload_adapter(lora_name)

    @update_call
    def _load_adapter(self, name: str, config: Mapping[str, Any], receive: Receive) -> None:
        self.updates.expect_adapter()
        with self._received(receive) as tensors:
            if self.engine.config.true_on_policy:
                raise ValueError("--true-on-policy does not cover LoRA; start the server without it")
            if self.shares_model:
                raise ValueError("an adapter cannot be loaded into a model that is shared with the trainer")
            self.updates.check_base()
            pairs = adapter_pairs(tensors, self.loader.expected, self.loader.own_name)
            scale = adapter_scale(config)
            require_finite(tensors)
        with self.updates.writing_adapter(f"the update of adapter {name} is not complete"):
            self.adapter.load(name, pairs, scale)
            synchronize()  # The sender reuses its memory once it has the response.


def within[T](seconds: float, what: str, work: Callable[[], T]) -> T:
    """Run `work` in a thread. After `seconds`, abandon the thread and raise TransferTimeout naming `what`."""
    outcome = in_thread(work)
    if wait([outcome], seconds).not_done:
        raise TransferTimeout(f"{what}: not done within {seconds:g} s")
    return outcome.result()
