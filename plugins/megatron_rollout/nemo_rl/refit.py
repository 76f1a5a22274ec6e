"""NeMo RL's weight update (refit) methods, which `MegatronGeneration` inherits.

NeMo RL calls a rollout cell a *shard*. Its trainer drives both sides of a refit:

    init_collective → [prepare_refit_info] → suspend_for_refit → update_weights_from_collective → resume_after_refit

Calls that the trainer has to join return immediately, with one Ray reference per participating cell. Trainer ranks come
first in every process group. Both sides must use the same weight version, which by default is the next one.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation
from megatron_rollout.runtime.ray_utils import get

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
    rendezvous: dict[str, Any] = dict(host=ip, port=port, name=f"refit-{ip}-{port}")
    return rendezvous | dict(world_size=world_size, source_ranks=train_world_size) | options


class SenderSpec(NamedTuple):
    """The defaults of NeMo RL's `CollectiveSenderSpec`. Its synchronizers pass them to the policy."""

    nccl_peer: str = "nemo"
    buffer_size_bytes: int | None = None
    num_buffers: int | None = None


class RefitGeneration(Generation):
    """Rollout cells that join the trainer's process groups, and receive its weights."""

    requires_kv_scale_sync = False  # The trainer calibrates no scales for the KV cache.
    _membership: Any = None
    _refits: Sequence[tuple[RolloutCell, Any, int]] = ()  # (cell, Ray reference, version) of pending refits
    _refit_backend: str | None = None  # The backend that the trainer passed to `init_collective`.
    _failed_wakes = 0

    @property
    def uses_native_refit(self) -> bool:
        """Whether NeMo RL's synchronizer calls the policy's methods for megatron-core's resharding."""
        return self.config.refit_transport in ("mcore", "reshard")

    def get_collective_sender_spec(self) -> SenderSpec:
        """Return NeMo RL's default settings for the sender. The transfer does not depend on them."""
        return SenderSpec()

    def get_inference_world_size(self) -> int | None:
        """Return None, which tells NeMo RL that every rank of the cluster takes part in a refit."""
        return None

    def get_refit_payload_mode(self) -> str:
        """Return NeMo RL's name for weights that are not quantized for export."""
        return "logical_weights"

    def set_refit_membership(self, membership: Any) -> None:
        """Select the shards of future refits with a NeMo RL `RefitMembership`. None selects all live cells."""
        self._membership = membership

    def _shards(self) -> dict[int, int]:
        """Map each cell of the next refit to the offset of its first rank among the rollout ranks."""
        if self._membership is not None:
            return dict(self._membership.shard_prefixes)
        return {cell: position * self.config.ranks_per_cell for position, cell in enumerate(sorted(self._living))}

    def init_collective(
        self, ip: str, port: int, world_size: int, *, train_world_size: int, refit_backend: str | None = None
    ) -> list[Any]:
        """Join all cells to one process group with the trainer, and return one Ray reference per cell.

        Args:
            ip, port, world_size, train_world_size: As in `refit_group`.
            refit_backend: "nccl" or "gloo". The default is the configured backend.

        Raises:
            ValueError: The backend differs from the configured one, or the sizes do not add up.
        """
        configured = self.config.refit_backend
        if configured is not None and refit_backend not in (None, configured):
            raise ValueError(f"refit_backend {refit_backend!r}: the servers were configured for {configured!r}")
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

        `membership` is a NeMo RL `RefitMembership`. `ip` and `port` are those of the trainer's rendezvous store.
        """
        return self._join(membership.shard_prefixes, ip, port, membership.train_world_size)

    def init_nccl_reshard_comm_group(
        self,
        *,
        pp_ips: Sequence[str],
        pp_ports: Sequence[int],
        pp_size: int,
        train_ranks_per_stage: int,
        sub_world_size: int,
    ) -> list[Any]:
        """Join the current refit's cells to a group with the trainer. See `rebuild_nccl_reshard_comm_group`."""
        sizes = dict(pp_size=pp_size, train_ranks_per_stage=train_ranks_per_stage, sub_world_size=sub_world_size)
        return self.rebuild_nccl_reshard_comm_group(None, pp_ips=pp_ips, pp_ports=pp_ports, **sizes)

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
        """Join cells to a new process group with a trainer that counts its ranks per pipeline stage.

        As `rebuild_collective` does, this returns one Ray reference per cell.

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
        """Join cells to the trainer's weight update group. `shards` maps each cell to its first rollout rank."""
        timeout_s, backend = self.config.timeouts.refit_s, self._refit_backend or self.config.refit_backend
        world_size = train_world_size + len(shards) * self.config.ranks_per_cell
        sizes = dict(world_size=world_size, train_world_size=train_world_size)
        group = refit_group(ip, port, **sizes, backend=backend, timeout_s=timeout_s)
        return [
            self.cells[shard].call_async(
                "join_refit_group", deadline_s=timeout_s + _GRACE_S, generation_rank=first, group=group
            )
            for shard, first in shards.items()
        ]

    # -- weights --------------------------------------------------------------------------------------------------

    def prepare_refit_info(self, state_dict_info: Mapping[str, Any] | None) -> None:
        """Ignore NeMo RL's tensor metadata. Trainer and servers exchange their own when they plan a weight transfer."""

    def prepare_nccl_reshard_refit_info(self, refit_info: Mapping[str, Any]) -> None:
        """Ignore NeMo RL's resharding metadata. Trainer and servers exchange their own when they plan a weight transfer."""

    def update_weights_from_collective(
        self, refit_timeout_s: float | None = None, *, version: int | None = None
    ) -> list[Any]:
        """Start receiving weights over the most recent process group, and return one Ray reference per cell.

        Afterwards, `resume_after_refit` puts the cells that succeeded back into service. A live cell that does not take
        part gets no requests until a later refit.

        Args:
            refit_timeout_s: Timeout in seconds. The default is `config.timeouts.refit_s`.
            version: The version of the new weights. The default is the next one.
        """
        timeout_s = self.config.timeouts.refit_s if refit_timeout_s is None else refit_timeout_s
        version = self.next_version(version)
        arguments: dict[str, Any] = dict(deadline_s=timeout_s + _GRACE_S, version=version, within_s=timeout_s)
        shards = self._shards()
        cells = [self.cells[shard] for shard in shards]
        self._refits = [(cell, cell.call_async("refit", **arguments), version) for cell in cells]
        for index, cell in self._living.items():
            if index not in shards:
                self.refit_failed(cell, "the server is not in the refit's membership", version=version)
        return [reference for _, reference, _ in self._refits]

    def nccl_reshard_refit(self, refit_timeout_s: float | None = None, *, version: int | None = None) -> list[Any]:
        """Start receiving weights over the group of `init_nccl_reshard_comm_group`; return one Ray reference per cell."""
        return self.update_weights_from_collective(refit_timeout_s, version=version)

    def update_weights_via_ipc_zmq(self) -> list[Any]:
        """Raise NotImplementedError, as NeMo RL's Megatron backend does."""
        raise NotImplementedError(
            'colocated servers get their weights from prepare_for_generation(["colocated_refit"])'
        )

    def pause_generation_for_refit(self, *, clear_cache: bool) -> bool:
        """Return False and pause nothing, because NeMo RL's synchronizer calls `suspend_for_refit` next."""
        return False

    def resume_generation_after_refit(self) -> bool:
        """Return False, because `pause_generation_for_refit` has paused nothing."""
        return False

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
        version, cells, timeout_s = self.next_version(), self._living, self.config.timeouts.refit_s
        arguments: dict[str, Any] = dict(version=version, name=f"wake-{self._failed_wakes}", within_s=timeout_s)
        answers = self.call_all("refit_colocated", cells=list(cells), deadline_s=timeout_s + _GRACE_S, **arguments)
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
