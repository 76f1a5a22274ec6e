"""Format versions of the files that a run stores.

Increase a version when an earlier release would misread the new files, and add a migration for the old files to
`trainer_hooks.migrations.built_in`. A file without a version was written by release 0.1.0 and counts as format 1.
"""

from __future__ import annotations

#: `run.json` of a checkpoint and the rank files that it lists.
CHECKPOINT_FORMAT = 2
#: `events.jsonl`. Every `run_started` event carries it, because a later release may continue the log.
EVENT_LOG_FORMAT = 2
#: The files in `spill/`.
SPILL_FORMAT = 2
#: The file of the samples that slime or Miles has drawn but not trained. It is saved beside the dataset position.
OPEN_SAMPLES_FORMAT = 2
#: The training state that cells save beside Miles' LoRA adapter.
ADAPTER_STATE_FORMAT = 1
#: The run's settings, which are stored in each rollout dump of slime or Miles.
RUN_SETTINGS_FORMAT = 1


class UnsupportedFormat(ValueError):
    """A file was written by a newer release."""


def check_format(found: object, supported: int, where: object) -> None:
    """Raise `UnsupportedFormat` unless `found` is a version from 1 to `supported`. `where` names the file."""
    if found not in range(1, supported + 1):
        raise UnsupportedFormat(
            f"{where} has format version {found!r}, but this release reads versions 1 to {supported}; "
            "upgrade megatron-rollout to open it"
        )
