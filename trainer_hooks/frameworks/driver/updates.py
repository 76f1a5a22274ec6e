"""Trainer cells that send weights to supervised servers, at the training script's request or after all servers died."""

from __future__ import annotations

import contextlib
import functools
import logging
from typing import Any

import ray

from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.driver.lost_evaluation import lost_evaluation
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.driver.pool import ServerPool
from trainer_hooks.frameworks.driver.weight_update import Sender, WeightUpdate
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.server_losses import NoLiveEngines

logger = logging.getLogger(__name__)


class UpdatingCells(FrameworkCells):
    """Trainer cells with weight updates. A subclass provides the framework's way of sending weights in `_sender`."""

    _update_class = WeightUpdate
    #: Whether the weights have changed since the last update.
    _has_trained = False

    @functools.cached_property
    def _pool(self) -> ServerPool:
        return ServerPool(self.args, self._manager, self.run.slots, self.run.log, self.run.relocation)

    def _sender(self) -> Sender:
        raise NotImplementedError

    @functools.cached_property
    def _update(self) -> WeightUpdate:
        pairing = Pairing(self.size, view(self.args).colocate)
        return self._update_class(self.args, self.run, self.cells, self._pool, pairing, self._sender())

    def update_weights(self) -> None:
        """Send the weights to all live servers. See `WeightUpdate.send` for the errors."""
        if view(self.args).debug_train_only:
            return
        with self.run.trainers, self.run.timed("update"):
            if is_first := self.run.pool is None:
                self.run.pool = self._pool
                self._pool.watch(self._rescue, self._is_state_lost)
            self._update.send(self.next_rollout)
            self._has_trained = False
            self.run.begin(self.next_rollout)
        if is_first and (rollout := lost_evaluation(self.args, self.run.log.recovered, self.next_rollout)) is not None:
            self.evaluate(rollout)

    def evaluate(self, rollout_id: int) -> None:
        """Evaluate right after a weight update. Like the script's own call, this ends if the manager dies or hangs."""
        if view(self.args).offload_rollout:
            ray.get(self._manager.onload_kv.remote(early=True))
        ray.get(self._manager.eval.remote(rollout_id))

    def _rescue(self) -> None:
        """Send an emergency weight update to restarted servers during a rollout, because no server has the weights.

        The rollout's requests wait meanwhile.
        """
        control = self._pool.control
        with self.run.trainers, contextlib.suppress(NoLiveEngines):  # The script notices a dead manager itself.
            if not control.begin_rescue():
                return
            logger.warning("No rollout server has the weights, so the trainers send them again.")
            failure = ""
            try:
                self._update.send(self.next_rollout, same_weights=not self._has_trained)
                self._has_trained = False
            except KeyboardInterrupt:  # The main thread waits for the trainers, in order to save.
                failure = "the run is being stopped"
            except Exception as error:
                logger.exception("The trainers could not send their weights")
                failure = f"all rollout servers have died, and new ones got no weights ({first_line(error)})"
            control.end_rescue(failure)

    def async_train(self, *arguments: Any, **options: Any) -> list[Any]:
        with self.run.trainers:
            if self.run.pool:
                self.run.pool.log_events()  # The log must list a rollout's weight versions before its samples.
            self._has_trained = True
            return super().async_train(*arguments, **options)

    def _end(self) -> None:
        if pool := self.run.pool:
            self.run.pool = None
            pool.finish()
        super()._end()
        if pool:
            pool.threads.join(self.timeouts.kill_s)
