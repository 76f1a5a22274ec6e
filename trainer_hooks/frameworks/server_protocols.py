"""What the server supervisor needs from slime's and Miles' objects. Miles began as a fork of slime, so most names agree."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from ray.actor import ActorHandle

from trainer_hooks.frameworks.trainer_protocols import Placement


class ServerGroupConfig(Protocol):
    """An entry of --sglang-config. `worker_type` is a string or an enum of strings, and `overrides` has SGLang's options."""

    worker_type: object
    num_gpus_per_engine: int
    overrides: dict[str, Any]


class ServerGroup(Protocol):
    """Servers of one size. It is a dataclass, so that a copy can start a single server on other GPUs."""

    args: Namespace
    pg: Placement
    #: One entry for each node of each server. What an entry is depends on the version; see `GroupLayout`.
    all_engines: list[Any]
    gpu_offset: int
    needs_offload: bool
    router_ip: str
    worker_type: str

    @property
    def nodes_per_engine(self) -> int: ...

    def start_engines(self, *arguments: object) -> tuple[list[object], Any]:
        """Create the missing engine actors. The first item of the result is the list of their pending `init` calls."""


class ServedModel(Protocol):
    """The servers of one model, behind one router. The frameworks call it `RolloutServer`."""

    server_groups: Sequence[ServerGroup]
    router_ip: str
    router_port: int
    engine_gpu_counts: list[int]
    engine_gpu_offsets: list[int]

    @property
    def engines(self) -> Sequence[ActorHandle | None]:
        """The engine actor on the first node of each server, or None where it is missing."""


class HealthMonitor(Protocol):
    """The framework's optional check that the servers of one group generate. It kills those that do not."""

    _server_group: Any

    def resume(self) -> None: ...

    def _check_engine_health(self, index: int, engine: object) -> None: ...


class RolloutManager(Protocol):
    """The actor that owns the servers and runs the rollout functions."""

    args: Namespace
    servers: Mapping[str, ServedModel]
    _health_monitors: Sequence[HealthMonitor]

    def _get_updatable_server(self) -> ServedModel | None:
        """Return the model that receives the trainer's weights."""

    def health_monitoring_pause(self) -> None: ...


class GeneratedSample(Protocol):
    """The frameworks' `Sample`. `weight_versions` has one entry for each reply that is part of the response."""

    weight_versions: list[str]
    response_length: int
    loss_mask: list[int] | None
    remove_sample: bool


def flattened(samples: Iterable[object]) -> Iterator[GeneratedSample]:
    """Yield the samples of nested groups."""
    for sample in samples:
        if isinstance(sample, list):
            yield from flattened(sample)
        elif hasattr(sample, "weight_versions"):
            yield sample  # type: ignore[misc]
