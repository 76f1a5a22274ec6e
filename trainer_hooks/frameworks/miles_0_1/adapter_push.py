"""Send a LoRA adapter through the weight updaters of Miles, to servers that may die, restart or change cells."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import ray
import torch.distributed as dist
from miles.backends.megatron_utils.actor import UpdateWeightFromDistributed
from miles.utils.lora import LORA_ADAPTER_NAME
from ray.actor import ActorHandle

from megatron_rollout.patches import Original, patched, wrapper_of
from trainer_hooks.frameworks.rank.engine_guard import EngineGuard


class AdapterPush:
    """Patches Miles' `updater` during a LoRA weight update.

    Wrap the update in `broadcasting` without --colocate, and in `colocated` with it.
    """

    def __init__(self, updater: Any, guard: EngineGuard) -> None:
        self._updater = updater
        self._guard = guard
        #: The servers on a dead cell's GPUs that this cell updates instead, as of the last connection.
        self._adopted: Sequence[ActorHandle] = ()

    @contextmanager
    def broadcasting(self, engines: Sequence[ActorHandle]) -> Iterator[None]:
        def replace_adapter(original: Original, matrices: object) -> None:
            """Unload the old LoRA adapter from every server, and abort the new one's broadcast if a server dies."""
            self._replace(engines, functools.partial(original, matrices))

        # Miles unloads only if this process has sent an adapter before, but cells and engines are replaced separately.
        self._updater._lora_loaded = False
        with ExitStack() as patches:
            wrapper_of(self._updater, "_update_lora_weight_implementation", until=patches)(replace_adapter)
            yield

    @contextmanager
    def colocated(self, engines: Sequence[ActorHandle], version: int) -> Iterator[None]:
        """Make a colocated update also reach a dead cell's servers, which are on other GPUs, and set `version` on all.

        If Miles knows of servers on other GPUs, it sends no base weights at all and refuses the adapter. So it is told
        of them only while it sends base weights, and they get the adapter through the broadcast of its other updater.
        """
        updater = self._updater

        def connect(original: Original, *arguments: object, **options: object) -> None:
            """Keep the servers on other GPUs apart."""
            original(*arguments, **options)
            self._adopted = updater.distributed_rollout_engines if updater.use_distribute else ()
            updater.use_distribute = False

        def send_base(original: Original, tensors: object) -> object:
            """Also broadcast the base weights to the colocated servers whose own trainer cell is dead."""
            with patched(updater, "use_distribute", bool(self._adopted), reason="Their offload has discarded them."):
                return original(tensors)

        def send_adapter(original: Original, matrices: object) -> object:
            """Also broadcast the LoRA adapter to the colocated servers whose own trainer cell is dead."""
            if self._adopted and updater._is_distributed_src_rank:
                remote = SimpleNamespace(**vars(updater) | {"rollout_engines": self._adopted})
                broadcast = UpdateWeightFromDistributed._update_lora_weight_implementation
                self._replace(self._adopted, functools.partial(broadcast, remote, matrices))
            return original(matrices)

        with ExitStack() as patches:
            wrapper_of(updater, "connect_rollout_engines", until=patches)(connect)
            wrapper_of(updater, "_send_base_params", until=patches)(send_base)
            wrapper_of(updater, "_send_lora_params", until=patches)(send_adapter)
            yield
        # Miles sends a colocated adapter without a version, and a replaced server waits for one before it generates.
        if dist.get_rank() == 0:
            self._guard.get([engine.update_weight_version.remote(weight_version=str(version)) for engine in engines])

    def _replace(self, engines: Sequence[ActorHandle], broadcast: Callable[[], object]) -> None:
        for call in [engine.unload_lora_adapter.remote(lora_name=LORA_ADAPTER_NAME) for engine in engines]:
            with suppress(ray.exceptions.RayError):  # SGLang rejects this if it has no adapter.
                self._guard.get_one(call)
        self._guard.broadcast(broadcast)
