"""What the framework alone would load and keep in the same sequence of launches as a `saving_runs.Script`.

The twin chooses its checkpoint by the tracker file and --ckpt-step. It repeats only the script's own saves, in a parallel
tree, and lets Megatron's code delete its checkpoints. It knows nothing of markers, identities or the event log.
"""

import shutil
from pathlib import Path

from megatron_retention import finish_save
from saving_runs import rollouts_in, weights_file, weights_in

from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file
from trainer_hooks.runs.folders import TRACKER, tracked


class Twin:
    """Its methods take the real run's directories, which must lie directly in `root`."""

    def __init__(self, root):
        self._twin_root = root / "twin"
        #: For the contents of each recovery checkpoint, what the twin's tracker file named when that was saved.
        self._tracked_then = {}

    def of(self, directory):
        return self._twin_root / Path(directory).name

    @staticmethod
    def choose(directory, step=None):
        """Return the weights that the framework alone would load from `directory`, or None if the load would fail.

        Without a tracker file, it starts from the initial weights.
        """
        latest = tracked(directory)
        if latest is None:
            return []
        return weights_in(directory, latest if step is None else step)

    def begin_save(self, directory, rollout):
        """The script's save has begun, so whatever had its number is lost."""
        (path_of(self.of(directory), rollout) / "weights").unlink(missing_ok=True)

    def finish_save(self, directory, rollout, args):
        """The script's save is complete. `args` are the command line's options."""
        path_of(self.of(directory), rollout).mkdir(parents=True, exist_ok=True)
        shutil.copyfile(weights_file(directory, rollout), path_of(self.of(directory), rollout) / "weights")
        if not args["lora_rank"]:  # Miles saves an adapter without Megatron's code.
            finish_save(self.of(directory), rollout, args["save_retain_interval"])

    def save_position(self, directory, rollout, position):
        position_file(self.of(directory), rollout).parent.mkdir(parents=True, exist_ok=True)
        position_file(self.of(directory), rollout).write_text(position)

    def note_recovery_save(self, directory, rollout):
        self._tracked_then[weights_file(directory, rollout).read_bytes()] = tracked(self.of(directory))

    def follow_tracker(self, directory):
        """The twin's user edits its tracker file to name the state that the real one names."""
        rollout = tracked(directory)
        # The twin has a recovery checkpoint too if the script has adopted it.
        if rollout is not None and not self.has_same(directory, rollout):
            rollout = self._tracked_then.get(weights_file(directory, rollout).read_bytes(), rollout)
        self.of(directory).mkdir(parents=True, exist_ok=True)
        (self.of(directory) / TRACKER).write_text(str(rollout or 0))

    def follow_moves(self, directory):
        """Forget the checkpoints that a resume has moved aside, if they are unchanged. Return their number."""
        count = 0
        for aside in Path(directory).glob("abandoned-*"):
            for rollout in rollouts_in(aside):
                file, moved = path_of(self.of(directory), rollout) / "weights", weights_file(aside, rollout)
                is_gone = not path_of(directory, rollout).exists()
                if is_gone and file.exists() and moved and file.read_bytes() == moved.read_bytes():
                    (file.parent.unlink if file.parent.is_symlink() else file.unlink)()
                    count += 1
        return count

    def has_same(self, directory, rollout):
        file = path_of(self.of(directory), rollout) / "weights"
        return file.exists() and file.read_bytes() == weights_file(directory, rollout).read_bytes()

    def check(self, directories):
        """Assert that the real run has every checkpoint of the twin, with its dataset position. Return the files' number."""
        count = 0
        for real in map(Path, directories):
            twin = self.of(real)
            for rollout in rollouts_in(twin):
                if (expected := path_of(twin, rollout) / "weights").exists():
                    file = weights_file(real, rollout)
                    assert file and file.read_bytes() == expected.read_bytes(), f"{path_of(real, rollout)} is lost"
                    count += 1
            for expected in twin.glob("rollout/*"):
                if not (path_of(twin, int(expected.stem.rpartition("_")[2])) / "weights").exists():
                    expected.unlink()  # Nothing can load a position without its checkpoint.
                    continue
                file = real / "rollout" / expected.name
                assert file.exists() and file.read_text() == expected.read_text(), f"{file} is lost"
                count += 1
        return count
