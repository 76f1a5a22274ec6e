"""Build a `RolloutSpec` from the options of slime or Miles."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from megatron_rollout.config import ConfigError, EngineConfig, LayoutConfig, RolloutConfig
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.types import RolloutSpec

_OVERRIDES = ("model_path", "tp_size", "pp_size", "context_length", "max_running_requests")

_WITHOUT_EFFECT = (
    "enable_memory_saver",
    "enable_return_routed_experts",
    "enable_return_indexer_topk",
    "dp_size",
    "ep_size",
)


def parallel_sizes(args: Any, num_gpus: int, overrides: Mapping[str, Any]) -> tuple[int, int]:
    """Return (TP, PP) for a cell of `num_gpus` GPUs. Raises ConfigError if their product differs from it."""
    pp = getattr(args, "rollout_pipeline_model_parallel_size", None) or overrides.get("pp_size")
    pp = int(pp or getattr(args, "sglang_pp_size", None) or 1)
    tp = getattr(args, "rollout_tensor_model_parallel_size", None) or overrides.get("tp_size")
    tp = int(tp or max(1, num_gpus // pp))
    if tp * pp != num_gpus:
        raise ConfigError(
            [f"a rollout cell of TP {tp} x PP {pp} does not fill --rollout-num-gpus-per-engine {num_gpus}"]
        )
    return tp, pp


def rollout_spec(
    args: Any, *, num_gpus: int, device: str, overrides: Mapping[str, Any] | None = None, load_weights: bool = True
) -> RolloutSpec:
    """Describe an engine on "cuda" or "cpu". `overrides` has SGLang's option names. Raises ConfigError."""
    settings = {name.replace("-", "_"): value for name, value in (overrides or {}).items()}
    unknown = sorted(set(settings) - {*_OVERRIDES, *_WITHOUT_EFFECT})
    if unknown:
        raise ConfigError([f"settings of an engine group that a Megatron cell does not have: {', '.join(unknown)}"])
    tp, pp = parallel_sizes(args, num_gpus, settings)
    checkpoint = str(settings.get("model_path") or args.hf_checkpoint)
    architecture = read_architecture(checkpoint)
    architecture.check_parallel(tp=tp, pp=pp, option_prefix="--rollout-")

    def first(*values: Any) -> Any:
        return next((value for value in values if value), None)

    length = first(
        settings.get("context_length"),
        getattr(args, "rollout_max_context_len", None),
        getattr(args, "sglang_context_length", None),
        architecture.max_positions,
    )
    requests = first(
        args.rollout_max_requests,
        settings.get("max_running_requests"),
        getattr(args, "sglang_max_running_requests", None),
    )
    engine = EngineConfig.for_device(
        device,
        max_sequence_length=length,
        max_requests=requests,
        buffer_size_gb=args.rollout_kv_cache_gb,
        kv_cache_management_mode=args.rollout_kv_mode,
        enable_prefix_caching=args.rollout_prefix_cache or False,
        attention_backend=args.rollout_attention_backend,
        deterministic=args.deterministic,
    )
    config = RolloutConfig(LayoutConfig(tp, pp), engine)
    return RolloutSpec(
        hf_checkpoint=checkpoint,
        engine=config.engine,
        tp=tp,
        pp=pp,
        load_weights=load_weights,
        releasable_weights=bool(getattr(args, "offload_rollout", False)),
    )


def visible_device(physical: int, environ: Mapping[str, str] = os.environ) -> str:
    """Return the entry of CUDA_VISIBLE_DEVICES for a GPU, given its physical or its visible index."""
    listed = [entry.strip() for entry in environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if entry.strip()]
    if not listed or str(physical) in listed:
        return str(physical)
    if 0 <= physical < len(listed):
        return listed[physical]
    raise ValueError(f"GPU {physical} is not among CUDA_VISIBLE_DEVICES={','.join(listed)}")
