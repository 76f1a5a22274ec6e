"""Miles' train actor gives weights to rollout servers of which any may die meanwhile. Miles starts it by its name.

In Miles itself the first server that fails ends the trainer. Here every rank goes through the rest of the update, so that
none waits for another. Then `miles_controller.py` finds who is dead, and lets Miles begin the update again.
Tested against the commit in `trainer_hooks/miles.py`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any

import torch
from miles.backends.megatron_utils.actor import MegatronTrainRayActor
from miles.backends.megatron_utils.update_weight import update_weight_from_tensor
from miles.backends.megatron_utils.update_weight.update_weight_from_distributed import broadcast
from miles.ray.rollout.inference_controller import UpdatableEngines
from miles.utils import async_utils

from megatron_rollout.device import on_gpu
from megatron_rollout.distributed.cross_world import in_thread, outlives_peers
from trainer_hooks.hosts.args import wants_megatron
from trainer_hooks.hosts.server import one_ends

#: How long a server waits for a group and for a bucket; so long does the trainer.
_TIMEOUT_S = 120.0
#: How long NCCL may take to abort before its communicator is left to itself.
_ABORT_S = 5.0


class Actor(MegatronTrainRayActor):
    _servers: Servers | None = None
    #: the rollout after which weights were last given to servers
    _given_after: Any = "none"

    def update_weights(self, info: UpdatableEngines) -> int | None:
        if self.args.debug_rollout_only:  # there is no model
            return super().update_weights(info)
        if self._servers is None:
            self._servers = Servers(self.weight_updater, ours=wants_megatron(self.args))
        self._servers.begin([engine.server_url for engine in info.rollout_engines])
        kept, again = self.args.keep_old_actor, self._given_after == self._last_rollout_id
        self.args.keep_old_actor = kept and not again  # its copies have moved on already
        self._given_after = self._last_rollout_id
        try:
            return super().update_weights(info)
        finally:
            self.args.keep_old_actor = kept


class Servers:
    """Those that this rank gives weights to: stands in for the functions by which Miles' `updater` speaks to them.

    ours: they are no SGLang, whose death remains an error.
    """

    def __init__(self, updater: Any, *, ours: bool) -> None:
        self._updater = updater
        self._urls: Sequence[str] = ()
        self._one_is_dead = False
        self._connect, updater.connect_rollout_engines = updater.connect_rollout_engines, self.connect
        self._gather = {name: value for name, value in vars(updater).items() if name.startswith("_ipc_gather_")}
        self._join = broadcast.init_process_group
        if ours:
            async_utils.wait_futures = self.wait
            broadcast.init_process_group = self.join
            send = functools.partial(self.send, broadcast.update_weights_from_distributed)
            broadcast.update_weights_from_distributed = send
            update_weight_from_tensor.update_weights_from_distributed = send
            if adapter := getattr(updater, "_update_lora_weight_implementation", None):
                updater._update_lora_weight_implementation = functools.partial(self.send, adapter)

    def begin(self, urls: Sequence[str]) -> None:
        self._urls, self._one_is_dead = urls, False

    def connect(self, servers: Sequence[Any], **places: Any) -> None:
        # While a colocated server is away Miles forgets the group of its ranks, and then makes it anew on these alone.
        vars(self._updater).update(self._gather)
        self._connect(servers, **places)
        # Those with GPUs of their own would not hear where an update begins and ends.
        self._updater.rollout_engines = servers

    def wait(self, futures: Sequence[Future[Any]]) -> list[Any]:
        """The answers of those that live."""
        if errors := [error for future in futures if (error := future.exception())]:
            self._outlive(errors[0])
        return [future.result() for future in futures if not future.exception()]

    def join(self, **group: Any) -> Any:
        """The group that weights are broadcast in; None if one died before it joined."""
        try:
            with outlives_peers():
                return self._join(**group, timeout=timedelta(seconds=_TIMEOUT_S))
        except RuntimeError as error:
            self._outlive(error)
            return None

    def send(self, call: Callable[..., Any], *weights: Any, **options: Any) -> Any:
        """A bucket or an adapter. Nothing more once one is dead: the others wait for no more than what they are at, and
        without a group torch would broadcast to the trainer's own ranks."""
        if self._one_is_dead:
            return []
        try:
            return call(*weights, **options)
        except RuntimeError as error:
            self._outlive(error)
            return []

    def _outlive(self, error: BaseException) -> None:
        """Go on without the group if a server has died. Otherwise raises `error`."""
        if self._one_is_dead:
            return
        if not async_utils.run(one_ends(self._urls)):
            raise error
        self._one_is_dead = True
        group, self._updater._model_update_groups = self._updater._model_update_groups, None
        if group is None:
            return
        if on_gpu():  # a broadcast that nobody takes would keep the GPU busy for ever
            wait([in_thread(group._get_backend(torch.device("cuda")).abort)], _ABORT_S)
        with contextlib.suppress(ValueError):  # Miles was about to make another one
            torch.distributed.destroy_process_group(group)
