"""`MegatronGeneration` and its setup functions with the signatures of b584427."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from typing import Any

from megatron_rollout import nemo_rl
from megatron_rollout.config import RolloutConfig
from megatron_rollout.generation import State
from megatron_rollout.nemo_rl import setup
from megatron_rollout.types import GenerationOutput, GenerationRequest, TokenDelta


def rollout_options(config: Mapping[str, Any], *, device: str, world_size: int | None) -> dict[str, Any]:
    """Translate a NeMo RL policy configuration into keyword arguments of `RolloutConfig`."""
    built = setup.rollout_config(config, device=device, world_size=world_size)
    return {field.name: getattr(built, field.name) for field in fields(built)}


def validate_settings(policy: Mapping[str, Any], *, recompute_kv_cache_after_weight_updates: bool) -> None:
    options = {"recompute_kv_cache_after_weight_updates": recompute_kv_cache_after_weight_updates}
    setup.validate_settings({"policy": policy, "grpo": {"async_grpo": options}})


def init_cluster_placement_groups(cluster: Any, config: Any, *, timeout_s: float = 120.0) -> None:
    if not isinstance(config, RolloutConfig):
        config = setup.config_of(cluster, config)
        config = replace(config, timeouts=replace(config.timeouts, reserve_s=timeout_s))
    span = config.nvlink_span
    unified = span > cluster.num_gpus_per_node
    options = dict(unified=unified, one_node_each=span > 1 and not unified, timeout_s=config.timeouts.reserve_s)
    cluster.init_placement_groups(None if config.colocate else "PACK", **options)


def reserve_http_server_addresses(cluster: Any, config: Any) -> tuple[list[str], dict[int, int], list[Any]]:
    return setup.reserve_http_server_addresses(cluster, config)


def verify_served_addresses(served: Iterable[str | None], reserved: Iterable[str]) -> None:
    setup.verify_served_addresses(served, reserved)


def release_holders(holders: Iterable[Any]) -> None:
    import ray

    for holder in holders:
        ray.kill(holder)


@contextmanager
def reserved_addresses(cluster: Any, config: Any) -> Iterator[tuple[list[str], dict[int, int], list[Any]]]:
    urls, ports, holders = reserve_http_server_addresses(cluster, config)
    try:
        yield urls, ports, holders
    finally:
        release_holders(holders)


_Current: Any = nemo_rl.MegatronGeneration  # The overrides below deliberately differ from its signatures.


class MegatronGeneration(_Current):
    """Deprecated. Use `megatron_rollout.MegatronGeneration`."""

    config: Any
    validate_settings = staticmethod(validate_settings)
    init_cluster_placement_groups = staticmethod(init_cluster_placement_groups)
    reserve_http_server_addresses = staticmethod(reserve_http_server_addresses)
    verify_served_addresses = staticmethod(verify_served_addresses)

    def __init__(
        self,
        *args: Any,
        port_holders: Sequence[Any] = (),
        answer_timeout_s: float = 60.0,
        may_recover: Callable[[], bool] = lambda: False,
        on_cell_down: Callable[[int, str], None] | None = None,
        **kwargs: Any,
    ) -> None:
        self._port_holders = list(port_holders)  # The ports stay reserved while these handles exist.
        super().__init__(*args, **kwargs)
        self.dispatcher.answer_timeout_s, self.dispatcher.may_recover = answer_timeout_s, may_recover
        if on_cell_down is not None:
            self.dispatcher.on_cell_down = on_cell_down

    @property
    def max_failed_fraction(self) -> float:
        return self.config.max_failed_fraction

    @max_failed_fraction.setter
    def max_failed_fraction(self, value: float) -> None:
        self.config = replace(self.config, max_failed_fraction=value)

    @property
    def command_timeout_s(self) -> float:
        return self.config.timeouts.lifecycle_s

    @command_timeout_s.setter
    def command_timeout_s(self, value: float) -> None:
        self.config = replace(self.config, timeouts=replace(self.config.timeouts, lifecycle_s=value))

    def stream(
        self,
        request: GenerationRequest,
        on_delta: Callable[[TokenDelta], None],
        on_output: Callable[[GenerationOutput], None],
    ) -> None:
        """Generate one sample token by token. The callbacks run on another thread and must not block."""
        self.check_generate()
        (output,) = self.dispatcher.submit([request], on_delta)
        output.add_done_callback(lambda done: on_output(done.result()))

    def refitted(self, index: Any, version: int, *, resume: bool = True) -> None:
        if not isinstance(index, int):  # The base class passes the cell itself.
            super().refitted(index, version)
        elif (cell := self.dispatcher.cells.get(index)) is not None:
            self.newest_version: int = max(self.newest_version, version)
            cell.version, cell.reason = version, ""
            if resume and self.states[index].state is State.SUSPENDED:
                self.resume_after_refit()
            elif resume:
                super().refitted(cell, version)

    def refit_failed(self, index: Any, cause: str, *, version: int) -> None:
        if (cell := self.cells.get(index) if isinstance(index, int) else index) is not None:
            super().refit_failed(cell, cause, version=version)

    def shard_liveness_ref(self, shard: int) -> Any:
        return super().shard_liveness_ref(shard)

    def remove(self, index: int) -> Any:
        return self.cells.pop(index, None)

    @property
    def uses_native_refit(self) -> bool:
        return self.config.uses_native_refit

    def _join(self, shards: Mapping[int, int], ip: str, port: int, train_world_size: int) -> list[Any]:
        config, limit = self.config, self.config.timeouts.refit_s
        stages = config.train_layout.pipeline_model_parallel_size if config.train_layout else 1
        options: dict[str, Any] = {
            "broadcast": {"stages": stages},
            "disk": {"directory": config.update_weight_disk_dir},
        }
        if config.transport not in options:
            return super()._join(shards, ip, port, train_world_size)
        sizes = dict(
            world_size=train_world_size + len(shards) * config.ranks_per_cell, train_world_size=train_world_size
        )
        group = nemo_rl.refit_group(ip, port, **sizes, timeout_s=limit, **options[config.transport])
        common = dict(deadline_s=limit + 3, group=group, transport=config.transport)
        return [
            self.cells[i].call_async("join_refit_group", generation_rank=rank, **common) for i, rank in shards.items()
        ]


RefitCalls = LifecycleCalls = MegatronGeneration
