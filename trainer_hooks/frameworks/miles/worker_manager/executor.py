"""The rollout executor for trainer cells, for the Miles versions whose worker manager imports it by name."""

from argparse import Namespace
from collections.abc import Sequence
from typing import Any

from miles.ray.rollout import rollout_executor
from miles.utils.data import RolloutDataPack

from trainer_hooks.frameworks.checkpoints.data_position import with_early_position
from trainer_hooks.frameworks.miles.store import store_samples_separately
from trainer_hooks.frameworks.rollouts.episodes import record_episodes
from trainer_hooks.frameworks.rollouts.generation_time import GenerationTimer
from trainer_hooks.frameworks.rollouts.staleness import VersionCheck


class _CheckedPack(RolloutDataPack):
    """Miles' `RolloutDataPack`, plus the fields of the rollout's events, which the trainer cells write to the event log."""

    weight_versions: dict[str, Any] | None = None
    generation_ended: dict[str, Any] | None = None


class RolloutExecutor(with_early_position(rollout_executor.RolloutExecutor)):  # type: ignore[misc]
    """Miles' executor, which here checks weight versions, stores each sample and leaves the split to the driver."""

    def __init__(self, *, args: Namespace, **providers: object) -> None:
        store_samples_separately(args)
        super().__init__(args=args, **providers)
        self._versions = VersionCheck(
            args,
            serves_frozen_models=bool(args.sglang_config),
            versions_of=lambda sample: [span.version for span in sample.all_weight_version_spans],
        )
        self._checked: dict[int, dict[str, object]] = {}
        self._timed: dict[int, dict[str, object]] = {}
        self._has_generated = False

    async def get(self, rollout_id: int, trainer_model_id: str | None = None) -> RolloutDataPack:
        pack = await super().get(rollout_id, trainer_model_id)
        checked = self._checked.pop(rollout_id, None)
        return _CheckedPack(**dict(pack), weight_versions=checked, generation_ended=self._timed.pop(rollout_id, None))

    async def _get_rollout_data(self, rollout_id: int, trainer_model_id: str | None = None) -> Sequence[Any]:
        first = self._weight_versions_of_model_id.get(trainer_model_id)
        timer = GenerationTimer(self.args, rollout_id)
        rollout: Sequence[Any] = await super()._get_rollout_data(rollout_id, trainer_model_id=trainer_model_id)
        if first is not None:
            self._timed[rollout_id] = timer.ended(rollout[0])
            last = self._weight_versions_of_model_id[trainer_model_id]
            # Miles does not say when it restarts a server, so any rollout but the first may follow a restart.
            self._checked[rollout_id] = self._versions.check(rollout[0], first, last, has_restarted=self._has_generated)
        self._has_generated = True
        record_episodes(self.args, rollout_id, rollout[0])
        return rollout
