"""`MegatronGeneration`: rollout cells behind the interface of NeMo RL's class of the same name.

NeMo RL calls a rollout cell a *shard*. Its trainer drives both sides of a refit:

    init_collective → [prepare_refit_info] → suspend_for_refit → update_weights_from_collective → resume_after_refit

Calls that the trainer has to join return immediately, with one Ray reference per participating cell. Trainer ranks come
first in every process group. Both sides must use the same weight version, which by default is the next one.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from megatron_rollout.config import ConfigError, RolloutConfig, raise_if
from megatron_rollout.driver import nemo_rl_setup as setup
from megatron_rollout.driver.batches import batch_of, requests_of
from megatron_rollout.driver.cell import MakeActors, RolloutCell
from megatron_rollout.driver.images import with_images
from megatron_rollout.generation import Generation, GenerationFailed, describe_failure
from megatron_rollout.model.vision.processor import ImageProcessor
from megatron_rollout.placement import Cluster
from megatron_rollout.ray_utils import get
from megatron_rollout.sharding import take_rows
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, sample_seed

logger = logging.getLogger(__name__)

#: Seconds that a cell may take to respond after the deadline of its transfer.
_GRACE_S = 3.0


def refit_group(ip: str, port: int, *, world_size: int, train_world_size: int, **options: Any) -> dict[str, Any]:
    """Return the `ReshardTransfer` arguments that both sides of a refit share. A trainer rank adds its `rank`.

    Args:
        ip: Address of a store that the trainer serves.
        port: Port of that store. Each group needs its own, because the group's name is derived from it.
        world_size: Number of trainer and rollout ranks together.
        train_world_size: Number of trainer ranks.
        **options: Further `ReshardTransfer` arguments, such as `backend`.
    """
    place: dict[str, Any] = dict(host=ip, port=port, name=f"refit-{ip}-{port}")
    return place | dict(world_size=world_size, source_ranks=train_world_size) | options


def _like(data: Any, batch: dict[str, Any]) -> dict[str, Any]:
    """Return `batch` as a `BatchedDataDict` of NeMo RL if `data` is one."""
    return type(data)(batch) if hasattr(data, "from_batches") else batch


class WorkerGroup(NamedTuple):
    """The actors of all rollout cells in cell order, and the number of cells (`dp_size`)."""

    workers: list[Any]
    dp_size: int


class MegatronGeneration(Generation):
    """Generate padded batches on rollout cells. Pass exactly one of `cluster` and `policy`.

    Args:
        config: A `RolloutConfig`, or a NeMo RL policy configuration (see `driver.nemo_rl_setup`).
        tokenizer: Supplies `pad_token_id` only. The cells load the checkpoint's tokenizer themselves.
        cluster: Where to place dedicated cells, or a function that creates the actors for a cell index.
        policy: For colocated generation, a function that returns the running actors of a trainer cell, or a policy
            whose `worker_group` has them in cell order.
        name_prefix: Prefix of the Ray actor names.
        processor: The model's transformers processor. With it, batches may have images (see `driver.images`).
        skip_weight_load: Start the engines and HTTP servers at the first refit instead of loading the checkpoint.
        reserved_http_server_ports: The ports returned by `reserve_http_server_addresses`.
        weights_path: The checkpoint that the trainer resumes. It is not read, so a refit must bring its weights.
        hf_checkpoint: A checkpoint directory or Hugging Face Hub name. The default is the configuration's `model_name`.
        sampling: Default sampling parameters.
        pad_token_id: Overrides the tokenizer's padding token.
        **options: Further arguments of `Generation`.

    Raises:
        ConfigError: The arguments are invalid. The message lists every problem.
    """

    weight_synchronizer: Any = None  # NeMo RL sets and calls it.
    _membership: Any = None
    _refits: Sequence[tuple[RolloutCell, Any, int]] = ()  # (cell, Ray reference, version) of pending refits
    _refit_backend: str | None = None  # The backend that the trainer passed to `init_collective`.
    _captures_tokens = _captures_media = False
    _images: ImageProcessor | None = None
    _failed_wakes = 0

    def __init__(
        self,
        config: RolloutConfig | Mapping[str, Any],
        tokenizer: Any = None,
        cluster: Cluster | MakeActors | None = None,
        policy: MakeActors | None = None,
        name_prefix: str = "megatron_generation",
        processor: Any = None,
        skip_weight_load: bool = False,
        reserved_http_server_ports: Mapping[int, int] | None = None,
        *,
        weights_path: str | os.PathLike[str] | None = None,
        hf_checkpoint: str | None = None,
        sampling: SamplingParams | None = None,
        pad_token_id: int | None = None,
        **options: Any,
    ) -> None:
        own = setup.config_of(cluster or policy, config)
        self.cfg: Any = config
        if not isinstance(config, RolloutConfig):
            self.cfg = config["generation"]
            hf_checkpoint = hf_checkpoint or config.get("model_name")
            sampling = sampling or setup.sampling_of(config)
        ports, leaders = reserved_http_server_ports, setup.frontend_ranks(cluster, own)
        rules = [
            (not hf_checkpoint, "no checkpoint: give hf_checkpoint, or model_name in the policy configuration"),
            (cluster is policy is None, "exactly one of cluster and policy must be given, got none"),
            (cluster and policy, "exactly one of cluster and policy must be given, got both"),
            (policy and not own.colocate, "policy generates in the trainer's processes, so colocate must be set"),
            (cluster and own.colocate, "cluster starts dedicated rollout cells, so colocate must not be set"),
            (policy and skip_weight_load, "skip_weight_load needs cluster, because policy already has its weights"),
            (
                weights_path and cluster and not skip_weight_load,
                "weights_path needs skip_weight_load, and then a refit",
            ),
            (processor is not None and not callable(processor), "processor must be a transformers processor"),
            (policy and ports is not None, "reserved_http_server_ports need cluster instead of policy"),
            (ports and not own.expose_http, "reserved_http_server_ports need expose_http, which is not set"),
            (
                ports is not None and sorted(ports) != leaders,
                f"reserved_http_server_ports are for ranks {sorted(ports or ())}, the leaders are ranks {leaders}",
            ),
        ]
        raise_if(text for broken, text in rules if broken)
        checkpoint = setup.local_checkpoint(str(hf_checkpoint))
        if processor is not None:
            try:
                self._images = ImageProcessor(checkpoint, processor)
            except ValueError as error:
                raise ConfigError([f"processor: {error}"]) from error
        if skip_weight_load:
            own = replace(own, skip_weight_load=True)
        self.sampling = sampling or SamplingParams()
        if pad_token_id is None:
            pad_token_id = getattr(tokenizer, "pad_token_id", None)
        self.pad_token_id = pad_token_id or 0
        self._calls = itertools.count()
        self._run = uuid.uuid4().hex[:8]
        place: Any = cluster or policy
        if not callable(place):
            place = setup.actors_of(place, own) if policy else setup.actors_on(place, own, name_prefix)
        super().__init__(
            own,
            place,
            hf_checkpoint=checkpoint,
            ports={cell: ports[rank] for cell, rank in enumerate(leaders)} if ports is not None else None,
            **options,
        )

    # -- setup before any cell starts ----------------------------------------------------------------------------------

    effective_megatron_cfg = staticmethod(setup.effective_megatron_cfg)
    nvlink_domain_span = staticmethod(setup.nvlink_domain_span)
    init_cluster_placement_groups = staticmethod(setup.init_cluster_placement_groups)
    frontend_ranks = staticmethod(setup.frontend_ranks)
    reserve_http_server_addresses = staticmethod(setup.reserve_http_server_addresses)
    validate_settings = staticmethod(setup.validate_settings)
    verify_served_addresses = staticmethod(setup.verify_served_addresses)

    # -- batches --------------------------------------------------------------------------------------------------

    def generate(self, data: Mapping[str, Any], greedy: bool = False) -> dict[str, Any]:
        """Generate one response per row.

        Args:
            data: Right-padded `input_ids` [B, S], `input_lengths` [B] and the optional columns in `driver.batches`.
            greedy: Use temperature 0 as the default.

        Returns:
            `output_ids` and `logprobs` [B, S_out] and the other output columns, in input order.

        Raises:
            ValueError: The batch is malformed.
            IllegalState: No cell is serving.
            GenerationFailed: More than `max_failed_fraction` of the samples failed.
        """
        requests = self._requests(data, greedy)
        outputs = self.run(requests)
        self.check_failures(outputs)
        return _like(data, batch_of(outputs, requests, data, pad_token_id=self.pad_token_id))

    async def generate_async(
        self, data: Mapping[str, Any], greedy: bool = False
    ) -> AsyncIterator[tuple[int, dict[str, Any]]]:
        """Generate one response per row, and yield each as soon as it finishes.

        The arguments and errors are those of `generate`. Closing the iterator aborts the unfinished rows.

        Yields:
            The row's index in `data`, and an output batch with that one row.
        """
        requests = self._requests(data, greedy)
        rows = {r.request_id: i for i, r in enumerate(requests)}
        if not requests:
            return
        self.check_generate()
        outputs = [asyncio.wrap_future(output) for output in self.dispatcher.submit(requests)]
        failed = 0
        try:
            for arrived in asyncio.as_completed(outputs, timeout=self.config.timeouts.generate_s):
                output = await arrived
                row = rows.pop(output.request_id)
                failed += output.finish_reason == "error"
                if failed > self.config.max_failed_fraction * len(requests):
                    raise GenerationFailed(describe_failure(row, output))
                columns = take_rows(data, [row], of=len(requests))
                yield row, _like(data, batch_of([output], [requests[row]], columns, pad_token_id=self.pad_token_id))
        finally:
            self.dispatcher.abort(rows)

    def abort_generation(self) -> None:
        """Abort all queued and running samples. Callers receive the partial outputs with the finish reason "abort".

        `driver.batches.aborted_rows` builds a batch that resumes them.
        """
        self.dispatcher.abort_all()

    def _requests(self, data: Mapping[str, Any], greedy: bool) -> list[GenerationRequest]:
        call = next(self._calls)
        indices = data.get("sample_indices", range(len(data["input_lengths"])))
        seeds = [sample_seed(self.seed, call, int(index)) for index in indices]
        defaults = replace(self.sampling, temperature=0.0) if greedy else self.sampling
        rows = requests_of(data, defaults, prefix=f"{self._run}-{call}", pad_token_id=self.pad_token_id, seeds=seeds)
        return with_images(rows, data, self._images, self.spec.engine.max_sequence_length) if self._images else rows

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def blocks_training(self) -> bool:
        """Return whether training must wait for `finish_generation`, which is the case when colocated."""
        return self.config.colocate

    def wake_carries_weight_updates(self) -> bool:
        """Return whether waking serves the latest weights without a refit, which needs tensors shared with training."""
        return not self.config.dedicated_model

    def invalidate_kv_cache(self) -> bool:
        """Drop the prefix cache, and return whether a refit also recomputes the KV cache of running requests."""
        self._everywhere("drop_prefix_cache")
        return self.config.engine.kv_cache_management_mode == "recompute"

    @property
    def worker_group(self) -> WorkerGroup:
        """The actors of all rollout cells, in the form that NeMo RL expects."""
        return WorkerGroup([actor for _, cell in sorted(self.cells.items()) for actor in cell.actors], len(self.cells))

    def shard_liveness_ref(self, shard_idx: int) -> Any:
        """Return a Ray reference that resolves to True if the cell's leader is alive. A bad index raises IndexError."""
        if not 0 <= shard_idx < self.config.num_cells:
            raise IndexError(f"shard {shard_idx} is outside 0..{self.config.num_cells - 1}")
        if shard_idx not in self.cells:
            import ray

            return ray.put(False)
        return self.cells[shard_idx].leader.is_alive.remote()

    def get_logger_metrics(self) -> dict[str, Any]:
        """Return the engine metrics for NeMo RL's logger. As with its own Megatron backend, there are none."""
        return {}

    def clear_logger_metrics(self) -> None:
        """Do nothing (see `get_logger_metrics`)."""

    def start_gpu_profiling(self) -> None:
        """Start the CUDA profiler in every rollout process. When colocated, the trainer does this instead."""
        if not self.config.colocate:
            self.call_all("start_profile")

    def stop_gpu_profiling(self) -> None:
        """Stop the profiler that `start_gpu_profiling` started."""
        if not self.config.colocate:
            self.call_all("stop_profile")

    # -- captured tokens ------------------------------------------------------------------------------------------

    def setup_token_capture(
        self,
        dp_cfg: Any = None,
        staging_partition: str | None = None,
        *,
        capture_media: bool = False,
        top_logprobs: int = 0,
    ) -> None:
        """Start recording the samples that are served over HTTP. Fetch them with `captured_tokens`.

        With `capture_media`, each output has the `images` of its prompt.

        Raises:
            ValueError: HTTP is not exposed, `top_logprobs` is not 0, or `dp_cfg` enables NeMo RL's data plane.
        """
        if isinstance(dp_cfg, Mapping) and dp_cfg.get("enabled") and staging_partition:
            raise ValueError(
                f"dp_cfg enables NeMo RL's data plane, but no tokens would reach its partition {staging_partition!r}; "
                "turn off its token capture, or pass no dp_cfg and fetch the samples with captured_tokens()"
            )
        if top_logprobs:
            raise ValueError(f"top_logprobs is {top_logprobs}, but must be 0; ask for them in each request instead")
        if not self.config.expose_http:
            raise ValueError("setup_token_capture needs the HTTP servers, but expose_http is False")
        if dp_cfg is not None:
            logger.warning("setup_token_capture: dp_cfg is ignored; fetch the samples with captured_tokens()")
        self._captures_tokens, self._captures_media = True, capture_media
        self.captured_tokens()

    def captured_tokens(self) -> list[GenerationOutput]:
        """Return the outputs that were served over HTTP since the last call."""
        cells = [cell for _, cell in sorted(self._living.items()) if cell.url]
        limit = self.config.timeouts.lifecycle_s
        return [replace(o, cell=c.index) for c in cells for o in c.captured(limit, self._captures_media)]

    def set_rollout_weight_version(self, version: int) -> None:
        """Label all tokens sampled from now on with weight `version`. Later refits count up from it.

        Raises:
            RuntimeError: `setup_token_capture` has not been called.
            ValueError: `version` is invalid or older than the current one.
        """
        if not self._captures_tokens:
            raise RuntimeError("call setup_token_capture before set_rollout_weight_version")
        self.next_version(version)
        cells = {index: cell for index, cell in self._living.items() if cell.version is not None}
        answers = self.call_all("set_weight_version", cells=list(cells), version=version)
        if failed := [a for a in answers.values() if isinstance(a, Exception)]:
            raise failed[0]
        for cell in cells.values():
            cell.version = version

    # -- refit membership and process groups ---------------------------------------------------------------------------

    @property
    def uses_native_refit(self) -> bool:
        """Whether weights move through megatron-core's resharding."""
        return self.config.refit_transport != "nccl_reshard"

    def set_refit_membership(self, membership: Any) -> None:
        """Select the shards of future refits with a NeMo RL `RefitMembership`. None selects all live cells."""
        self._membership = membership

    def _shards(self) -> dict[int, int]:
        """Map each cell of the next refit to the offset of its first rank among the rollout ranks."""
        if self._membership is not None:
            return dict(self._membership.shard_prefixes)
        return {cell: place * self.config.ranks_per_cell for place, cell in enumerate(sorted(self._living))}

    def init_collective(
        self, ip: str, port: int, world_size: int, *, train_world_size: int, refit_backend: str | None = None
    ) -> list[Any]:
        """Join all cells to one process group with the trainer, and return one Ray reference per cell.

        Args:
            ip: Address of the trainer's rendezvous store.
            port: Port of that store.
            world_size: Number of trainer and rollout ranks together.
            train_world_size: Number of trainer ranks.
            refit_backend: "nccl" or "gloo". The default is the configured backend.

        Raises:
            ValueError: The backend differs from the configured one, or the sizes do not add up.
        """
        configured = self.config.refit_backend
        if configured is not None and refit_backend not in (None, configured):
            raise ValueError(f"refit_backend {refit_backend!r}: the cells were configured for {configured!r}")
        self._refit_backend = refit_backend
        shards = self._shards()
        ranks = len(shards) * self.config.ranks_per_cell
        if train_world_size + ranks != world_size:
            raise ValueError(
                f"world_size is {world_size}, but {train_world_size} trainer ranks and {ranks} rollout ranks are "
                f"{train_world_size + ranks}"
            )
        return self._join(shards, ip, port, train_world_size)

    def rebuild_collective(self, membership: Any, ip: str, port: int) -> list[Any]:
        """Join only some cells to a new process group with the trainer, and return one Ray reference per cell.

        Args:
            membership: A NeMo RL `RefitMembership`, with `shard_prefixes` and `train_world_size`.
            ip, port: The address of the trainer's rendezvous store.
        """
        return self._join(membership.shard_prefixes, ip, port, membership.train_world_size)

    def init_nccl_reshard_comm_group(self, **stages: Any) -> list[Any]:
        """Call `rebuild_nccl_reshard_comm_group` with the current membership."""
        return self.rebuild_nccl_reshard_comm_group(self._membership, **stages)

    def rebuild_nccl_reshard_comm_group(
        self,
        membership: Any,
        *,
        pp_ips: Sequence[str],
        pp_ports: Sequence[int],
        pp_size: int,
        train_ranks_per_stage: int,
        sub_world_size: int,
    ) -> list[Any]:
        """Like `rebuild_collective`, for a trainer that counts its ranks per pipeline stage.

        Args:
            membership: A NeMo RL `RefitMembership`, or None for the current one.
            pp_ips, pp_ports: The store address of each stage. All stages share one group, at the first address.
            pp_size: Number of the trainer's pipeline stages.
            train_ranks_per_stage: Number of trainer ranks in a stage.
            sub_world_size: That number plus the number of rollout ranks.

        Raises:
            ValueError: `sub_world_size` does not match.
        """
        shards = self._shards() if membership is None else membership.shard_prefixes
        ranks = len(shards) * self.config.ranks_per_cell
        if train_ranks_per_stage + ranks != sub_world_size:
            raise ValueError(
                f"sub_world_size is {sub_world_size}, but a stage has {train_ranks_per_stage} trainer ranks and there are "
                f"{ranks} rollout ranks"
            )
        return self._join(shards, pp_ips[0], pp_ports[0], pp_size * train_ranks_per_stage)

    def _join(self, shards: Mapping[int, int], ip: str, port: int, train_world_size: int) -> list[Any]:
        """Join the cells in `shards` (see `_shards`) to the refit group."""
        limit, backend = self.config.timeouts.refit_s, self._refit_backend or self.config.refit_backend
        world_size = train_world_size + len(shards) * self.config.ranks_per_cell
        sizes = dict(world_size=world_size, train_world_size=train_world_size)
        group = refit_group(ip, port, **sizes, backend=backend, timeout_s=limit)
        return [
            self.cells[shard].call_async(
                "join_refit_group", deadline_s=limit + _GRACE_S, generation_rank=first, group=group
            )
            for shard, first in shards.items()
        ]

    # -- weights --------------------------------------------------------------------------------------------------

    def prepare_refit_info(self, state_dict_info: Mapping[str, Any] | None) -> None:
        """Do nothing. Both sides exchange their tensor metadata when they plan the transfer."""

    def prepare_nccl_reshard_refit_info(self, refit_info: Mapping[str, Any]) -> None:
        """Do nothing, like `prepare_refit_info`."""

    def update_weights_from_collective(
        self, refit_timeout_s: float | None = None, *, version: int | None = None
    ) -> list[Any]:
        """Start receiving weights over the most recent process group, and return one Ray reference per cell.

        `resume_after_refit` returns the cells that succeeded to service. A live cell that does not take part gets no
        requests until a later refit.

        Args:
            refit_timeout_s: Timeout in seconds. The default is `config.timeouts.refit_s`.
            version: The version of the new weights. The default is the next one.
        """
        limit = self.config.timeouts.refit_s if refit_timeout_s is None else refit_timeout_s
        version = self.next_version(version)
        arguments: dict[str, Any] = dict(deadline_s=limit + _GRACE_S, version=version, within_s=limit)
        shards = self._shards()
        cells = [self.cells[shard] for shard in shards]
        self._refits = [(cell, cell.call_async("refit", **arguments), version) for cell in cells]
        for index, cell in self._living.items():
            if index not in shards:
                self.refit_failed(cell, "the cell is not in the refit's membership", version=version)
        return [reference for _, reference, _ in self._refits]

    def nccl_reshard_refit(self, refit_timeout_s: float | None = None, *, version: int | None = None) -> list[Any]:
        """Like `update_weights_from_collective`, over the group of `init_nccl_reshard_comm_group`."""
        return self.update_weights_from_collective(refit_timeout_s, version=version)

    def prepare_for_generation(self, tags: Sequence[str] | None = None, **for_other_backends: object) -> bool:
        """Start or wake the engines. The tag "colocated_refit" first copies the weights of the colocated trainer."""
        self._settle_refits()
        if tags is not None and "colocated_refit" in tags:
            tags = None
            if self.config.colocate:
                self._refit_colocated()
        return super().prepare_for_generation(tags)

    def _refit_colocated(self) -> None:
        super().prepare_for_generation(["weights"])
        version, cells, limit = self.next_version(), self._living, self.config.timeouts.refit_s
        arguments: dict[str, Any] = dict(version=version, name=f"wake-{self._failed_wakes}", within_s=limit)
        answers = self.call_all("refit_colocated", cells=list(cells), deadline_s=limit + _GRACE_S, **arguments)
        for index, answer in answers.items():
            if isinstance(answer, Exception):
                self.refit_failed(cells[index], f"{type(answer).__name__}: {answer}", version=version)
                self._failed_wakes += 1
            else:
                self.refitted(cells[index], version)

    def resume_after_refit(self) -> None:
        """Resume serving. A cell whose refit failed stays stale until a later refit succeeds."""
        self._settle_refits()
        super().resume_after_refit()

    def _settle_refits(self) -> None:
        refits, self._refits = self._refits, ()
        for cell, reference, version in refits:
            try:
                get([reference], self.config.timeouts.refit_s + _GRACE_S)
            except Exception as error:  # Any failure leaves this cell stale, and the others continue.
                self.refit_failed(cell, f"{type(error).__name__}: {error}", version=version)
            else:
                self.refitted(cell, version)

    def preinit_nvshmem_collective(self) -> list[Any]:
        """Do nothing. megatron-core marks its NVSHMEM copy service as broken, so refits do not use it."""
        logger.info("preinit_nvshmem_collective: nothing to do, megatron-core's nvshmem copy service is broken")
        return []
