"""b584427's functions that validate the options and constructor arguments of `MegatronGeneration` together."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from megatron_rollout.compat.frozen.config import REMOVED_FIELDS
from megatron_rollout.compat.frozen.generation import rollout_options
from megatron_rollout.config import ConfigError, EngineConfig, LayoutConfig, RolloutConfig, Timeouts, rollout_spec
from megatron_rollout.nemo_rl.setup import sampling_of
from megatron_rollout.types import RolloutSpec, SamplingParams

_NESTED: dict[str, type] = {
    "layout": LayoutConfig,
    "train_layout": LayoutConfig,
    "engine": EngineConfig,
    "timeouts": Timeouts,
}
_COUNTS = ("rollout_num_gpus", "num_rollout_cells", "trainer_num_ranks")


def build_rollout_config(
    options: Mapping[str, Any],
    *,
    cluster: object | None = None,
    policy: object | None = None,
    processor: object | None = None,
    reserved_http_server_ports: Mapping[int, int] | None = None,
) -> RolloutConfig:
    """Build a `RolloutConfig` from a nested mapping of its fields. Raises ConfigError with every problem."""
    problems: list[str] = []
    if (cluster is None) == (policy is None):
        problems.append(f"exactly one of cluster and policy must be given, got {'none' if cluster is None else 'both'}")
    if policy is not None and options.get("skip_weight_load"):
        problems.append("skip_weight_load goes with cluster, not with policy: the policy has its weights")
    if policy is not None and reserved_http_server_ports is not None:
        problems.append("reserved_http_server_ports go with cluster, not with policy")
    if policy is not None and not options.get("colocate"):
        problems.append("policy means generation in the trainer's processes: colocate must be set, it is not")
    if cluster is not None and options.get("colocate"):
        problems.append("cluster means rollout cells of their own: colocate must not be set, it is")
    if processor is not None:
        problems.append("processor: for vision-language models, pass it to MegatronGeneration instead")
    if reserved_http_server_ports is not None and not options.get("expose_http"):
        problems.append("reserved_http_server_ports need expose_http, which is not set")

    before = len(problems)
    values = {name: _build_nested(name, value, problems) for name, value in options.items()}
    if len(problems) > before:
        values = {name: value for name, value in values.items() if name not in _COUNTS}
    config = _build(RolloutConfig, values, "", problems)
    if config is not None and reserved_http_server_ports is not None:
        expected, got = config.grid.frontend_ranks, sorted(reserved_http_server_ports)
        if expected != got:
            problems.append(f"reserved_http_server_ports are for ranks {got}, the leaders are ranks {expected}")
    if problems or config is None:
        raise ConfigError(problems)
    return config


def _build_nested(name: str, value: Any, problems: list[str]) -> Any:
    """Build a nested configuration. If it is invalid, return the default, so that the rest is checked too."""
    kind = _NESTED.get(name)
    if kind is None or not isinstance(value, Mapping):
        return value
    return _build(kind, value, f"{name}.", problems) or kind()


def _build(kind: type, values: Mapping[str, Any], prefix: str, problems: list[str]) -> Any:
    names = [*(f.name for f in fields(kind)), *REMOVED_FIELDS.get(kind.__name__, ())]
    for name in values:
        if name not in names:
            close = difflib.get_close_matches(name, names, n=1)
            hint = f" (did you mean {prefix}{close[0]}?)" if close else ""
            problems.append(f"unknown option {prefix}{name}{hint}")
    try:
        return kind(**{name: value for name, value in values.items() if name in names})
    except ConfigError as error:
        problems += error.problems
        return None


@dataclass(frozen=True)
class Plan:
    """The configuration, the ranks' specification and the default sampling parameters."""

    config: RolloutConfig
    spec: RolloutSpec
    sampling: SamplingParams


def construct(
    config: RolloutConfig | Mapping[str, Any],
    *,
    device: str,
    hf_checkpoint: str | None = None,
    sampling: SamplingParams | None = None,
    cluster: Any = None,
    policy: Any = None,
    skip_weight_load: bool = False,
    **arguments: Any,
) -> Plan:
    """Validate a `RolloutConfig` or a NeMo RL policy configuration with the constructor's other arguments."""
    if isinstance(config, RolloutConfig):
        options = dict(vars(config))
    else:
        options = rollout_options(config, device=device, world_size=getattr(cluster, "world_size", None))
        hf_checkpoint = hf_checkpoint or config.get("model_name")
        sampling = sampling or sampling_of(config)
    options["skip_weight_load"] = skip_weight_load or options.get("skip_weight_load", False)
    problems = [] if hf_checkpoint else ["no checkpoint: give hf_checkpoint, or model_name in the policy configuration"]
    try:
        built = build_rollout_config(options, cluster=cluster, policy=policy, **arguments)
    except ConfigError as error:
        raise ConfigError([*problems, *error.problems]) from None
    if not hf_checkpoint:
        raise ConfigError(problems)
    return Plan(built, rollout_spec(built, hf_checkpoint), sampling or SamplingParams())
