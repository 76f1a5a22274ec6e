"""Translate a NeMo RL policy configuration, place the rollout cells and reserve their HTTP addresses.

`nemo_rl.options` has the keys of the configuration. A cluster is our `Cluster` or NeMo RL's `RayVirtualCluster`.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from ipaddress import ip_address
from itertools import batched
from typing import Any

from megatron_rollout.config.engine import KV_MODES, EngineConfig
from megatron_rollout.config.flags import ConfigError, one_of, raise_if
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig
from megatron_rollout.distributed.ports import HeldPort, base_url, is_loopback
from megatron_rollout.driver.cell import MakeActors
from megatron_rollout.nemo_rl.options import EXPERT_KEYS, LAYOUT_KEYS, entry, translate, without_effect
from megatron_rollout.runtime.placement import Cells, Cluster
from megatron_rollout.runtime.ray_utils import get, ray
from megatron_rollout.types import SamplingParams

logger = logging.getLogger(__name__)

NO_FLEET_HEALTH = "async_rl.generation_fleet_health is not supported with these servers; set its enabled to false"


# -- layouts ----------------------------------------------------------------------------------------------------------


def layout_of(megatron_cfg: Mapping[str, Any]) -> LayoutConfig:
    """Return the parallel layout in `megatron_cfg`. Missing or None keys take Megatron's defaults."""
    return LayoutConfig(**{key: megatron_cfg[key] for key in LAYOUT_KEYS if megatron_cfg.get(key) is not None})


def _expert_ranks(megatron_cfg: Mapping[str, Any]) -> int:
    """Return the number of ranks across which a layer's experts are sharded: EP times ETP."""
    return math.prod(megatron_cfg.get(name) or 1 for name in EXPERT_KEYS)


def merged_megatron_cfg(config: Mapping[str, Any]) -> dict[str, Any]:
    """Overlay the generation options on `megatron_cfg`, with CP 1 and without activation checkpointing.

    Raises:
        ConfigError: The generation options request context parallelism or an invalid layout.
    """
    options = config["generation"].get("mcore_generation_config") or {}
    merged = deepcopy({**config["megatron_cfg"], **options})
    merged |= {"activation_checkpointing": False, "context_parallel_size": 1}
    problems = []
    if (cp := options.get("context_parallel_size", 1)) != 1:
        problems.append(f"mcore_generation_config.context_parallel_size must be 1 (generation has none), got {cp!r}")
    raise_if(problems + problems_of(layout_of, merged))
    return merged


def effective_megatron_cfg(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the `megatron_cfg` that generation uses under a NeMo RL policy configuration.

    This is the trainer's if training and generation share one model, and `merged_megatron_cfg(config)` otherwise. Its
    errors are raised in both cases.
    """
    merged, training = merged_megatron_cfg(config), config["megatron_cfg"]
    if is_colocated(config) and layout_of(merged).shares_model_with(layout_of(training)):
        return deepcopy(dict(training))
    return merged


def nvlink_domain_span(config: RolloutConfig | Mapping[str, Any]) -> int:
    """Return how many GPUs must share an NVLink domain. When colocated, the training layout counts too."""
    resolved = config_of(None, config)
    if not resolved.colocate or resolved.train_layout is None:
        return resolved.layout.span
    experts = 1 if isinstance(config, RolloutConfig) else _expert_ranks(config["megatron_cfg"])
    return max(resolved.layout.span, resolved.train_layout.span, experts)


def init_cluster_placement_groups(cluster: Cluster, config: RolloutConfig | Mapping[str, Any]) -> None:
    """Reserve placement groups in `cluster` for the cells of `config`, unless they already exist.

    Raises:
        ValueError: The cells do not need exactly the cluster's bundles.
        TimeoutError: Ray found no room within `timeouts.reserve_s`.
    """
    if isinstance(cluster, Cluster):
        places_of(cluster, config_of(cluster, config))
    else:
        _reserve_bundles(cluster, config)


def _reserve_bundles(cluster: Any, config: RolloutConfig | Mapping[str, Any]) -> list[Any]:
    """Let a `RayVirtualCluster` reserve its bundles, and return their scheduling strategies in the order of the ranks."""
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    strategy = None if config_of(cluster, config).colocate else "PACK"
    spans_nodes = nvlink_domain_span(config) > cluster.num_gpus_per_node
    groups = cluster._init_placement_groups(strategy=strategy, use_unified_pg=spans_nodes)
    by_topology = cluster._sorted_bundle_indices  # Only a single group of GPUs has this order.
    return [
        PlacementGroupSchedulingStrategy(group, bundle)
        for group in groups
        for bundle in by_topology or range(group.bundle_count)
    ]


def frontend_ranks(cluster: Any, config: RolloutConfig | Mapping[str, Any]) -> list[int]:
    """Return the global ranks of the cell leaders, treating the cells as the DP replicas of one TP-DP-PP world."""
    resolved = config_of(cluster, config)
    return [cell * resolved.layout.tensor_model_parallel_size for cell in range(resolved.num_cells)]


def places_of(cluster: Cluster, config: RolloutConfig) -> list[list[Any]]:
    """Return Ray's `scheduling_strategy` for each rank of each cell."""
    if not isinstance(cluster, Cluster):
        return list(map(list, batched(_reserve_bundles(cluster, config), config.ranks_per_cell)))
    cells = Cells(config.num_cells, config.ranks_per_cell, config.layout.span)
    return cluster.place(cells, config.timeouts.reserve_s)


def is_colocated(config: Mapping[str, Any]) -> bool:
    """Return whether generation runs in the trainer's processes."""
    return bool((config["generation"].get("colocated") or {}).get("enabled", False))


# -- options ----------------------------------------------------------------------------------------------------------


def validate_settings(master_config: object) -> None:
    """Validate a NeMo RL master configuration, which may be its pydantic model.

    Raises:
        ConfigError: The trainer is not Megatron, `recompute_kv_cache_after_weight_updates` contradicts the KV cache
            mode, an option is not supported, or the layout is invalid. The message lists every problem.
    """
    problems = []
    policy = entry(master_config, "policy")
    recomputes = bool(entry(master_config, "async_rl", "recompute_kv_cache_after_weight_updates"))
    training, generation = policy.get("megatron_cfg") or {}, policy.get("generation") or {}
    if not training.get("enabled"):
        problems.append("generation by Megatron needs the Megatron trainer: megatron_cfg.enabled is not set")
    mode = (generation.get("mcore_generation_config") or {}).get("kv_cache_management_mode", "persist")
    problems += one_of("mcore_generation_config.kv_cache_management_mode", mode, KV_MODES)
    if mode in KV_MODES and recomputes != (mode == "recompute"):
        problems.append(
            f"recompute_kv_cache_after_weight_updates={recomputes} disagrees with kv_cache_management_mode={mode!r}: "
            "set it to True if and only if the mode is 'recompute'"
        )
    if entry(master_config, "async_rl", "generation_fleet_health", "enabled"):
        problems.append(NO_FLEET_HEALTH)
    problems += problems_of(translate, policy)
    raise_if(problems + problems_of(merged_megatron_cfg, {"megatron_cfg": training, "generation": generation}))


def problems_of(check: Callable[[Any], Any], config: Any) -> list[str]:
    try:
        check(config)
    except ConfigError as error:
        return error.problems
    return []


def rollout_config(config: Mapping[str, Any], *, device: str, world_size: int | None) -> RolloutConfig:
    """Translate a policy configuration to a `RolloutConfig`, or raise ConfigError.

    Args:
        device: "cuda" or "cpu".
        world_size: Number of rollout ranks. If None, `generation.num_rollout_cells` sets the number of cells.
    """
    settings, colocate = translate(config), is_colocated(config)
    if unread := without_effect(config):
        logger.warning("mcore_generation_config: %s have no effect on the servers", ", ".join(unread))
    if settings["engine"].get("num_cuda_graphs") == -1:  # megatron-core's value for its default.
        del settings["engine"]["num_cuda_graphs"]
    if colocate and settings["rollout"].get("refit_transport") == "mcore":
        settings["rollout"].setdefault("refit_backend", "gloo")  # Only a group with dedicated cells would use it.
    if world_size is not None:
        settings["rollout"].pop("num_rollout_cells", None)
    effective = effective_megatron_cfg(config)
    layout = layout_of(effective)
    if (ranks := _expert_ranks(effective)) > layout.tensor_model_parallel_size:
        logger.warning("the servers shard experts across their TP ranks, so they use TP %d for EP x ETP", ranks)
        layout = replace(layout, tensor_model_parallel_size=ranks)
    return RolloutConfig(
        layout=layout,
        engine=EngineConfig.for_device(device, **settings["engine"]),
        train_layout=layout_of(config["megatron_cfg"]) if colocate else None,
        colocate=colocate,
        rollout_num_gpus=world_size,
        **settings["rollout"],
    )


def config_of(cluster: Any, config: RolloutConfig | Mapping[str, Any]) -> RolloutConfig:
    """Return `config` as a `RolloutConfig` for a cluster or a policy, translating it if necessary."""
    if isinstance(config, RolloutConfig):
        return config
    from megatron_rollout.runtime.device import on_gpu  # Imported late, because it loads torch.

    device = "cuda" if on_gpu() else "cpu"
    size = (
        len(cluster.worker_group.workers) if hasattr(cluster, "worker_group") else getattr(cluster, "world_size", None)
    )
    return rollout_config(config, device=device, world_size=size() if callable(size) else size)


def sampling_of(config: Mapping[str, Any]) -> SamplingParams:
    """Return the configured default sampling parameters, or raise ConfigError if they are invalid."""
    chosen = translate(config)["sampling"]
    try:
        return SamplingParams(**chosen)
    except ValueError as error:
        raise ConfigError([f"generation: {error}"]) from None


# -- processes --------------------------------------------------------------------------------------------------------


def actors_on(cluster: Cluster, config: RolloutConfig, name: str) -> MakeActors:
    """Return a function that creates a cell's `RolloutWorker` actors in its placement group bundles."""

    def make(cell: int) -> list[Any]:
        from megatron_rollout.rank.worker import RolloutWorker

        run = uuid.uuid4().hex[:8]  # Actor names must be unique in the Ray cluster.
        remote = ray.remote(num_cpus=1, num_gpus=int(cluster.use_gpus), max_concurrency=8, max_restarts=0)(
            RolloutWorker
        )
        return [
            remote.options(
                name=f"{name}-{run}-{cell}-{rank}",
                scheduling_strategy=strategy,
                runtime_env={"env_vars": {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}},
            ).remote(threads=1, deterministic=config.engine.deterministic)
            for rank, strategy in enumerate(places_of(cluster, config)[cell])
        ]

    return make


def actors_of(policy: Any, config: RolloutConfig) -> MakeActors:
    """Return a function that selects a cell's actors from the workers of a NeMo RL policy, or raise ConfigError."""
    workers = policy.worker_group.workers
    if not all(hasattr(worker, "host_rollout") for worker in workers):
        raise ConfigError(
            ["colocated generation runs in the policy's workers, which must extend RolloutWorker; NeMo RL's own do not"]
        )
    return lambda cell: workers[cell * config.ranks_per_cell : (cell + 1) * config.ranks_per_cell]


# -- addresses --------------------------------------------------------------------------------------------------------


class PortHolder(HeldPort):
    """A Ray actor that reserves a port on a leader's node. It can be killed once the server has bound the port."""

    def address(self) -> tuple[str, int]:
        """Return (node address, port)."""
        return str(ray.util.get_node_ip_address()), self.port


def reserve_http_server_addresses(
    cluster: Cluster, config: RolloutConfig | Mapping[str, Any]
) -> tuple[list[str], dict[int, int], list[Any]]:
    """Reserve an HTTP address for each cell before any rollout process starts, and the placement groups if necessary.

    Returns:
        (base URLs, {leader rank: port}, holder actors), in cell order. The caller must `ray.kill` the holders once the
        leaders are serving.

    Raises:
        TimeoutError: The reservation took longer than `timeouts.reserve_s`.
        ConfigError: Clients could not reach the configured `host`.
    """
    config = config_of(cluster, config)
    remote = ray.remote(num_cpus=0, max_restarts=0)(PortHolder)
    leaders = [cell[0] for cell in places_of(cluster, config)]
    holders = [remote.options(scheduling_strategy=strategy).remote(config.host) for strategy in leaders]
    try:
        addresses = get([holder.address.remote() for holder in holders], config.timeouts.reserve_s)
        hosts = advertised_hosts(config.host, [node for node, _ in addresses])
    except BaseException:
        for holder in holders:
            ray.kill(holder)
        raise
    ports = [port for _, port in addresses]
    urls = [base_url(host, port, "/v1") for host, port in zip(hosts, ports, strict=True)]
    return urls, dict(zip(frontend_ranks(cluster, config), ports, strict=True)), holders


def advertised_hosts(bind_host: str, nodes: Sequence[str]) -> list[str]:
    """Return the address that clients use for a server bound to `bind_host` on each of `nodes`.

    A wildcard becomes the node's own address.

    Raises:
        ConfigError: The servers would be unreachable from other nodes.
    """
    distinct = sorted(set(nodes))
    if bind_host.strip("[]") not in ("0.0.0.0", "::"):
        if len(distinct) > 1:
            kind = "a loopback address" if is_loopback(bind_host) else "the address of one node"
            raise ConfigError(
                [
                    f"--host {bind_host} is {kind}, but the leaders are on nodes {distinct}; use 0.0.0.0 and a bearer token"
                ]
            )
        return [bind_host for _ in nodes]
    ip_version = 6 if ":" in bind_host else 4
    if wrong := [node for node in distinct if _ip_version(node) not in (None, ip_version)]:
        raise ConfigError([f"--host {bind_host} listens on IPv{ip_version} only, but the leaders' nodes are {wrong}"])
    return list(nodes)


def _ip_version(host: str) -> int | None:
    try:
        return ip_address(host.strip("[]")).version
    except ValueError:
        return None  # A hostname may resolve to either version.


def verify_served_addresses(served_urls: Iterable[str | None], reserved_urls: Iterable[str]) -> None:
    """Raise RuntimeError unless the served URLs equal the reserved ones, ignoring order and None entries."""
    have, want = Counter(url for url in served_urls if url is not None), Counter(reserved_urls)
    if have != want:
        missing, unexpected = sorted((want - have).elements()), sorted((have - want).elements())
        raise RuntimeError(
            "the HTTP servers do not match the reserved addresses: "
            f"reserved but not served: {missing}; served but not reserved: {unexpected}"
        )
