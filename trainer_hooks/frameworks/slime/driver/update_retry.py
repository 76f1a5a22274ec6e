"""In slime without trainer cells, repeat a weight update in which a rollout server has died.

slime restarts dead servers at the beginning of each update, and so also of the repeated one.
"""

from __future__ import annotations

import itertools
from argparse import Namespace
from collections.abc import Sequence
from typing import Any

import ray
from ray.actor import ActorHandle
from slime.ray import actor_group

from megatron_rollout.distributed.cross_world import survive_peer_failures
from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.slime.driver.weight_update import repeat_update
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard, EngineProxy
from trainer_hooks.frameworks.slime.targets import SlimeTargets

#: How many server deaths one weight update survives. slime has no restart budget that would bound the retries.
_DEATHS = 2


class GuardedActor:
    """A mixin for slime's train actor. All of its ranks complete an update even if a server dies in it."""

    args: Namespace
    weight_updater: Any

    def init(self, *args: object, **kwargs: object) -> Any:
        survive_peer_failures()
        start = super().init(*args, **kwargs)  # type: ignore[misc]
        self._guard = EngineGuard(self.weight_updater)
        self._guard.install()

        @wrapper_of(self.weight_updater, "connect_rollout_engines")
        def connect_proxies(original: Original, engines: Sequence[ActorHandle], *more: object, **named: object) -> None:
            """Keep the servers paused until the driver knows that the update is complete."""
            original([EngineProxy(engine) for engine in engines], *more, **named)

        return start

    def update_weights(self) -> None:
        self._guard.error = None
        super().update_weights()  # type: ignore[misc]

    def update_failure(self) -> str:
        """Return the first failure of a server in the last update, or ""."""
        return "" if self._guard.error is None else first_line(self._guard.error)

    def repeat_update(self) -> None:
        """Make the next update send the same version again."""
        self.weight_updater.weight_version -= 1


class RetryingGroup(actor_group.RayTrainGroup):
    """Replaces slime's `RayTrainGroup`."""

    _disk_weight_version: int

    def __init__(self, *args: object, actor_cls: type | None = None, **kwargs: object) -> None:
        from slime.backends.megatron_utils.actor import MegatronTrainRayActor

        if kwargs.get("role", "actor") == "actor":
            base = actor_cls or MegatronTrainRayActor
            actor_cls = type(base.__name__, (GuardedActor, base), {})
        super().__init__(*args, actor_cls=actor_cls, **kwargs)

    def update_weights(self) -> None:
        """Update all servers. Raise RuntimeError if that keeps failing."""
        version = self._disk_weight_version
        deaths = itertools.count(1)

        def send(is_repeated: bool) -> Exception | None:
            if is_repeated:
                ray.get([actor.repeat_update.remote() for actor in self._actor_handlers])
                self._disk_weight_version = version
            return RuntimeError(failure) if (failure := self._try_update()) else None

        def has_died() -> bool:
            return ray.get(self._rollout_manager.await_dead_engine.remote()) and next(deaths) <= _DEATHS

        repeat_update(send, has_died)

    def _try_update(self) -> str:
        self._failure = ""
        super().update_weights()
        failures = ray.get([actor.update_failure.remote() for actor in self._actor_handlers])
        if failure := next(filter(None, failures), self._failure):
            return failure
        engines, *_ = ray.get(self._rollout_manager.get_updatable_engines_and_lock.remote())
        try:
            ray.get([engine.continue_generation.remote() for engine in filter(None, engines)])
        except ray.exceptions.RayError as error:
            return first_line(error)
        return ""

    def _reload_rollout_weights_from_disk(self, *args: object) -> None:
        try:
            super()._reload_rollout_weights_from_disk(*args)
        except ray.exceptions.RayError as error:
            self._failure = first_line(error)


def use_update_retries(args: Namespace) -> None:
    """Make slime retry a weight update in which a server dies. Call this in the driver.

    It does nothing with --release-train or --debug-rollout-only.
    """
    if not (args.release_train or args.debug_rollout_only):
        SlimeTargets.reload_from_disk.get()
        SlimeTargets.train_group.replace(RetryingGroup, reason="Survive a server's death in a weight update.")
