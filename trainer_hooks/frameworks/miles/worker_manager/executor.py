"""The rollout executor for trainer cells, for the Miles versions whose worker manager imports it by name."""

from typing import Any

from miles.ray.rollout import rollout_executor

from trainer_hooks.frameworks.data_position import with_early_position
from trainer_hooks.frameworks.miles.store import store_samples_separately


class RolloutExecutor(with_early_position(rollout_executor.RolloutExecutor)):  # type: ignore[misc]
    """Miles' executor, which here stores each sample separately and leaves the split to the driver."""

    def __init__(self, *, args: Any, **providers: Any) -> None:
        store_samples_separately(args)
        super().__init__(args=args, **providers)
