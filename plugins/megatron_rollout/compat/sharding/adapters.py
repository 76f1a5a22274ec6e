"""The arguments that the functions of `megatron_rollout.sharding` took in b584427."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Mapping
from typing import Any

from megatron_rollout.compat.deprecation import accept_old_order, accept_removed_fields, warn, wrap


def _old(path: str, what: str) -> Any:
    warn(what)
    return pkgutil.resolve_name(f"{__package__}.{path}")


def adapt(sharding: Any) -> None:
    """Route calls with old arguments to the old implementations."""
    sharding.__path__ = []  # It used to be a package, and Python looks for submodules only in packages.

    @wrap(sharding, "split_train_data_by_dp")
    def split(current: Any, args: Any, data: Any, **options: Any) -> Any:
        if "schema" in options or "samples" in options:
            what = "split_train_data_by_dp(schema=..., samples=...)"
            return _old("split:split_train_data_by_dp", what)(args, data, **options)
        shards = current(args, data, **options)
        if (old := sys.modules.get(f"{__package__}.shard")) is None:
            return shards
        # This program uses the old helpers, so record what `merge_shards` needs to undo the split exactly.
        kind, rows = old.ColumnKind, sum(len(shard[old.PARTITION]) for shard in shards)
        kinds = {name: kind.BATCH_WIDE if shards[0][name] is data[name] else kind.PER_SAMPLE for name in data}
        derived = frozenset(shards[0].keys() - data.keys() - {old.PARTITION})
        return [old.Shard(shard, num_rows=rows, kinds=kinds, derived=derived) for shard in shards]

    @wrap(sharding, "plan_steps")
    def plan(current: Any, /, *args: Any, **kwargs: Any) -> Any:
        if "global_batch_size" in kwargs or (len(args) == 2 and not isinstance(args[1], Mapping)):
            current = _old("steps:plan_steps", "plan_steps(rollout_ids, global_batch_size)")
        return current(*args, **kwargs)

    @wrap(sharding, "check_batch")
    def check(current: Any, data: Any, schema: Any = None) -> int:
        return current(data) if schema is None else _old("checks:check_batch", "check_batch(schema=...)")(data, schema)

    @wrap(sharding, "normalisation")
    def normalize(current: Any, data: Any, samples: Any = None, *, schema: Any = None) -> Any:
        if schema is not None:
            _old("schema:count_samples", "normalisation(schema=...)")(data, schema)
        result = current(data, samples)
        vars(result)["samples"] = tuple(range(len(result.rollout_mask_sums)) if samples is None else samples)
        return result

    accept_removed_fields(sharding.Normalisation, {"samples": ()})
    accept_old_order(
        sharding.Normalisation, "samples rollout_mask_sums num_tokens num_rollouts", "num_rollouts", (int,)
    )
