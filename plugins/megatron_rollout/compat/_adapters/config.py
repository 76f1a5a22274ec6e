"""The arguments that the classes of `config` and `types`, and `FrontendSettings`, took in b584427."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from megatron_rollout.compat._adapters import OldOrder
from megatron_rollout.compat.deprecation import warn
from megatron_rollout.flags import one_of, raise_if

LAYOUT_FIELDS = dict(
    data_parallel_size=1, expert_model_parallel_size=1, expert_tensor_parallel_size=None, transformer_impl="local"
)
LAYOUT_ORDER = OldOrder(
    """tensor_model_parallel_size pipeline_model_parallel_size context_parallel_size data_parallel_size
    expert_model_parallel_size expert_tensor_parallel_size sequence_parallel transformer_impl""",
    markers={"data_parallel_size": (int,)},
)
ENGINE_FIELDS = dict(inference_cuda_graph_scope="block")
ENGINE_ORDER = OldOrder(
    """max_sequence_length max_requests max_tokens block_size_tokens buffer_size_gb kv_cache_management_mode
    enable_prefix_caching cuda_graph_impl inference_cuda_graph_scope num_cuda_graphs use_cuda_graphs_for_non_decode_steps
    async_sched_mode dtype attention_backend logprobs_mode deterministic true_on_policy""",
    markers={"inference_cuda_graph_scope": (str,)},
)
ROLLOUT_FIELDS = dict(trainer_num_ranks=None, update_weight_disk_dir=None)
ROLLOUT_ORDER = OldOrder(
    """layout engine train_layout rollout_num_gpus num_rollout_cells trainer_num_ranks colocate expose_http host token
    refit_transport refit_backend update_weight_disk_dir keep_prefix_cache_on_refit release_weights_on_sleep
    max_failed_fraction skip_weight_load timeouts""",
    markers={"trainer_num_ranks": (int, type(None))},
)
SPEC_ORDER = OldOrder(
    """hf_checkpoint engine tp pp sequence_parallel dtype load_weights initial_version releasable_weights
    keep_prefix_cache model_overrides""",
    markers={"dtype": (str,)},
)
OUTPUT_ORDER = OldOrder(
    """request_id prompt_ids output_ids logprobs finish_reason matched_stop weight_versions top_logprobs prompt_logprobs
    cached_tokens error cell""",
    markers={"error": (str,), "cell": (int,)},
)
#: These fields of `FrontendSettings` are now attributes of `Frontend`.
FRONTEND_LIMITS = dict(
    max_body_bytes=64 << 20,
    max_samples_per_call=1024,
    body_timeout_s=60.0,
    control_timeout_s=600.0,
    ping_timeout_s=20.0,
)
#: Values of `refit_transport` that only the deprecated `MegatronGeneration` tells apart.
TRANSPORTS = ("colocated", "broadcast", "disk")
TRANSFORMER_IMPLS = ("local", "transformer_engine", "inference_optimized")


def check_layout(layout: Any, given: Mapping[str, Any]) -> None:
    if "transformer_impl" in given:
        raise_if(one_of("transformer_impl", layout.transformer_impl, TRANSFORMER_IMPLS))


def translate_engine_options(engine: Any, given: Mapping[str, Any]) -> None:
    """Set the fields that have replaced `async_sched_mode` and `inference_cuda_graph_scope`."""
    if engine.one_shot_all_reduce:
        warn("EngineConfig(one_shot_all_reduce=True)")
    if (mode := given.get("async_sched_mode")) is not None:
        raise_if(one_of("async_sched_mode", mode, ("async", "legacy")))
        # "async" took effect only on a GPU, which is what None means today.
        vars(engine).update(async_scheduling=None if mode == "async" else False)
    if "inference_cuda_graph_scope" in given:
        raise_if(one_of("inference_cuda_graph_scope", engine.inference_cuda_graph_scope, ("none", "layer", "block")))
        if engine.inference_cuda_graph_scope == "none":
            vars(engine).update(cuda_graph_impl="none")


def translate_spec_dtype(spec: Any, given: Mapping[str, Any]) -> None:
    """Move `dtype` to the engine's settings."""
    if given.get("dtype") is not None:
        vars(spec).update(engine=replace(spec.engine, dtype=given["dtype"]))


def apply_frontend_fields(current: Any, frontend: Any, client: Any, settings: Any) -> None:
    """Build a `Frontend`, and give it the limits that the old fields of `settings` set."""
    current(frontend, client, settings)
    for name in FRONTEND_LIMITS.keys() & vars(settings).keys():
        setattr(frontend, name, getattr(settings, name))


def check_rollout(config: Any, given: Mapping[str, Any]) -> None:
    if config.refit_transport in TRANSPORTS:
        warn(f"RolloutConfig(refit_transport={config.refit_transport!r})")
    raise_if([*layout_problems(config.layout), *_rollout_problems(config)])


def layout_problems(layout: Any) -> Iterator[str]:
    """Yield the reasons why a rollout cell cannot have this layout."""
    remedies = {
        "context_parallel_size": "generation has no context parallelism",
        "data_parallel_size": "use more cells instead",
        "expert_model_parallel_size": "experts are sharded across the TP ranks",
        "expert_tensor_parallel_size": "experts are sharded across the TP ranks",
    }
    for name, remedy in remedies.items():
        if (size := getattr(layout, name)) not in (1, None):
            yield f"{name} of a rollout cell must be 1, got {size}: {remedy}"


def _rollout_problems(config: Any) -> Iterator[str]:
    transport = config.refit_transport
    if transport in TRANSPORTS and config.colocate != (transport == "colocated"):
        yield f"refit_transport {transport} needs colocate={not config.colocate}"
    if transport == "disk" and not config.update_weight_disk_dir:
        yield "refit_transport disk needs update_weight_disk_dir"
    ranks = config.num_cells * config.ranks_per_cell
    if config.colocate and config.trainer_num_ranks not in (None, ranks):
        yield f"colocate: trainer_num_ranks {config.trainer_num_ranks} must equal the {ranks} rollout ranks"
