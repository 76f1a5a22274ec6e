"""What NeMo RL settles before there are rollout cells: their options from its policy configuration, and their addresses.

A policy configuration is a plain mapping:
`{"megatron_cfg": {...}, "generation": {"colocated": {"enabled": bool}, "mcore_generation_config": {...}}}`. Read are
`model_name`, `precision`, `max_total_sequence_length`, `megatron_cfg`, and of `generation`: the sampling parameters,
`colocated`, `refit_transport`, `num_rollout_cells` and `mcore_generation_config` (layout, engine, `expose_http_server`,
`refit_backend`, and `host` and `token` of our servers). What else that says has no counterpart here and is logged.
"""

from __future__ import annotations

import logging
import os
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import fields
from ipaddress import ip_address
from typing import Any

from megatron_rollout.config import (
    EXPERTS_OVER_TP,
    KV_MODES,
    ConfigError,
    EngineConfig,
    LayoutConfig,
    RolloutConfig,
    one_of,
    raise_if,
)
from megatron_rollout.distributed.ports import HeldPort, base_url, is_loopback
from megatron_rollout.driver.cell import MakeActors
from megatron_rollout.placement import Cells, Cluster
from megatron_rollout.ray_utils import get
from megatron_rollout.types import SamplingParams

logger = logging.getLogger(__name__)

_LAYOUT = {f.name for f in fields(LayoutConfig)}
_ENGINE = {f.name for f in fields(EngineConfig)}
_SERVER = {"host", "token"}
_EXPERTS = ("expert_model_parallel_size", "expert_tensor_parallel_size")


# -- layouts ----------------------------------------------------------------------------------------------------------


def layout_of(megatron_cfg: Mapping[str, Any]) -> LayoutConfig:
    """The layout that a megatron_cfg asks for; keys that are absent or None have Megatron's defaults."""
    return LayoutConfig(**{key: megatron_cfg[key] for key in _LAYOUT if megatron_cfg.get(key) is not None})


def merged_megatron_cfg(config: Mapping[str, Any]) -> dict[str, Any]:
    """Training configuration with the generation options on top, without activation checkpointing and with CP 1.

    Raises ConfigError if the generation options set a context-parallel size other than 1, or ask for a layout that
    cannot be.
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
    """The megatron_cfg that the rollout models run with, always a fresh dict: the merged one, or, colocated, a copy of the
    training configuration where its model can generate."""
    merged, training = merged_megatron_cfg(config), config["megatron_cfg"]
    if is_colocated(config) and layout_of(merged).shares_model_with(layout_of(training)):
        return deepcopy(dict(training))
    return merged


def nvlink_domain_span(config: RolloutConfig | Mapping[str, Any]) -> int:
    """GPUs that must share an NVLink domain: those of the rollout layout and, colocated, of the training layout."""
    own = config_of(None, config)
    return max(own.layout.span, own.train_layout.span if own.colocate and own.train_layout is not None else 1)


def init_cluster_placement_groups(cluster: Cluster, config: RolloutConfig | Mapping[str, Any]) -> None:
    """Reserve the room that the cells need; nothing if it is reserved already."""
    places_of(cluster, config_of(cluster, config))


def frontend_ranks(cluster: Any, config: RolloutConfig | Mapping[str, Any]) -> list[int]:
    """Ranks of the cells' leaders, which serve HTTP, if the cells are read as data-parallel replicas of one Megatron world:
    TP is its fastest axis, PP the slowest."""
    own = config_of(cluster, config)
    return [cell * own.layout.tensor_model_parallel_size for cell in range(own.num_cells)]


def places_of(cluster: Cluster, config: RolloutConfig) -> list[list[Any]]:
    """Ray's `scheduling_strategy` of each rank of each cell."""
    cells = Cells(config.num_cells, config.ranks_per_cell, config.layout.span)
    return cluster.place(cells, config.timeouts.reserve_s)


def is_colocated(config: Mapping[str, Any]) -> bool:
    """Whether the trainer's processes generate as well."""
    return bool((config["generation"].get("colocated") or {}).get("enabled", False))


# -- options ----------------------------------------------------------------------------------------------------------


def validate_settings(master_config: Mapping[str, Any]) -> None:
    """Raises ConfigError, all violations at once: the trainer is not Megatron; `recompute_kv_cache_after_weight_updates`
    disagrees with the KV mode (the engine recomputes in mode "recompute", and only there); the layout is not a legal one."""
    problems = []
    policy, grpo = master_config["policy"], master_config.get("grpo") or {}
    recomputes = bool((grpo.get("async_grpo") or {}).get("recompute_kv_cache_after_weight_updates", False))
    training, generation = policy.get("megatron_cfg") or {}, policy.get("generation") or {}
    if not training.get("enabled"):
        problems.append("generation by Megatron needs the Megatron trainer: megatron_cfg.enabled is not set")
    mode = (generation.get("mcore_generation_config") or {}).get("kv_cache_management_mode", "persist")
    problems += one_of("mcore_generation_config.kv_cache_management_mode", mode, KV_MODES)
    if mode in KV_MODES and recomputes != (mode == "recompute"):
        problems.append(
            f"recompute_kv_cache_after_weight_updates={recomputes} disagrees with kv_cache_management_mode={mode!r}: "
            "it is true exactly with 'recompute'"
        )
    raise_if(problems + problems_of(merged_megatron_cfg, {"megatron_cfg": training, "generation": generation}))


def problems_of(check: Callable[[Any], Any], config: Any) -> list[str]:
    """What `check(config)` finds."""
    try:
        check(config)
    except ConfigError as error:
        return error.problems
    return []


def rollout_config(config: Mapping[str, Any], *, device: str, world_size: int | None) -> RolloutConfig:
    """The options of the rollout cells. device: "cuda" or "cpu". world_size: ranks of the cluster, None for the trainer's
    own (then `generation.num_rollout_cells` says how many cells there are). Raises ConfigError."""
    generation = config["generation"]
    own = dict(generation.get("mcore_generation_config") or {})
    colocate = is_colocated(config)
    engine = {name: value for name, value in own.items() if name in _ENGINE and value is not None}
    if (length := config.get("max_total_sequence_length")) is not None:
        engine.setdefault("max_sequence_length", length)
    if (precision := config.get("precision")) is not None:
        engine.setdefault("dtype", precision)
    known = _ENGINE | _LAYOUT | _SERVER | {"expose_http_server", "refit_backend"} | set(config["megatron_cfg"])
    if unread := sorted(set(own) - known):
        logger.warning("mcore_generation_config: %s have no effect on rollout cells", ", ".join(unread))
    transport, backend = generation.get("refit_transport"), None
    if transport is None and own.get("refit_backend") and not colocate:
        transport = "mcore"  # the transport that has backends
    if transport == "mcore":
        backend = own.get("refit_backend") or "gloo"
    effective = effective_megatron_cfg(config)
    experts = {name: effective.get(name) or 1 for name in _EXPERTS}
    raise_if(f"{name} {size}: {EXPERTS_OVER_TP}" for name, size in experts.items() if size != 1)
    return RolloutConfig(
        layout=layout_of(effective),
        engine=EngineConfig.for_device(device, **engine),
        train_layout=layout_of(config["megatron_cfg"]) if colocate else None,
        colocate=colocate,
        rollout_num_gpus=world_size,
        num_rollout_cells=generation.get("num_rollout_cells") if world_size is None else None,
        expose_http=bool(own.get("expose_http_server", False)),
        refit_transport=transport,
        refit_backend=backend,
        **{name: own[name] for name in _SERVER if name in own},
    )


def config_of(cluster: Any, config: RolloutConfig | Mapping[str, Any]) -> RolloutConfig:
    """The options of the rollout cells on `cluster`, from whatever says them."""
    if isinstance(config, RolloutConfig):
        return config
    from megatron_rollout.device import on_gpu  # loads torch

    device = "cuda" if on_gpu() else "cpu"
    return rollout_config(config, device=device, world_size=getattr(cluster, "world_size", None))


def sampling_of(config: Mapping[str, Any]) -> SamplingParams:
    """Raises ConfigError for values that no request may have."""
    generation = config["generation"]
    names = ("temperature", "top_p", "top_k", "max_new_tokens", "ignore_eos")
    chosen = {name: generation[name] for name in names if generation.get(name) is not None}
    stop, stop_ids = generation.get("stop_strings"), generation.get("stop_token_ids")
    try:
        return SamplingParams(**chosen, stop=stop, stop_token_ids=stop_ids)  # type: ignore[arg-type]
    except ValueError as error:
        raise ConfigError([f"generation: {error}"]) from None


def local_checkpoint(checkpoint: str) -> str:
    """The directory of a checkpoint; a name of the Hugging Face Hub is looked up in the cache, and fetched if it is not
    there, as transformers do it."""
    if os.path.isdir(checkpoint) or checkpoint.startswith((".", "/")):
        return checkpoint
    from huggingface_hub import snapshot_download

    return str(snapshot_download(checkpoint, allow_patterns=["*.json", "*.safetensors", "*.txt", "*.model", "*.jinja"]))


# -- processes --------------------------------------------------------------------------------------------------------


def actors_on(cluster: Cluster, config: RolloutConfig, name: str) -> MakeActors:
    """What makes the `RolloutWorker`s of a cell in the bundles that are its."""

    def make(cell: int) -> list[Any]:
        import ray

        from megatron_rollout.rank.worker import RolloutWorker

        run = uuid.uuid4().hex[:8]  # names are the cluster's, not ours alone
        remote = ray.remote(num_cpus=1, num_gpus=int(cluster.use_gpus), max_concurrency=8, max_restarts=0)(
            RolloutWorker
        )
        return [
            remote.options(
                name=f"{name}-{run}-{cell}-{rank}",
                scheduling_strategy=place,
                runtime_env={"env_vars": {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}},
            ).remote(threads=1, deterministic=config.engine.deterministic)
            for rank, place in enumerate(places_of(cluster, config)[cell])
        ]

    return make


# -- addresses --------------------------------------------------------------------------------------------------------


class PortHolder(HeldPort):
    """A held port as a Ray actor, where the server will be. The server binds it beside its holder, which may end then."""

    def address(self) -> tuple[str, int]:
        """(this node, the port)."""
        import ray

        return str(ray.util.get_node_ip_address()), self.port


def reserve_http_server_addresses(
    cluster: Cluster, policy_config: RolloutConfig | Mapping[str, Any]
) -> tuple[list[str], dict[int, int], list[Any]]:
    """Reserve an address for the leader of every cell before there is any rollout process.

    Returns (base URLs, {frontend rank: port}, holder actors), all in the order of the cells. The caller ends the holders
    (`ray.kill`, in a `finally`) when the leaders serve. Raises TimeoutError after `config.timeouts.reserve_s`, ConfigError
    where clients could not reach `config.host`.
    """
    import ray

    config = config_of(cluster, policy_config)
    remote = ray.remote(num_cpus=0, max_restarts=0)(PortHolder)
    leaders = [cell[0] for cell in places_of(cluster, config)]
    holders = [remote.options(scheduling_strategy=place).remote(config.host) for place in leaders]
    try:
        found = get([holder.address.remote() for holder in holders], config.timeouts.reserve_s)
        hosts = advertised_hosts(config.host, [node for node, _ in found])
    except BaseException:
        for holder in holders:
            ray.kill(holder)
        raise
    ports = [port for _, port in found]
    urls = [base_url(host, port, "/v1") for host, port in zip(hosts, ports, strict=True)]
    return urls, dict(zip(frontend_ranks(cluster, config), ports, strict=True)), holders


def advertised_hosts(bind_host: str, nodes: Sequence[str]) -> list[str]:
    """Under which host clients reach a server that binds `bind_host`, for one on each of `nodes` (addresses).

    A wildcard is advertised as the node's own address, anything else as it is. Raises ConfigError where clients on other
    nodes could not get there.
    """
    distinct = sorted(set(nodes))
    if bind_host.strip("[]") not in ("0.0.0.0", "::"):
        if len(distinct) > 1:
            kind = "a loopback address" if is_loopback(bind_host) else "the address of one node"
            raise ConfigError(
                [f"--host {bind_host} is {kind}, but the leaders are on {distinct}; use 0.0.0.0 and a token"]
            )
        return [bind_host for _ in nodes]
    wanted = 6 if ":" in bind_host else 4
    if wrong := [node for node in distinct if _ip_version(node) not in (None, wanted)]:
        raise ConfigError([f"--host {bind_host} listens on IPv{wanted} only, but the leaders' nodes are {wrong}"])
    return list(nodes)


def _ip_version(host: str) -> int | None:
    try:
        return ip_address(host.strip("[]")).version
    except ValueError:
        return None  # a name: may be both


def verify_served_addresses(served_urls: Iterable[str | None], reserved_urls: Iterable[str]) -> None:
    """Raises RuntimeError unless the servers are exactly where they were announced; order does not matter.

    served_urls: of each server, None for ranks without one.
    """
    have, want = Counter(url for url in served_urls if url is not None), Counter(reserved_urls)
    if have != want:
        missing, unexpected = sorted((want - have).elements()), sorted((have - want).elements())
        raise RuntimeError(
            "the HTTP servers are not where they were announced: "
            f"nothing serves {missing}, nobody announced {unexpected}"
        )
