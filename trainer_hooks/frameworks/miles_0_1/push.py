"""How a trainer cell's rank sends weights through Miles' weight updater."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from ray.actor import ActorHandle

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.fault_injection import fault_point
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.rank.engine_guard import EngineGuard, EngineLost, EngineProxy
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank


class PushingRank(FrameworkRank):
    """A trainer rank that sends its weights to the engines through Miles' weight updater."""

    def wake_up(self, *arguments: object) -> None:
        """Wake up and restore the weights. Miles restores them only when it trains, but a heal needs them earlier."""
        slept = not self.offloading.awake
        super().wake_up(*arguments)
        if slept and self.role == "actor":  # An offload keeps a critic's weights.
            self._switch_model("actor")

    @contextmanager
    def pushing(self, version: int) -> Iterator[None]:
        """Wrap Miles' `update_weights`, which will send `version + 1`. Each bucket counts as progress."""
        updater = self.weight_updater
        updater.weight_version = version

        def send(original: Original, *arguments: object, **options: object) -> object:
            """Report each weight bucket as progress."""
            self.moved()
            fault_point("refit")
            return original(*arguments, **options)

        def connect(original: Original, engines: Sequence[ActorHandle], *arguments: object, **options: object) -> None:
            """Make a colocated updater also pause and resume the engines that are on other GPUs."""
            original(engines, *arguments, **options)
            updater.rollout_engines = engines

        base = "_send_base_params" if self.args.colocate else "_update_weight_implementation"
        adapter = "_send_lora_params" if self.args.colocate else "_update_lora_weight_implementation"
        with self.phase("refit"), ExitStack() as patches:
            wrapper_of(updater, base, until=patches)(send)
            if self.args.lora_rank:
                wrapper_of(updater, adapter, until=patches)(send)
            wrapper_of(updater, "connect_rollout_engines", until=patches)(connect)
            yield

    @functools.cached_property
    def _guard(self) -> EngineGuard:
        from miles.backends.megatron_utils.update_weight import common
        from miles.backends.megatron_utils.update_weight.update_weight_from_distributed import mixin

        guard = EngineGuard(self.weight_updater, 0.8 * self.timeouts.last_cell_s, ping="get_weight_version")
        guard.install(common, mixin)
        return guard

    @contextmanager
    def _guarded(self, engines: Any) -> Iterator[Any]:
        """Wrap the `Engines` of a weight update, so that all ranks complete it even if an engine fails.

        The update leaves the engines paused.

        Raises:
            EngineLost: An engine failed.
        """
        self._guard.error = None
        proxies = [EngineProxy(engine) for engine in engines.rollout_engines]
        try:
            yield engines._replace(rollout_engines=proxies, rollout_engine_lock=self._guard.lock)
        finally:
            self._guard.lock.unlock()
        if self._guard.error is not None:
            raise EngineLost(f"an engine failed in a weight update: {first_line(self._guard.error)}")

    def leave_engines(self) -> None:
        """Destroy the broadcast group. NCCL completes this only when the engines destroy theirs too."""
        self._guard.disconnect()
