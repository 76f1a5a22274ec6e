"""Weight updates that survive a server's death, for the development version of Miles.

In Miles, the first failing server ends the trainer. Here every rank finishes the update, so that none waits for
another. `miles/worker_manager/controller.py` then finds the dead server and makes Miles retry.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.backends.megatron_utils.update_weight import update_weight_from_tensor
from miles.backends.megatron_utils.update_weight.update_weight_from_distributed import broadcast
from miles.ray.rollout.inference_controller import UpdatableEngines
from miles.utils import async_utils

from megatron_rollout.distributed.cross_world import abort_group, outlives_peers, survive_peer_failures
from megatron_rollout.patches import patch, wrapper_of
from megatron_rollout.runtime.device import on_gpu, release_cached_memory
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.rank.engine_guard import rotating_once
from trainer_hooks.frameworks.servers.process import one_ends

#: The timeout for the rendezvous and for each bucket. It equals the servers' timeout.
_TIMEOUT_S = 120.0

survive_peer_failures()  # Each train actor imports this module before Miles creates its world.


class Actor(MegatronTrainRayActor):
    """Miles' train actor, with weight updates that can be retried after a server's death."""

    _servers: Servers | None = None
    #: The rollout after which the last weight update ran.
    _updated_after: object = "none"

    def update_weights(self, info: UpdatableEngines) -> int | None:
        if self.args.debug_rollout_only:  # This mode builds no model.
            return super().update_weights(info)
        if self._servers is None:
            self._servers = Servers(self.weight_updater, ours=wants_megatron(self.args))
        self._servers.begin([engine.server_url for engine in info.rollout_engines])
        is_retry = self._updated_after == self._last_rollout_id
        self._updated_after = self._last_rollout_id
        with rotating_once(self.args, is_retry):
            return super().update_weights(info)


class Servers:
    """Patches the functions through which Miles' `updater` reaches the servers, so that an update survives a server's death.

    A death is tolerated only if `ours` is true, which means that they are Megatron servers and not SGLang.
    """

    def __init__(self, updater: Any, *, ours: bool) -> None:
        self._updater = updater
        self._urls: Sequence[str] = ()
        self._one_is_dead = False
        self._connect = patch(updater, "connect_rollout_engines", self.connect, reason="Reconnect to replaced servers.")
        self._gather = {name: value for name, value in vars(updater).items() if name.startswith("_ipc_gather_")}
        self._join = broadcast.init_process_group
        if ours:
            patch(async_utils, "wait_futures", self.wait, reason="Ignore the failed calls of a dead server.")
            patch(broadcast, "init_process_group", self.join, reason="Bound the rendezvous with the servers.")
            for module in (broadcast, update_weight_from_tensor):
                wrapper_of(module, "update_weights_from_distributed")(self.send)
            if getattr(updater, "_update_lora_weight_implementation", None):
                wrapper_of(updater, "_update_lora_weight_implementation")(self.send)

    def begin(self, urls: Sequence[str]) -> None:
        self._urls = urls
        self._one_is_dead = False

    def connect(self, servers: Sequence[object], **places: object) -> None:
        # Miles drops the gather group of a missing colocated server, and recreating it on some ranks would hang.
        vars(self._updater).update(self._gather)
        self._connect(servers, **places)
        # Otherwise servers on other GPUs are not told when an update begins and ends.
        self._updater.rollout_engines = servers

    def wait(self, futures: Sequence[Future[object]]) -> list[object]:
        """Return the responses of the surviving servers."""
        if errors := [error for future in futures if (error := future.exception())]:
            self._tolerate_death(errors[0])
        return [future.result() for future in futures if not future.exception()]

    def join(self, **group: object) -> Any:
        """Create the broadcast group. Return None if a server died before joining it."""
        release_cached_memory()  # NCCL allocates outside torch's cache.
        try:
            with outlives_peers():
                return self._join(**group, timeout=timedelta(seconds=_TIMEOUT_S))
        except RuntimeError as error:
            self._tolerate_death(error)
            return None

    def send(self, call: Callable[..., object], *weights: object, **options: object) -> Any:
        """Send a bucket or a LoRA adapter, unless a server has died.

        After a death the broadcast group is gone, and torch would broadcast to the trainer's own ranks instead.
        """
        if self._one_is_dead:
            return []
        try:
            return call(*weights, **options)
        except RuntimeError as error:
            self._tolerate_death(error)
            return []

    def _tolerate_death(self, error: BaseException) -> None:
        """Abandon the broadcast group if a server has died. Otherwise raise `error`."""
        if self._one_is_dead:
            return
        if not async_utils.run(one_ends(self._urls)):
            raise error
        self._one_is_dead = True
        group = self._updater._model_update_groups
        self._updater._model_update_groups = None
        if group is None:
            return
        if on_gpu():  # A broadcast without a receiver would block the GPU forever.
            abort_group(group)
        with contextlib.suppress(ValueError):  # Miles may have destroyed it already.
            torch.distributed.destroy_process_group(group)
