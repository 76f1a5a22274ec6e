"""The files that the framework alone would have after the same sequence of launches as a `saving_runs.Script`.

The twin repeats only the script's own saves, in a parallel tree, and lets Megatron's code delete its checkpoints. It
knows nothing of markers, identities or the event log.
"""

import shutil
from pathlib import Path

from megatron_retention import finish_save
from saving_runs import rollouts_in, weights_file

from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of, position_file, tracked

_REWOUND = "rewound"


class Twin:
    """Its methods take the real run's directories, which must lie directly in `root`."""

    def __init__(self, root):
        self._twin_root = root / "twin"
        #: For the contents of each recovery checkpoint, what the twin's tracker file named when that was saved.
        self._tracked_then = {}

    def of(self, directory):
        return self._twin_root / Path(directory).name

    def begin_save(self, directory, rollout):
        """The script's save has begun, so whatever had its number is lost."""
        (path_of(self.of(directory), rollout) / "weights").unlink(missing_ok=True)

    def finish_save(self, directory, rollout, args):
        """The script's save is complete. `args` are the command line's options."""
        path_of(self.of(directory), rollout).mkdir(parents=True, exist_ok=True)
        shutil.copyfile(weights_file(directory, rollout), path_of(self.of(directory), rollout) / "weights")
        (self.of(directory) / _REWOUND).unlink(missing_ok=True)
        if not args["lora_rank"]:  # Miles saves an adapter without Megatron's code.
            finish_save(self.of(directory), rollout, args["save_retain_interval"])

    def save_position(self, directory, rollout, position):
        position_file(self.of(directory), rollout).parent.mkdir(parents=True, exist_ok=True)
        position_file(self.of(directory), rollout).write_text(position)

    def note_recovery_save(self, directory, rollout):
        self._tracked_then[weights_file(directory, rollout).read_bytes()] = tracked(self.of(directory))

    def note_rewind(self, directory):
        """A resume has moved the real tracker file back. The framework alone can do the same only in two ways.

        One is --ckpt-step. Once that option is gone, the user has to edit the tracker file, which `rewind` does.
        """
        rollout = tracked(directory)
        # The twin has a recovery checkpoint too if the script has adopted it.
        if rollout is not None and not self._has_same(directory, rollout):
            rollout = self._tracked_then.get(weights_file(directory, rollout).read_bytes(), rollout)
        self.of(directory).mkdir(parents=True, exist_ok=True)
        (self.of(directory) / _REWOUND).write_text(str(rollout or 0))

    def _has_same(self, directory, rollout):
        file = path_of(self.of(directory), rollout) / "weights"
        return file.exists() and file.read_bytes() == weights_file(directory, rollout).read_bytes()

    def rewind(self, directory):
        if (self.of(directory) / _REWOUND).exists():
            (self.of(directory) / _REWOUND).replace(self.of(directory) / TRACKER)

    def check(self, directories):
        """Assert that the real run has every checkpoint and dataset position of the twin. Return their number."""
        count = 0
        for real in map(Path, directories):
            twin = self.of(real)
            for rollout in rollouts_in(twin):
                if (expected := path_of(twin, rollout) / "weights").exists():
                    file = weights_file(real, rollout)
                    assert file and file.read_bytes() == expected.read_bytes(), f"{path_of(real, rollout)} is lost"
                    count += 1
            for expected in twin.glob("rollout/*"):
                file = real / "rollout" / expected.name
                assert file.exists() and file.read_text() == expected.read_text(), f"{file} is lost"
                count += 1
        return count
