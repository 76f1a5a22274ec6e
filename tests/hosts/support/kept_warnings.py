"""A data source for --data-source-path that writes the rollout manager's warnings to a file."""

import logging
from pathlib import Path

from framework_modules import data_source_module


class SourceThatKeepsWarnings(data_source_module().RolloutDataSourceWithBuffer):
    """The testbed does not pass on the output of the rollout manager."""

    def __init__(self, args):
        logging.getLogger("trainer_hooks").addHandler(logging.FileHandler(Path(args.output_dir).parent / "warnings"))
        super().__init__(args)
