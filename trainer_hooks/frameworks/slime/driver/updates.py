"""Trainer cells that send weights to supervised servers, at the training script's request or after all servers died."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any

import ray

from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.frameworks.driver.cell_group import FrameworkCells
from trainer_hooks.frameworks.driver.live_groups import live_groups
from trainer_hooks.frameworks.driver.lost_evaluation import lost_evaluation, require_time
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.driver.scheduled_saves import ROLLOUT
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.frameworks.seam.settings import training_roles
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.slime.driver.pool import ServerPool
from trainer_hooks.frameworks.slime.driver.weight_update import Assignment, Sent, WeightUpdate
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)


class UpdatingCells(FrameworkCells):
    """Trainer cells with weight updates. A subclass provides the framework's way of sending weights in `_send`."""

    _create_update: Callable[..., WeightUpdate] = WeightUpdate
    #: Whether the weights have changed since the last update.
    _has_trained = False

    @functools.cached_property
    def _pool(self) -> ServerPool:
        return ServerPool(self.args, self._manager, self.run.slots, self.run.log, self.run.relocation)

    def _send(self, version: int, assigned: Assignment) -> Sent:
        """The `Sender` of these cells."""
        raise NotImplementedError

    @functools.cached_property
    def _update(self) -> WeightUpdate:
        pairing = Pairing(self.size, view(self.args).colocate)
        return self._create_update(self.args, self.run, self.cells, self._pool, pairing, self._send)

    def update_weights(self) -> None:
        """Send the weights to all live servers. See `WeightUpdate.send` for the errors."""
        if view(self.args).debug_train_only:
            return require_time(self.args, self.next_rollout)
        with self.run.trainers, self.run.timed("update"):
            if is_first := self.run.pool is None:
                self.run.pool = self._pool
                self._pool.watch(self._rescue, self._is_state_lost)
            self._update.send(self.next_rollout)
            self._has_trained = False
            self.run.begin(self.next_rollout)
        if is_first and (rollout := lost_evaluation(self.args, self.run.log.recovered, self.next_rollout)) is not None:
            deadline.require("evaluation")
            self.evaluate(rollout)
        require_time(self.args, self.next_rollout, is_start=is_first)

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

    def async_train(
        self, rollout_id: int, rollout_data_ref: object, external_data: Sequence[ray.ObjectRef] | None = None
    ) -> list[ray.ObjectRef]:
        """Train on a rollout, and save a recovery checkpoint if one is due. Return what `train_rollout` returns."""
        with self.run.trainers:
            if self.run.pool:
                self.run.pool.log_events()  # The log must list a rollout's weight versions before its samples.
            self._has_trained = True
            listener.defer(ROLLOUT)
            with self.run.timed("train"):
                values = self.train_rollout(rollout_id, rollout_data_ref, external_data)
                roles = training_roles(self.args, rollout_id)
                if all(group.trained == rollout_id for role, group in live_groups.items() if role in roles):
                    listener.allow(ROLLOUT)
            self.save_for_recovery(rollout_id)
            return values

    def fetch(self, rollout_data_ref: Any) -> Batch:
        """Fetch the batch from the rollout manager, which has normally stored its samples already."""
        batch: Batch = ray.get(rollout_data_ref[0].inner, timeout=self.timeouts.progress_s)
        return batch

    def take_gpus_from_servers(self) -> None:
        """Kill colocated servers and their rollout manager to free the trainer's GPU memory."""
        if self._manager is None or not view(self.args).colocate or view(self.args).debug_train_only:
            return
        if self.run.stopped_after in ("train", "save"):  # The script has not woken the servers yet.
            return
        if self.run.pool is not None:
            self.run.pool.close()
        ray.kill(self._manager, no_restart=True)
        time.sleep(self.timeouts.kill_s)  # Only the manager knew the servers' processes.

    def set_rollout_manager(self, rollout_manager: Any) -> list[object] | None:
        self._manager = rollout_manager
        return self.call_all("set_rollout_manager", rollout_manager)

    def _end(self) -> None:
        if pool := self.run.pool:
            self.run.pool = None
            pool.finish()
        super()._end()
        if pool:
            pool.threads.join(self.timeouts.kill_s)
