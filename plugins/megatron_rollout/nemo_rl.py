"""`MegatronGeneration`: the rollout cells behind the interface of NeMo RL's class of that name, for trainers written for it.

A *shard* is a rollout cell. Such a trainer drives both sides of a refit itself:

    init_collective → [prepare_refit_info] → suspend_for_refit → update_weights_from_collective → resume_after_refit

What it has to join meanwhile comes back at once, as Ray references, one for each cell that takes part. Trainer ranks come
first in every group. A refit has a version: where the caller does not say one it is the next; the trainer sends the same.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from megatron_rollout.config import RolloutConfig, raise_if
from megatron_rollout.driver import nemo_rl_setup as setup
from megatron_rollout.driver.batches import batch_of, requests_of
from megatron_rollout.driver.cell import MakeActors, RolloutCell
from megatron_rollout.generation import Generation, GenerationFailed, describe_failure
from megatron_rollout.placement import Cluster
from megatron_rollout.ray_utils import get
from megatron_rollout.sharding import take_rows
from megatron_rollout.types import GenerationOutput, GenerationRequest, SamplingParams, sample_seed

logger = logging.getLogger(__name__)

#: How long a cell may take to answer after its transfer's deadline.
_GRACE_S = 3.0


def refit_group(ip: str, port: int, *, world_size: int, train_world_size: int, **options: Any) -> dict[str, Any]:
    """Arguments of a refit group for both sides (`refit.reshard`): a trainer rank adds its `rank`.

    ip, port: of a store that the trainer serves, another one for each group, which has its name from it. options: more of
    `ReshardTransfer`'s arguments, as `backend` where `--refit-backend` chooses one.
    """
    place: dict[str, Any] = dict(host=ip, port=port, name=f"refit-{ip}-{port}")
    return place | dict(world_size=world_size, source_ranks=train_world_size) | options


class WorkerGroup(NamedTuple):
    """All rollout processes, cell by cell. dp_size: number of cells."""

    workers: list[Any]
    dp_size: int


class MegatronGeneration(Generation):
    """config: a policy configuration in NeMo RL's form (see `nemo_rl_setup`), or a `RolloutConfig`. Exactly one of
    cluster: where the cells are to run (or what makes the actors of a cell), and policy: the actors of each trainer cell,
    which generate already. tokenizer: only its pad_token_id is read; the leaders load the checkpoint's. skip_weight_load:
    engines and HTTP servers start with the first refit. reserved_http_server_ports: from `reserve_http_server_addresses`.
    sampling: defaults of every request. options: more arguments of `Generation`.

    Raises ConfigError with everything that is wrong, and what the first cell that did not start raised.
    """

    _membership: Any = None
    _refits: Sequence[tuple[RolloutCell, Any, int]] = ()  # (cell, reference of its part, version)
    _refit_backend: str | None = None  # as the trainer said
    _captures_tokens = False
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
        hf_checkpoint: str | None = None,
        sampling: SamplingParams | None = None,
        pad_token_id: int | None = None,
        **options: Any,
    ) -> None:
        own = setup.config_of(cluster, config)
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
            (policy and not own.colocate, "policy means generation in the trainer's processes: colocate must be set"),
            (cluster and own.colocate, "cluster means rollout cells of their own: colocate must not be set"),
            (policy and skip_weight_load, "skip_weight_load goes with cluster, not with policy, which has its weights"),
            (processor is not None, "processor: vision-language models are not supported"),
            (policy and ports is not None, "reserved_http_server_ports go with cluster, not with policy"),
            (ports and not own.expose_http, "reserved_http_server_ports need expose_http, which is not set"),
            (
                ports is not None and sorted(ports) != leaders,
                f"reserved_http_server_ports are for ranks {sorted(ports or ())}, the leaders are ranks {leaders}",
            ),
        ]
        raise_if(text for broken, text in rules if broken)
        if skip_weight_load:
            own = replace(own, skip_weight_load=True)
        self.sampling = sampling or SamplingParams()
        if pad_token_id is None:
            pad_token_id = getattr(tokenizer, "pad_token_id", None)
        self.pad_token_id = pad_token_id or 0
        self._calls = itertools.count()
        self._run = uuid.uuid4().hex[:8]
        super().__init__(
            own,
            setup.actors_on(cluster, own, name_prefix) if isinstance(cluster, Cluster) else cluster or policy,  # type: ignore[arg-type]
            hf_checkpoint=setup.local_checkpoint(str(hf_checkpoint)),
            ports={cell: ports[rank] for cell, rank in enumerate(leaders)} if ports is not None else None,
            **options,
        )

    # -- before there are cells -----------------------------------------------------------------------------------

    effective_megatron_cfg = staticmethod(setup.effective_megatron_cfg)
    nvlink_domain_span = staticmethod(setup.nvlink_domain_span)
    init_cluster_placement_groups = staticmethod(setup.init_cluster_placement_groups)
    frontend_ranks = staticmethod(setup.frontend_ranks)
    reserve_http_server_addresses = staticmethod(setup.reserve_http_server_addresses)
    validate_settings = staticmethod(setup.validate_settings)
    verify_served_addresses = staticmethod(setup.verify_served_addresses)

    # -- batches --------------------------------------------------------------------------------------------------

    def generate(self, data: Mapping[str, Any], greedy: bool = False) -> dict[str, Any]:
        """One response for each row of `data` (columns: see `batches`), in input order.

        Raises ValueError for a malformed batch, IllegalState while no cell serves, GenerationFailed if more than
        `max_failed_fraction` of it failed.
        """
        requests = self._requests(data, greedy)
        outputs = self.run(requests)
        self.check_failures(outputs)
        return batch_of(outputs, requests, data, pad_token_id=self.pad_token_id)

    async def generate_async(
        self, data: Mapping[str, Any], greedy: bool = False
    ) -> AsyncIterator[tuple[int, dict[str, Any]]]:
        """(row, one-row batch) as the rows complete. Closing the iterator aborts what is left in the engines."""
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
                yield row, batch_of([output], [requests[row]], columns, pad_token_id=self.pad_token_id)
        finally:
            self.dispatcher.abort(rows)

    def abort_generation(self) -> None:
        """End every sample that is queued or in flight: whoever waits gets it as it is, finish_reason "abort".
        `batches.aborted_rows` makes of it the batch that goes on from there."""
        self.dispatcher.abort_all()

    def _requests(self, data: Mapping[str, Any], greedy: bool) -> list[GenerationRequest]:
        call = next(self._calls)
        indices = data.get("sample_indices", range(len(data["input_lengths"])))
        seeds = [sample_seed(self.seed, call, int(index)) for index in indices]
        defaults = replace(self.sampling, temperature=0.0) if greedy else self.sampling
        return requests_of(data, defaults, prefix=f"{self._run}-{call}", pad_token_id=self.pad_token_id, seeds=seeds)

    # -- life cycle -----------------------------------------------------------------------------------------------

    def blocks_training(self) -> bool:
        """Whether training has to wait until `finish_generation`: the processes are shared."""
        return self.config.colocate

    def wake_carries_weight_updates(self) -> bool:
        """Whether `prepare_for_generation` alone serves what was trained meanwhile, without a refit: not where generation
        has a model of its own."""
        return not self.config.dedicated_model

    def invalidate_kv_cache(self) -> bool:
        """Drop cached prefixes. Returns whether requests in flight are recomputed with new weights as well."""
        self._everywhere("drop_prefix_cache")
        return self.config.engine.kv_cache_management_mode == "recompute"

    @property
    def worker_group(self) -> WorkerGroup:
        return WorkerGroup([actor for _, cell in sorted(self.cells.items()) for actor in cell.actors], len(self.cells))

    def shard_liveness_ref(self, shard_idx: int) -> Any:
        """Ray reference that resolves while the leader of the cell lives. Raises IndexError out of range."""
        if not 0 <= shard_idx < self.config.num_cells:
            raise IndexError(f"shard {shard_idx} is outside 0..{self.config.num_cells - 1}")
        if shard_idx not in self.cells:
            import ray

            return ray.put(False)
        return self.cells[shard_idx].leader.is_alive.remote()

    def start_gpu_profiling(self) -> None:
        """Begin the CUDA profiler's range in every rollout process; colocated, the trainer profiles them."""
        if not self.config.colocate:
            self.call_all("start_profile")

    def stop_gpu_profiling(self) -> None:
        if not self.config.colocate:
            self.call_all("stop_profile")

    # -- captured tokens ------------------------------------------------------------------------------------------

    def setup_token_capture(
        self, dp_cfg: Any = None, staging_partition: str | None = None, *, capture_media: bool = False
    ) -> None:
        """Record from now on what agents sample over HTTP: `captured_tokens` fetches it. dp_cfg, staging_partition: of NeMo
        RL's data plane, which gets nothing from here. Raises ValueError if HTTP is not exposed, or for media."""
        if capture_media:
            raise ValueError("capture_media: the rollout models take text only")
        if not self.config.expose_http:
            raise ValueError("setup_token_capture needs the HTTP servers, but expose_http is False")
        if dp_cfg is not None:
            logger.warning("setup_token_capture: nothing goes to the data plane; fetch it with captured_tokens()")
        self._captures_tokens = True
        self.captured_tokens()

    def captured_tokens(self) -> list[GenerationOutput]:
        """Prompts, tokens, logprobs and versions of everything served over HTTP since the last call."""
        cells = [cell for _, cell in sorted(self._living.items()) if cell.url]
        return [replace(o, cell=c.index) for c in cells for o in c.captured(self.config.timeouts.lifecycle_s)]

    def set_rollout_weight_version(self, version: int) -> None:
        """Stamp `version` on every token sampled from now on, also of requests in flight. Refits go on from there.

        Raises RuntimeError before `setup_token_capture`, ValueError for what is no version or an older one.
        """
        if not self._captures_tokens:
            raise RuntimeError("set_rollout_weight_version before setup_token_capture")
        self.next_version(version)
        cells = {index: cell for index, cell in self._living.items() if cell.version is not None}
        answers = self.call_all("set_weight_version", cells=list(cells), version=version)
        if failed := [a for a in answers.values() if isinstance(a, Exception)]:
            raise failed[0]
        for cell in cells.values():
            cell.version = version

    # -- refits: who takes part, and its groups -------------------------------------------------------------------

    @property
    def uses_native_refit(self) -> bool:
        """Whether weights move through megatron-core's resharding."""
        return self.config.refit_transport != "nccl_reshard"

    def set_refit_membership(self, membership: Any) -> None:
        """The shards of the refits to come, as NeMo RL's `RefitMembership`; None: all that live."""
        self._membership = membership

    def _shards(self) -> dict[int, int]:
        """{cell: number of its first rank among the rollout ranks}, of the next refit."""
        if self._membership is not None:
            return dict(self._membership.shard_prefixes)
        return {cell: place * self.config.ranks_per_cell for place, cell in enumerate(sorted(self._living))}

    def init_collective(
        self, ip: str, port: int, world_size: int, *, train_world_size: int, refit_backend: str | None = None
    ) -> list[Any]:
        """Join every cell to one group with the trainer. refit_backend: "nccl" or "gloo", by default as configured.

        Raises ValueError if another one is configured, or `world_size` is not that of trainer and cells together.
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
        """As `init_collective`, with the shards of `membership` only."""
        return self._join(membership.shard_prefixes, ip, port, membership.train_world_size)

    def init_nccl_reshard_comm_group(self, **stages: Any) -> list[Any]:
        """As `init_collective`, for a trainer that counts its ranks by pipeline stage; see the next."""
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
        """One group for all stages, which meet at the first one's address: each rank sends what it has.

        Raises ValueError if `sub_world_size` is not that of one stage and all rollout ranks.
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
        """shards: as `_shards`."""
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
        """Nothing: the two sides tell each other what they have when they plan the transfer."""

    def prepare_nccl_reshard_refit_info(self, refit_info: Mapping[str, Any]) -> None:
        """Likewise."""

    def update_weights_from_collective(
        self, refit_timeout_s: float | None = None, *, version: int | None = None
    ) -> list[Any]:
        """Receive the trainer's weights over the groups joined last, within `refit_timeout_s` (default: as configured).

        `resume_after_refit` then puts those cells in service that got them all. A living cell that does not take part
        gets no request until a later refit.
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
        """The same over the groups of `init_nccl_reshard_comm_group`."""
        return self.update_weights_from_collective(refit_timeout_s, version=version)

    def prepare_for_generation(self, tags: Sequence[str] | None = None) -> bool:
        """As `Generation`. tags ["colocated_refit"]: take over the trainer's weights first, in its processes."""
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
        """Serve again; a cell whose refit failed is stale until a later one."""
        self._settle_refits()
        super().resume_after_refit()

    def _settle_refits(self) -> None:
        refits, self._refits = self._refits, ()
        for cell, reference, version in refits:
            try:
                get([reference], self.config.timeouts.refit_s + _GRACE_S)
            except Exception as error:  # whatever it was, this cell lacks the weights and the others go on
                self.refit_failed(cell, f"{type(error).__name__}: {error}", version=version)
            else:
                self.refitted(cell, version)

    def preinit_nvshmem_collective(self) -> list[Any]:
        """Nothing: megatron-core marks its nvshmem copy service as broken, so no refit uses it."""
        logger.info("preinit_nvshmem_collective: nothing to do, megatron-core's nvshmem copy service is broken")
        return []
