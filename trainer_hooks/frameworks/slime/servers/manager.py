"""Mixins that give the actor which owns slime's servers a `ServerService`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from megatron_rollout.runtime.process import CellProcess
from trainer_hooks.frameworks.metrics.phases import timed
from trainer_hooks.frameworks.rollouts.episodes import record_episodes
from trainer_hooks.frameworks.rollouts.eval_scores import keep_scores, take_scores
from trainer_hooks.frameworks.rollouts.generation_time import GenerationTimer
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.servers.link import Link
from trainer_hooks.frameworks.slime.servers.proxy import check_proxy
from trainer_hooks.frameworks.slime.servers.router import recording_routers
from trainer_hooks.frameworks.slime.servers.service import ServerService


def with_mixin(mixin: type, manager: type) -> type:
    """Derive a class from the framework's rollout manager, in which the methods of `mixin` come first."""
    return manager if issubclass(manager, mixin) else type(manager.__name__, (mixin, manager), {})


class WatchingManager:
    """A rollout manager mixin that takes dead servers out of service and keeps the routers' worker lists up to date.

    It leaves restarting the servers to the framework.
    """

    args: Namespace
    _restarts_servers = False

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        CellProcess().begin_process()  # The router is a child process and must not outlive the manager.
        if not view(args).debug_train_only:
            check_proxy()
        began = time.monotonic()
        with recording_routers() as routers:
            super().__init__(args, *more, **named)  # type: ignore[call-arg]
        self._service = ServerService(self, routers, self._restarts_servers, began)  # type: ignore[arg-type]

    def dispose(self, *given: object, **named: object) -> None:
        if hasattr(self, "_service"):  # A start that has failed may be disposed of too.
            self._service.close()
        super().dispose(*given, **named)  # type: ignore[misc]


class SupervisingManager(WatchingManager):
    """A rollout manager mixin for runs with trainer cells, which also restarts dead servers and continues without them."""

    _restarts_servers = True
    _has_early_kv = False

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        keep_scores(args)
        super().__init__(args, *more, **named)

    def server_control(self) -> Link:
        """Return the driver's proxy of the `ServerService`."""
        return self._service.link()

    def offload(self) -> None:
        with self._phase("offload"):
            self._service.offload()

    def onload(self, tags: Sequence[str] | None = None) -> None:
        with self._phase("offload"):
            self._service.onload(tags)

    def onload_weights(self) -> None:
        self.onload(["weights"])

    def onload_kv(self, early: bool = False) -> None:
        """With `early`, the driver does this ahead of the script, whose call then does nothing."""
        is_done, self._has_early_kv = self._has_early_kv, early
        if not is_done:
            self.onload(["kv_cache", "cuda_graph"])

    def recover_updatable_engines(self) -> None:
        """Do nothing, because the supervisor restarts servers."""

    def _phase(self, phase: str) -> AbstractContextManager[None]:
        return timed(phase, lambda fields: self._service.log("phase", fields))

    def _start_timer(self, rollout_id: int, evaluation: bool = False) -> GenerationTimer:
        timer = GenerationTimer(self.args, rollout_id, evaluation)
        self._service.log("generation_began", timer.began(self._service.count_servers()))
        return timer

    def generate(self, rollout_id: int) -> object:
        with self._phase("generate"):
            return self._generating(super().generate, rollout_id)  # type: ignore[misc]

    def eval(self, rollout_id: int) -> object:
        timer = self._start_timer(rollout_id, evaluation=True)
        result = self._generating(super().eval, rollout_id)  # type: ignore[misc]
        self._service.log("generation_ended", timer.ended() | take_scores(rollout_id))
        return result

    def _generating(self, generate: Callable[[int], object], rollout_id: int) -> object:
        self._service.begin_generation()
        try:
            return generate(rollout_id)
        except Exception as error:
            self._service.explain(error)
            raise
        finally:
            self._service.end_generation()

    def _get_rollout_data(self, rollout_id: int) -> Sequence[Any]:
        first_version = self._service.version
        timer = self._start_timer(rollout_id)
        rollout: Sequence[Any] = super()._get_rollout_data(rollout_id)  # type: ignore[misc]
        self._service.log("generation_ended", timer.ended(rollout[0]))
        if not view(self.args).load_debug_rollout_data:
            self._service.check_samples(rollout_id, rollout[0], first_version)
        record_episodes(self.args, rollout_id, rollout[0])
        return rollout
