"""Apply the options of b584427 that today's classes have no field for. Without those options, nothing changes."""

from __future__ import annotations

import functools
from contextlib import nullcontext
from typing import Any

from megatron_rollout.compat.deprecation import accept_removed_fields, wrap
from megatron_rollout.patches import patched

_DISCARDED = "the weights were discarded when the cell went to sleep"
#: These fields of `FrontendSettings` are now attributes of `Frontend`.
_LIMITS = dict(
    max_body_bytes=64 << 20,
    max_samples_per_call=1024,
    body_timeout_s=60.0,
    control_timeout_s=600.0,
    ping_timeout_s=20.0,
)


class _KeepsPrefixCache:
    """The engine as weight updates see it with `keep_prefix_cache_on_refit`."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def drop_prefix_cache(self) -> None:
        """Keep the cache."""


def adapt_rank(module: Any) -> None:
    """Apply the old fields of `RolloutSpec`."""

    @wrap(module.RolloutRank, "__init__")
    def init(original: Any, self: Any, spec: Any, **options: Any) -> None:
        overridden: Any = nullcontext()
        if spec.model_overrides:
            config = functools.partial(module.transformer_config, **spec.model_overrides)
            reason = "Apply the deprecated `model_overrides`."
            overridden = patched("megatron_rollout.rank.rollout_rank", "transformer_config", config, reason=reason)
        with overridden:
            original(self, spec, **options)
        if spec.initial_version:
            self.engine.set_version(spec.initial_version)
        if spec.keep_prefix_cache:
            self.updates._engine = _KeepsPrefixCache(self.engine)
        if spec.discard_weights and self._memory is not None:
            self._memory.release = functools.partial(_discard, self._memory.release, self.updates)


def _discard(release: Any, updates: Any) -> int:
    """Release the weights' memory. Their CPU copy is a view of a single zero, so it takes no memory."""
    updates._lacking = _DISCARDED
    with patched(
        "megatron_rollout.engine.memory",
        "_on_host",
        lambda piece: piece.new_zeros(1, device="cpu").expand(len(piece)),
        reason="The deprecated `release_weights_on_sleep` can discard the weights instead of offloading them.",
    ):
        return release()


def adapt_generation(module: Any) -> None:
    """Mark cells that have discarded their weights as stale."""

    @wrap(module.Generation, "finish_generation")
    def finish_generation(original: Any, self: Any, release_gpu: bool = True) -> bool:
        if release_gpu and self.spec.discard_weights:
            for cell in list(self.cells.values()):
                cell.version, cell.reason = None, _DISCARDED
        return original(self, release_gpu)


def adapt_runner(module: Any) -> None:
    """Apply `use_cuda_graphs_for_non_decode_steps=False`."""

    @wrap(module.ModelRunner, "warm_up")
    def warm_up(original: Any, self: Any) -> None:
        if not self.config.use_cuda_graphs_for_non_decode_steps:
            self.forward.captures_prefill = False
        original(self)


def adapt_settings(module: Any) -> None:
    """Accept the old fields of `FrontendSettings`."""
    accept_removed_fields(module.FrontendSettings, {**_LIMITS, "served_model_name": None})


def adapt_frontend(module: Any) -> None:
    """Apply the old fields of `FrontendSettings`."""

    @wrap(module.Frontend, "__init__")
    def init(original: Any, self: Any, client: Any, settings: Any) -> None:
        original(self, client, settings)
        vars(self).update({name: value for name, value in vars(settings).items() if name in _LIMITS})
        self.model_name = settings.served_model_name or self.model_name
