"""The arguments that `Sample`, `CrossCellGroup`, `Fleet`, the launcher and `make_job` took in earlier releases."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from megatron_rollout.compat.deprecation import warn

SAMPLE_FIELDS = dict(
    multimodal_inputs=None,
    multimodal_train_inputs=None,
    teacher_log_probs=None,
    generate_function_path=None,
    session_id=None,
    non_generation_time=0.0,
)
#: The attributes of `args` that `Settings` has replaced, with their names there.
_PLAIN_SETTINGS = {"framework_name": "framework", "true_on_policy_framework": "framework"} | {
    name: name
    for name in (
        *("given_sglang_options", "derived_sglang_options", "given_data_source_path", "given_megatron_init_path"),
        *("given_tis_function_path", "dashboard_samples_dir", "gpus_to_grow", "resumes_run", "samples_are_current"),
        *("server_awaits_weights", "tracks_drawn_groups"),
    )
}


def plain_settings(args: object) -> dict[str, Any]:
    """Return the values of `Settings` that a program has put directly into `args`."""
    return {new: getattr(args, old) for old, new in _PLAIN_SETTINGS.items() if hasattr(args, old)}


def backend_and_bucket_bytes(
    current: Any, group: Any, *args: Any, backend: str | None = None, bucket_bytes: int | None = None, **kwargs: Any
) -> None:
    """Build a `CrossCellGroup` from its old arguments, among which None selected the default."""
    current(group, *args, **{name: value for name, value in kwargs.items() if value is not None})
    group.backend = "nccl" if group.device.type == "cuda" else "gloo"
    if backend is not None:
        warn("CrossCellGroup(backend=...)")
        if backend != group.backend:
            raise ValueError(f"backend must be {group.backend!r} for the device {group.device}, got {backend!r}")
    if bucket_bytes is not None:
        warn("CrossCellGroup(bucket_bytes=...)")
        if bucket_bytes < 64:
            raise ValueError(f"bucket_bytes must be at least 64, got {bucket_bytes}")
        group.piece_bytes = bucket_bytes // 16 * 16


def own_exclusions(fleet: Any, given: Mapping[str, Any]) -> None:
    """Keep calling `exclude` of a `Hardware` that a program has written. Its `trials` are no longer needed."""
    if fleet.hardware.table is None and callable(inspect.getattr_static(fleet.hardware, "exclude", None)):
        from trainer_hooks.compat.frozen.recovery import follow_own_exclusions

        follow_own_exclusions(fleet, given)


def host_keyword[T](current: Callable[..., T], *args: object, **kwargs: object) -> T:
    """Accept `host=`, the released name of the launcher's parameter `framework`."""
    if "host" in kwargs:
        warn(f"{current.__name__}(host=...) (now framework)")
        kwargs["framework"] = kwargs.pop("host")
    return current(*args, **kwargs)


def with_is_tested(current: Callable[[str, Any], None]) -> Callable[..., None]:
    """Add the parameter `is_tested`, with which callers of `use_rollouts_ahead` refused other versions of the framework."""

    @functools.wraps(current)
    def call(framework: str, args: Any, is_tested: bool = True) -> None:
        from trainer_hooks.frameworks.options.args import raise_if

        if not is_tested:
            problem = f"this version of {framework} is not supported; see docs/compatibility.md"
            raise_if([problem], f"--max-rollouts-ahead {args.max_rollouts_ahead}")
        current(framework, args)

    del call.__wrapped__  # `inspect.signature` then shows the released parameters.
    return call


def experts_keyword(current: Callable[..., Path], *args: object, experts: int = 0, **kwargs: object) -> Path:
    """Accept `experts=`, with which the testbed's `make_job` wrote an MoE model."""
    job = current(*args, **kwargs)
    if experts:
        from trainer_hooks.chaos.testbed.experts import replace_by_experts

        warn("make_job(experts=...)")
        replace_by_experts(job / "hf", experts)
    return job
