"""The rollout manager of Miles, whose servers `ServerSupervisor` watches.

With trainer cells, the supervisor also restarts dead servers. Miles' own manager would wait until every server is back
on the GPUs that it started on.
"""

from __future__ import annotations

from collections.abc import Sequence

from ray.actor import ActorHandle

from trainer_hooks.frameworks.server_losses import NoLiveEngines
from trainer_hooks.frameworks.server_protocols import HealthMonitor, ServerGroup
from trainer_hooks.frameworks.servers.actors import GroupLayout
from trainer_hooks.frameworks.servers.manager import (
    AsyncManager,
    WatchingManager,
    while_servers_can_return,
    with_mixin,
)


class _MilesLayout(GroupLayout):
    """The `GroupLayout` of Miles, which keeps each actor handle in a `ServerEngine` together with its state."""

    def actors(self, group: ServerGroup, span: slice) -> list[ActorHandle | None]:
        return [entry.actor_handle if entry.is_allocated else None for entry in group.all_engines[span]]

    def store(self, group: ServerGroup, span: slice, actors: Sequence[ActorHandle | None]) -> None:
        for entry, actor in zip(group.all_engines[span], actors, strict=True):
            if actor is not None and entry.is_allocated and entry.actor_handle == actor:
                continue  # Miles may still be starting it, and marks it as alive itself.
            entry.mark_stopped()
            if actor is not None:
                entry.mark_allocated_uninitialized(actor)
                entry.mark_alive()

    def vacant_entry(self) -> object:
        from miles.ray.rollout.server_engine import ServerEngine

        return ServerEngine()

    def start(self, group: ServerGroup, span: slice, first_port: int) -> tuple[list[object], int]:
        from miles.ray.rollout.addr_allocator import PortCursors

        cursors = PortCursors({0: first_port})
        calls, _ = group.start_engines(cursors, list(range(span.start, span.stop)))
        return calls, cursors.next_base_port()


class _MilesManager(AsyncManager):
    _layout = _MilesLayout()


class _MilesWatchingManager(WatchingManager):
    _layout = _MilesLayout()
    _health_monitors: Sequence[HealthMonitor]

    async def generate(self, rollout_id: int) -> object:
        return await while_servers_can_return(self._service, super().generate(rollout_id))  # type: ignore[misc]

    async def get_updatable_engines_and_lock(self) -> object:
        """Raise NoLiveEngines at once if a dead server will not be restarted. Miles would wait ten minutes for it."""
        policy = self._service.policy
        will_restart = self._restarts_servers or self._health_monitors
        if policy is not None and not will_restart and not all(server.joined for server in policy.servers):
            raise NoLiveEngines("a rollout server has died; with --use-fault-tolerance Miles starts a new one")
        return await super().get_updatable_engines_and_lock()  # type: ignore[misc]


def with_watch(manager: type) -> type:
    """Derive a class from Miles' rollout manager that takes dead servers out of service within seconds."""
    return with_mixin(_MilesWatchingManager, manager)


def with_replaceable_engines(manager: type) -> type:
    """Derive the rollout manager class for trainer cells."""
    return with_mixin(_MilesManager, manager)
