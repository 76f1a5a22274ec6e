"""The arguments that the functions of `sharding` took in b584427. Calls with them go to that release's code."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from typing import Any

from megatron_rollout.compat._adapters import OldOrder
from megatron_rollout.compat.deprecation import warn

NORMALISATION_ORDER = OldOrder("samples rollout_mask_sums num_tokens num_rollouts", markers={"num_rollouts": (int,)})


def _frozen(path: str, call: str) -> Any:
    warn(call)
    return pkgutil.resolve_name(f"megatron_rollout.compat.frozen.sharding.{path}")


def split_with_schema_or_samples(current: Any, args: Any, data: Any, **options: Any) -> Any:
    if "schema" in options or "samples" in options:
        current = _frozen("split:split_train_data_by_dp", "split_train_data_by_dp(schema=..., samples=...)")
    return current(args, data, **options)


def plan_from_rollout_ids(current: Any, /, *args: Any, **kwargs: Any) -> Any:
    if "global_batch_size" in kwargs or (len(args) == 2 and not isinstance(args[1], Mapping)):
        current = _frozen("steps:plan_steps", "plan_steps(rollout_ids, global_batch_size)")
    return current(*args, **kwargs)


def check_with_schema(current: Any, data: Any, schema: Any = None) -> int:
    if schema is None:
        return current(data)
    return _frozen("checks:check_batch", "check_batch(schema=...)")(data, schema)


def normalise_with_schema(current: Any, data: Any, samples: Any = None, *, schema: Any = None) -> Any:
    if schema is not None:
        _frozen("schema:count_samples", "normalisation(schema=...)")(data, schema)
    return current(data, samples)
