"""The fields and properties that the configuration classes had in b584427."""

from __future__ import annotations

from typing import Any

from megatron_rollout.compat.deprecation import accept_old_order, accept_removed_fields, add_members, warn, wrap
from megatron_rollout.compat.layout import CellGrid, ParallelLayout

ATTENTION_BACKENDS = ("auto", "flash", "triton", "torch")
DTYPES = ("float32", "bfloat16")
LOGPROBS_MODES = ("processed_logprobs", "raw_logprobs")
RELEASE_MODES = ("offload", "discard")
TRANSFORMER_IMPLS = ("local", "transformer_engine", "inference_optimized")

_LAYOUT_FIELDS = dict(
    data_parallel_size=1, expert_model_parallel_size=1, expert_tensor_parallel_size=None, transformer_impl="local"
)
_ENGINE_FIELDS = dict(inference_cuda_graph_scope="block", use_cuda_graphs_for_non_decode_steps=True)
_ROLLOUT_FIELDS = dict(
    trainer_num_ranks=None,
    update_weight_disk_dir=None,
    keep_prefix_cache_on_refit=False,
    release_weights_on_sleep="offload",
)
REMOVED_FIELDS = {
    "LayoutConfig": [*_LAYOUT_FIELDS],
    "EngineConfig": [*_ENGINE_FIELDS, "async_sched_mode"],
    "RolloutConfig": [*_ROLLOUT_FIELDS],
}
_LAYOUT_ORDER = """tensor_model_parallel_size pipeline_model_parallel_size context_parallel_size data_parallel_size
    expert_model_parallel_size expert_tensor_parallel_size sequence_parallel transformer_impl"""
_ENGINE_ORDER = """max_sequence_length max_requests max_tokens block_size_tokens buffer_size_gb kv_cache_management_mode
    enable_prefix_caching cuda_graph_impl inference_cuda_graph_scope num_cuda_graphs use_cuda_graphs_for_non_decode_steps
    async_sched_mode dtype attention_backend logprobs_mode deterministic true_on_policy"""
_ROLLOUT_ORDER = """layout engine train_layout rollout_num_gpus num_rollout_cells trainer_num_ranks colocate expose_http host
    token refit_transport refit_backend update_weight_disk_dir keep_prefix_cache_on_refit release_weights_on_sleep
    max_failed_fraction skip_weight_load timeouts"""


class _LayoutMembers:
    @property
    def parallel(self: Any) -> ParallelLayout:
        sizes: list[Any] = [getattr(self, name) or 1 for name in _LAYOUT_ORDER.split()[:6]]
        return ParallelLayout(*sizes)

    def differs_from(self: Any, training: Any) -> list[str]:
        """Name the fields that keep a model with the layout `training` from generating in this layout."""
        ignored = ("data_parallel_size", "sequence_parallel", "context_parallel_size")
        names = [name for name in _LAYOUT_ORDER.split() if name not in ignored]
        different = [name for name in names if (getattr(self, name) or 1) != (getattr(training, name) or 1)]
        return different + ["context_parallel_size"] * (training.context_parallel_size > 1)

    def rollout_problems(self: Any) -> list[str]:
        """Return the reasons why a rollout cell cannot have this layout."""
        remedies = {
            "context_parallel_size": "generation has no context parallelism",
            "data_parallel_size": "use more cells instead",
            "expert_model_parallel_size": "experts are sharded across the TP ranks",
            "expert_tensor_parallel_size": "experts are sharded across the TP ranks",
        }
        return [
            f"{name} of a rollout cell must be 1, got {size}: {remedy}"
            for name, remedy in remedies.items()
            if (size := getattr(self, name)) not in (1, None)
        ]


class _EngineMembers:
    @property
    def async_sched_mode(self: Any) -> str:
        return "legacy" if self.async_scheduling is False else "async"


class _RolloutMembers:
    @property
    def grid(self: Any) -> CellGrid:
        return CellGrid(self.layout.parallel, self.num_cells)

    @property
    def transport(self: Any) -> str:
        if self.colocate:
            return "colocated"
        return "reshard" if self.refit_transport in (None, "mcore") else str(self.refit_transport)

    @property
    def uses_native_refit(self: Any) -> bool:
        return self.refit_transport in ("reshard", "mcore") or self.transport == "reshard"

    @property
    def blocks_training(self: Any) -> bool:
        return self.colocate

    @property
    def wake_carries_weight_updates(self: Any) -> bool:
        return self.colocate

    @property
    def recomputes_kv_cache(self: Any) -> bool:
        return self.engine.kv_cache_management_mode == "recompute"

    @property
    def nvlink_span(self: Any) -> int:
        return max(self.layout.parallel.nvlink_span, self.train_layout.parallel.nvlink_span if self.colocate else 1)


def adapt(config: Any) -> None:
    """Extend the classes of the module `megatron_rollout.config`."""

    @wrap(config.RolloutConfig, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        given = kwargs.get("refit_transport")
        removed = given in ("colocated", "broadcast", "disk")
        original(self, *args, **(kwargs | {"refit_transport": None} if removed else kwargs))
        problems = _LayoutMembers.rollout_problems(self.layout)
        problems += config.one_of("release_weights_on_sleep", self.release_weights_on_sleep, RELEASE_MODES)
        if removed:
            warn(f"RolloutConfig(refit_transport={given!r})")
            vars(self).update(refit_transport=given)
            if self.colocate != (given == "colocated"):
                problems.append(f"refit_transport {given} needs colocate={not self.colocate}")
            if given == "disk" and not self.update_weight_disk_dir:
                problems.append("refit_transport disk needs update_weight_disk_dir")
        if self.colocate and self.trainer_num_ranks not in (None, ranks := self.num_cells * self.ranks_per_cell):
            problems.append(
                f"colocate: trainer_num_ranks {self.trainer_num_ranks} must equal the {ranks} rollout ranks"
            )
        config.raise_if(problems)

    @wrap(config.EngineConfig, "__init__")
    def init_engine(original: Any, self: Any, *args: Any, async_sched_mode: str | None = None, **kwargs: Any) -> None:
        if async_sched_mode is not None:
            warn("EngineConfig(async_sched_mode=...)")
            config.raise_if(config.one_of("async_sched_mode", async_sched_mode, ("async", "legacy")))
            # "async" took effect only on a GPU, which is what None means today.
            kwargs["async_scheduling"] = None if async_sched_mode == "async" else False
        original(self, *args, **kwargs)
        scope = self.inference_cuda_graph_scope
        config.raise_if(config.one_of("inference_cuda_graph_scope", scope, ("none", "layer", "block")))
        if scope == "none":
            vars(self).update(cuda_graph_impl="none")

    @wrap(config.LayoutConfig, "__init__")
    def init_layout(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        config.raise_if(config.one_of("transformer_impl", self.transformer_impl, TRANSFORMER_IMPLS))

    @wrap(config.LayoutConfig, "shares_model_with")
    def shares_model_with(original: Any, self: Any, training: Any) -> bool:
        return original(self, training) and self.transformer_impl == training.transformer_impl

    @wrap(config, "rollout_spec")
    def rollout_spec(original: Any, config: Any, hf_checkpoint: str) -> Any:
        """Pass the old options on to the ranks, where `compat.old_options` applies them."""
        spec = original(config, hf_checkpoint)
        if config.keep_prefix_cache_on_refit:
            vars(spec).update(keep_prefix_cache=True)
        if config.release_weights_on_sleep == "discard" and spec.releasable_weights:
            vars(spec).update(discard_weights=True)
        return spec

    accept_removed_fields(config.LayoutConfig, _LAYOUT_FIELDS)
    accept_removed_fields(config.EngineConfig, _ENGINE_FIELDS)
    accept_removed_fields(config.RolloutConfig, _ROLLOUT_FIELDS)
    accept_old_order(config.LayoutConfig, _LAYOUT_ORDER, "data_parallel_size", (int,))
    accept_old_order(config.EngineConfig, _ENGINE_ORDER, "inference_cuda_graph_scope", (str,))
    accept_old_order(config.RolloutConfig, _ROLLOUT_ORDER, "trainer_num_ranks", (int, type(None)))
    add_members(config.LayoutConfig, _LayoutMembers)
    add_members(config.EngineConfig, _EngineMembers)
    add_members(config.RolloutConfig, _RolloutMembers)
