"""The functions of b584427's `megatron_cfg` that also considered expert parallelism and `transformer_impl`."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from megatron_rollout.compat._adapters.config import LAYOUT_ORDER
from megatron_rollout.compat.frozen.layout import frontend_ranks as _frontend_ranks
from megatron_rollout.compat.frozen.layout import nvlink_domain_span as _span
from megatron_rollout.config import LayoutConfig
from megatron_rollout.nemo_rl.setup import _EXPERTS, is_colocated
from megatron_rollout.nemo_rl.setup import merged_megatron_cfg as merged_inference_megatron_cfg

_LAYOUT_KEYS = set(LAYOUT_ORDER.names.split()) - {"data_parallel_size"}


def layout_of(megatron_cfg: Mapping[str, Any]) -> Any:
    """Return the layout in `megatron_cfg`, with the smallest data-parallel size that its experts need."""
    chosen = {key: megatron_cfg[key] for key in _LAYOUT_KEYS if megatron_cfg.get(key) is not None}
    sizes = [chosen.get(key, 1) for key in _EXPERTS]
    if all(isinstance(size, int) and size >= 1 for size in sizes):
        chosen["data_parallel_size"] = sizes[0] * sizes[1]
    return LayoutConfig(**chosen)


def dedicated_inference_megatron_cfg(config: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return generation's `megatron_cfg` if it needs its own model, and None if it can share the trainer's."""
    merged = merged_inference_megatron_cfg(config)
    return merged if layout_of(merged).differs_from(layout_of(config["megatron_cfg"])) else None


def effective_megatron_cfg(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the `megatron_cfg` that generation uses."""
    if is_colocated(config):
        return dedicated_inference_megatron_cfg(config) or deepcopy(dict(config["megatron_cfg"]))
    return merged_inference_megatron_cfg(config)


def nvlink_domain_span(config: Mapping[str, Any]) -> int:
    """Return how many GPUs must share an NVLink domain."""
    layouts = [layout_of(effective_megatron_cfg(config))]
    if is_colocated(config):
        layouts.append(layout_of(config["megatron_cfg"]))
    return _span(*(layout.parallel for layout in layouts))


def frontend_ranks(world_size: int, config: Mapping[str, Any]) -> list[int]:
    """Return the leaders among `world_size` rollout ranks."""
    layout = layout_of(effective_megatron_cfg(config))
    return _frontend_ranks(world_size, tp=layout.tensor_model_parallel_size, pp=layout.pipeline_model_parallel_size)
