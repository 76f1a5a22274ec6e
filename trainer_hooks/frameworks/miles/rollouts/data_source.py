"""Miles' data source with a buffer that a checkpoint holds. Miles alone cannot resume a run that has a buffer."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from miles.rollout.data_source import LegacyRolloutDataSourceWithBuffer, RolloutDataSource

from trainer_hooks.failures import optional_file
from trainer_hooks.frameworks.checkpoints.open_samples import KeepsOpenSamples, write_open_samples
from trainer_hooks.frameworks.checkpoints.retention import delete_unused_open_samples
from trainer_hooks.frameworks.miles.hooks import PluginConfig, all_options
from trainer_hooks.migrations.position_folders import OPEN_SAMPLES, migrate_sample


class SourceWithOpenSamples(KeepsOpenSamples, LegacyRolloutDataSourceWithBuffer):
    """Keeps the open samples in its folder of `rollout/N`, which Miles publishes and the driver deletes as a whole."""

    config_class = PluginConfig

    def __init__(self, given: Any) -> None:
        super().__init__(all_options(given))

    def save(self, directory: Any) -> None:
        RolloutDataSource.save(self, directory)
        if self.buffer:
            write_open_samples(directory / OPEN_SAMPLES, self.open_samples(directory))
        with optional_file(Path(self.args.save)):  # Those of an earlier release lie outside the folders.
            delete_unused_open_samples(self.args, sys.maxsize, ())

    def load(self, directory: Any = None) -> None:
        RolloutDataSource.load(self, directory)
        self.restore(directory / OPEN_SAMPLES, int(directory.parent.name))
        self.buffer: list[list[Any]] = [list(map(migrate_sample, group)) for group in self.buffer]
