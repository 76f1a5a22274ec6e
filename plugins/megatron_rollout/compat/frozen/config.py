"""The constants, functions, methods and properties that `config` and its classes no longer have."""

from __future__ import annotations

from typing import Any

from megatron_rollout.compat._adapters import config as old
from megatron_rollout.compat.frozen.layout import CellGrid, ParallelLayout

ATTENTION_BACKENDS = ("auto", "flash", "triton", "torch")
DTYPES = ("float32", "bfloat16")
LOGPROBS_MODES = ("processed_logprobs", "raw_logprobs")
RELEASE_MODES = ("offload", "discard")
TRANSFORMER_IMPLS = old.TRANSFORMER_IMPLS
REMOVED_FIELDS = {
    "LayoutConfig": [*old.LAYOUT_FIELDS],
    "EngineConfig": [*old.ENGINE_FIELDS, "use_cuda_graphs_for_non_decode_steps", "async_sched_mode"],
    "RolloutConfig": [*old.ROLLOUT_FIELDS, "keep_prefix_cache_on_refit", "release_weights_on_sleep"],
}


def prefix_caching_from_flags(enable: bool, disable: bool) -> bool | None:
    """Resolve `--rollout-prefix-cache` and `--disable-radix-cache`. `enable` wins, and with neither it is None."""
    return True if enable else False if disable else None


class _LayoutMembers:
    @property
    def parallel(self: Any) -> ParallelLayout:
        sizes: list[Any] = [getattr(self, name) or 1 for name in old.LAYOUT_ORDER.names.split()[:6]]
        return ParallelLayout(*sizes)

    def differs_from(self: Any, training: Any) -> list[str]:
        """Name the fields that keep a model with the layout `training` from generating in this layout."""
        ignored = ("data_parallel_size", "sequence_parallel", "context_parallel_size")
        names = [name for name in old.LAYOUT_ORDER.names.split() if name not in ignored]
        different = [name for name in names if (getattr(self, name) or 1) != (getattr(training, name) or 1)]
        return different + ["context_parallel_size"] * (training.context_parallel_size > 1)

    def rollout_problems(self: Any) -> list[str]:
        """Return the reasons why a rollout cell cannot have this layout."""
        return list(old.layout_problems(self))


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
