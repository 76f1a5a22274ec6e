"""Trainer cells that send weights to supervised servers: when the training script asks, and when all servers are new."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, first_line
from trainer_hooks.frameworks.cell_group import FrameworkCells
from trainer_hooks.frameworks.checkpoints.restart import NoLiveEngines
from trainer_hooks.frameworks.run import Run
from trainer_hooks.frameworks.servers.control import RolloutServer
from trainer_hooks.frameworks.servers.pool import ServerPool
from trainer_hooks.frameworks.servers.update_loop import repeat_update

logger = logging.getLogger(__name__)

#: Seconds within which a server gives up a broadcast whose sender has vanished.
LEAVE_BROADCAST_S = 150.0
#: Held while the trainers work for the script or for a rescue. The actor and the critic share their GPUs, and so this.
_TRAINERS = threading.RLock()
#: The servers of each run that has sent weights.
_POOLS: dict[Run, ServerPool] = {}


class UpdatingCells(FrameworkCells):
    """A subclass provides `_try_update` and `_send_alone`."""

    #: The version of the last weight update, and whether the weights have changed since.
    _version = 0
    _has_trained = False
    #: The servers of each cell that failed in the last try.
    _failing: Mapping[Cell, Sequence[RolloutServer]] = {}

    @functools.cached_property
    def _pool(self) -> ServerPool:
        return ServerPool(self.args, self._manager, self.run.slots, self.run.log)

    def _repair(self, paused: bool) -> None:
        """Get the servers ready for a try."""
        self._pool.repair(self.next_rollout, paused)

    def _try_update(self, cells: Sequence[Cell]) -> Exception | None:
        """Send the weights as `_version + 1` to all servers in service. Set `_failing`, and return the first error."""
        raise NotImplementedError

    def _send_alone(self, sender: Cell, server: RolloutServer) -> Exception | None:
        """Send the weights to one server, and return the error. The next try must connect everything anew."""
        raise NotImplementedError

    def _resume(self, servers: Sequence[RolloutServer]) -> Exception | None:
        """Let servers generate again after a complete update, and return the first error."""
        return self._pool.call(servers, lambda server: server.continue_generation.remote(), self.timeouts.progress_s)

    def _send_weights(self) -> None:
        """If the update keeps failing, replace the servers that reject the weights, or else the failing cells."""
        cells: list[Cell] = []

        def send(paused: bool) -> Exception | None:
            self._repair(paused)
            cells.clear()
            while not cells:
                self.cells.gather(wait=False)
                cells.extend(self.cells.live)
            self._failing = {}
            return self._try_update(cells)

        def has_died() -> bool:
            return not all(cell.alive for cell in cells) or self._pool.await_death()

        def isolate(error: Exception) -> bool:
            failing = self._failing
            working = [cell for cell in cells if cell not in failing]
            suspects = [(cell, one) for cell, own in failing.items() for one in own if one.handle is not None]
            errors = {}
            for cell, server in suspects:
                # Cells on one node may fail alike, so the first and the last must both fail before the server is blamed.
                for sender in dict.fromkeys(working[:1] + working[-1:] or [cell]):
                    failure = self._send_alone(sender, server)
                    if not all(one.alive for one in cells) or self._pool.has_lost_a_server():
                        return True
                    if failure is None:
                        break
                if failure is not None:
                    errors[server.number] = failure
            if len(errors) == len(self._pool.engines()):
                if self.cells.version:  # They have accepted weights before, so new processes may do so again.
                    raise NoLiveEngines(f"no server accepts the weights any more ({first_line(error)})") from error
                return False
            for number, failure in errors.items():
                self._pool.drop(number, failure)
            for cell in failing if working and not errors else ():
                self.cells.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, f"sending weights: {first_line(error)}"))
            return bool(errors or (failing and working))

        repeat_update(send, has_died, isolate, f"weight version {self._version + 1}")

    def update_weights(self) -> None:
        """Send the weights to all live servers, and retry if a cell or a server dies meanwhile.

        Raises:
            NoLiveCells: No trainer cell is left.
            NoLiveEngines: No server is left.
            RuntimeError: The update keeps failing although nothing dies.
        """
        if self.args.debug_train_only:
            return
        with _TRAINERS:
            if self.run not in _POOLS:
                _POOLS[self.run] = self._pool
                self._pool.watch(self._rescue)
            self._update()
            self.run.begin(self.next_rollout)

    def _update(self) -> None:
        self._send_weights()
        self._version += 1
        self._has_trained = False
        self.cells.version = self._version
        self._pool.end_update(self._version)

    def _rescue(self) -> None:
        """Give weights to new servers in the middle of a rollout, whose requests wait meanwhile."""
        control = self._pool.control
        with _TRAINERS, contextlib.suppress(NoLiveEngines):  # The script notices a dead manager itself.
            if not control.begin_rescue():
                return
            logger.warning("No rollout server has the weights, so the trainers send them again.")
            failure = ""
            version = self._version
            try:
                if not self._has_trained:  # The same weights keep their version.
                    self._version -= 1
                self._update()
            except Exception as error:
                self._version = max(self._version, version)  # The next weights must not reuse a version.
                logger.exception("The trainers could not send their weights")
                failure = f"all rollout servers have died, and new ones got no weights ({first_line(error)})"
            control.end_rescue(failure)

    def async_train(self, *arguments: Any, **options: Any) -> list[Any]:
        with _TRAINERS:
            if pool := _POOLS.get(self.run):
                pool.log_events()  # The check of a rollout's weight versions comes before its samples.
            self._has_trained = True
            return super().async_train(*arguments, **options)

    def save_model(self, rollout_id: int, force_sync: bool = False) -> list[object]:
        with _TRAINERS:
            return super().save_model(rollout_id, force_sync)

    def _all(self, name: str, *arguments: object, **options: object) -> list[object]:
        with _TRAINERS:
            return super()._all(name, *arguments, **options)

    def export_hf(self, rollout_id: int, path: str) -> None:
        with _TRAINERS:
            super().export_hf(rollout_id, path)

    def _end(self) -> None:
        if pool := _POOLS.pop(self.run, None):
            pool.close()
        super()._end()
        if pool:
            pool.threads.join(self.timeouts.kill_s)
