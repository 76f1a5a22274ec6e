"""What the server supervisor needs from slime's objects."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from ray.actor import ActorHandle

from trainer_hooks.frameworks.seam.protocols import Placement


class ServerGroup(Protocol):
    """Servers of one size. It is a dataclass, so that a copy can start a single server on other GPUs."""

    args: Namespace
    pg: Placement
    #: The engine actor on each node of each server, or None where it is missing.
    all_engines: list[Any]
    gpu_offset: int
    needs_offload: bool
    router_ip: str
    worker_type: str

    @property
    def nodes_per_engine(self) -> int: ...

    def start_engines(self, port_cursors: dict[int, int]) -> tuple[list[object], dict[int, int]]:
        """Create the missing engine actors. Return their pending `init` calls, and each node's next free port."""


class ServedModel(Protocol):
    """The servers of one model, behind one router. slime calls it `RolloutServer`."""

    server_groups: Sequence[ServerGroup]
    router_ip: str
    router_port: int
    engine_gpu_counts: list[int]
    engine_gpu_offsets: list[int]

    @property
    def engines(self) -> Sequence[ActorHandle | None]:
        """The engine actor on the first node of each server, or None where it is missing."""


class RolloutManager(Protocol):
    """The actor that owns the servers and runs the rollout functions."""

    args: Namespace
    servers: Mapping[str, ServedModel]

    def _get_updatable_server(self) -> ServedModel | None:
        """Return the model that receives the trainer's weights."""
