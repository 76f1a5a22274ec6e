"""A randomized stateful test of saves and resumes, beside a twin that runs the framework alone.

It draws kills, failed writes, rollbacks as of release 0.7.0 that may be undone, changed options, new, copied and restored
directories, edited tracker files, removed, archived and unmounted checkpoints, reused output directories, second stages from
rollout 0, launches without cells, custom data sources and LoRA.
Set SAVE_WALK_SEEDS=FIRST:END for other seeds in the slow test.
"""

import os
import shutil
from collections import Counter
from pathlib import Path

import pytest
from checked_script import CheckedScript
from saving_runs import going_back_in_place, rollouts_in, weights_file, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints.directories import is_complete, path_of
from trainer_hooks.runs.folders import tracked, tracker_of

LAUNCHES = 12
#: Together, these make every move and every fault, and undo a rollback that a resume would then overwrite.
SEEDS = (*range(10), 13, 22, 23)


class Walk(CheckedScript):
    """Its methods are the user's moves. Each is followed by a launch."""

    def __init__(self, root, seed):
        super().__init__(root, seed)
        self.backups = []
        self.change_options()

    def change_options(self):
        interval = self.rng.choice((1, 2, 3, 5))
        self.options |= dict(
            save_interval=interval,
            save_retain_interval=self.rng.choice((None, interval, interval, 2 * interval, 4 * interval)),
            recovery_save_interval=self.rng.choice((None, 1, 1, 2)),
            async_save=not self.options["lora_rank"] and self.rng.random() < 0.6,
        )
        self.requested = {rollout for rollout in range(100) if self.rng.random() < 0.1}

    @going_back_in_place()
    def roll_back(self):
        """The user names the checkpoint's directory in --load. The job may be interrupted, or requeued before it saves.

        The critic's --load stays, unless --ckpt-step would select a checkpoint there.
        """
        rollouts = sorted(self.points - self.record.steps_used)
        options = [(rollout, save) for rollout in rollouts for save in self.saves if self.has_point(save, rollout)]
        options = [(rollout, save) for rollout, save in options if rollout <= (tracked(save) or 0)]
        if options and not self.is_disturbed:
            self.wanted, directory = self.rng.choice(options)
            self.record.steps_used.add(self.wanted)
            self.is_disturbed = directory != self.options["save"]  # Another run may have saved there since.
            words = f"--load {directory} --ckpt-step {self.wanted}"
            if is_complete(f"{self.options['load']}_critic", self.wanted):
                words += f" --critic-load {directory}_critic"
            if self.rng.random() < 0.4:
                self.change_options()
                self.launch(words, rollouts=0)
                if self.has_loaded:
                    self.launch(words, rollouts=5)
            else:
                self.launch(words, interrupts=self.rng.random() < 0.5)
            self.counts["rollbacks" if self.has_loaded else "interrupted rollbacks"] += 1
            self.wanted = None
            if directory not in self.record.saves:  # Only that --load has led to this backup.
                self.is_disturbed = True

    def undo_rollback(self):
        """The user tries a rollback, perhaps in a new --save, and then returns to the state before it."""
        options, output, save = dict(self.options), self.options["output_dir"], self.options["save"]
        latest = tracked(save)
        how = self.rng.choice(("copy", "tracker file", "new --save"))
        if how == "copy":
            self.backups.append((save, self.new_directory()))
            self.copy(*self.backups[-1])
        elif how == "new --save":
            self.move()
        self.roll_back()
        if self.options["output_dir"] != output:  # The rollback was refused.
            return
        self.options |= dict(load=options["load"], save=save)
        if how == "copy":
            self.remove_directories(save)
            self.copy(self.backups[-1][1], save)
        elif how == "tracker file" and self.is_in_twin(latest):
            self.write_tracker(latest)
        self.is_disturbed = True
        self.counts["undone rollbacks"] += 1

    def is_in_twin(self, rollout):
        """Return whether each role's --save has a checkpoint of `rollout` that the script has saved."""
        paths = self.directories().values()
        return rollout is not None and all(is_complete(p, rollout) and self.twin.has_same(p, rollout) for p in paths)

    def write_tracker(self, rollout):
        for path in self.directories().values():
            if tracked(path) is not None:
                tracker_of(path).write_text(str(rollout))
                self.twin.follow_tracker(path)

    def edit_tracker(self):
        """The user names another of the script's checkpoints, which the run must not follow."""
        if rollouts := list(filter(self.is_in_twin, rollouts_in(self.options["save"]))):
            rollout = self.rng.choice(rollouts)
            self.has_edited_tracker = True
            self.write_tracker(rollout)
            self.counts["edited tracker files"] += 1

    def remove_checkpoint(self):
        """The user frees the disk of the actor's latest checkpoint, and perhaps of the critic's."""
        save = self.options["save"]
        if (latest := tracked(save)) is None or latest not in rollouts_in(save):
            return
        self.hide_after(max((n for n in rollouts_in(save) if n < latest and is_complete(save, n)), default=None))
        for directory in list(self.directories().values())[: self.rng.randint(1, 2)]:
            for path in (path_of(directory, latest), path_of(self.twin.of(directory), latest)):
                if path.is_symlink():
                    path.unlink()
                shutil.rmtree(path, ignore_errors=True)
        self.counts["removed checkpoints"] += 1

    def unmount_checkpoints(self):
        """The run is requeued while the folders of one role's checkpoints are out of sight. Afterwards they return."""
        if self.is_disturbed or self.hidden or self.record.saved_in.get(self.newest) != self.options["save"]:
            return
        if any(self.has_point(other, self.newest) for other in self.saves if other != self.options["save"]):
            return  # The run may go on from that copy.
        directory = self.directories()[self.roles[self.launches % len(self.roles)]]
        away = self.root / "unmounted"
        away.mkdir()
        for rollout in rollouts_in(directory):
            path_of(directory, rollout).rename(path_of(away, rollout))
        before = self.files()
        with pytest.raises(ConfigError):
            self.run_in_cells(1, self.record.options)
        assert self.files() == before, "a refused launch has changed files"
        for rollout in rollouts_in(away):
            path_of(away, rollout).rename(path_of(directory, rollout))
        away.rmdir()
        self.counts["unmounted checkpoints"] += 1

    def hide_after(self, rollout):
        """The run is refused if it had a later checkpoint than `rollout`, and may be for any other."""
        self.hidden = {point for point in self.points if rollout is None or point > rollout}
        self.is_disturbed = True

    def archive_checkpoint(self):
        """The user moves the script's latest checkpoint to other storage, and leaves a symbolic link."""
        save = self.options["save"]
        if rollouts := list(filter(self.is_in_twin, range((tracked(save) or 0) + 1))):
            latest = rollouts[-1]
            archive = Path(f"{self.new_directory()}_archive")
            archive.mkdir()
            for name, path in (("real", path_of(save, latest)), ("twin", path_of(self.twin.of(save), latest))):
                path.symlink_to(path.rename(archive / name))
            self.counts["archived checkpoints"] += 1

    def copy_whole_run(self):
        """The run's directories are copied as by `cp -r`, which gives every file a new time, and keep their names."""
        for directory in filter(os.path.isdir, (self.options["output_dir"], *self.directories().values())):
            original = shutil.move(directory, self.root / "original")
            shutil.copytree(original, directory, symlinks=True, copy_function=shutil.copy)
            shutil.rmtree(original)
        self.counts["copied runs"] += 1

    def move(self):
        """Scripts name one directory twice, or name the initial model in --load."""
        self.options["save"] = self.new_directory()
        if self.points and self.rng.random() < 0.5:
            self.options["load"] = self.options["save"]
        self.counts["moves"] += 1

    def leave_and_return(self):
        """The framework alone goes on, in place or not. The user may forget to change --output-dir afterwards."""
        if self.is_loadable(self.options["save"]):
            self.options |= dict(load=self.options["save"])
            self.options["save"] = self.rng.choice((self.options["save"], self.new_directory()))
            self.launch_alone()
            self.options["load"] = self.options["save"]
            if self.rng.random() < 0.5:
                self.new_run(self.options["save"], self.options["save"])

    def second_stage(self):
        """A new run counts from rollout 0 in the same directory, mostly with other options."""
        self.change_options()
        self.new_run(self.options["save"], self.options["save"], "--start-rollout-id 0")
        self.counts["second stages"] += 1

    def reuse_directories(self):
        """The user returns to an earlier --output-dir or to an earlier --save."""
        if self.rng.random() < 0.5:
            self.options["output_dir"] = self.rng.choice(sorted(self.records))
        else:
            self.options["save"] = self.rng.choice(self.saves)
        self.options["load"] = self.rng.choice((self.options["save"], self.options["load"]))
        self.is_disturbed = True
        self.counts["reuses"] += 1

    def back_up(self):
        """Copy the complete checkpoints into a backup, from which nothing is ever removed."""
        if not self.backups or self.backups[-1][0] != self.options["save"]:
            self.backups.append((self.options["save"], self.new_directory()))
        self.copy(*self.backups[-1])

    def restore(self):
        """The run goes on in its backup, or in a copy of it under the old name. The original may be lost."""
        if not self.backups:
            return
        if self.rng.random() < 0.6:
            self.back_up()
        original, backup = self.backups.pop()
        if is_lost := self.rng.random() < 0.7:
            self.remove_directories(original)
        if is_lost and self.rng.random() < 0.4:
            self.copy(backup, original)
            backup = original
        self.options |= dict(load=backup, save=backup)
        self.is_disturbed = True
        self.counts["restores"] += 1

    def remove_directories(self, save):
        for path in self.directories(save).values():
            shutil.rmtree(path, ignore_errors=True)
            shutil.rmtree(self.twin.of(path), ignore_errors=True)

    def copy(self, source, target):
        copy_file = self.rng.choice((shutil.copy, shutil.copy2))  # The second keeps the file times.
        for origin, copy in zip(self.directories(source).values(), self.directories(target).values(), strict=True):
            torn = [f"iter_{n:07d}" for n in rollouts_in(origin) if not weights_file(origin, n)]
            for pair in ((origin, copy), (self.twin.of(origin), self.twin.of(copy))):
                if os.path.isdir(pair[0]):
                    shutil.copytree(
                        *pair, ignore=shutil.ignore_patterns(*torn), copy_function=copy_file, dirs_exist_ok=True
                    )
            for rollout in rollouts_in(origin):  # What overwrites a checkpoint in the backup does so in the twin's too.
                if (
                    weights_file(origin, rollout)
                    and not (self.twin.of(origin) / f"iter_{rollout:07d}/weights").exists()
                ):
                    self.twin.begin_save(copy, rollout)
            for position in Path(origin).glob("rollout/*.pt"):
                if not (self.twin.of(origin) / "rollout" / position.name).exists():
                    (self.twin.of(copy) / "rollout" / position.name).unlink(missing_ok=True)

    def finish(self):
        """A launch without faults leaves none of the run's recovery checkpoints in its --save, except the newest."""
        self.requested, self.options["async_save"] = set(), False
        for _ in range(3):
            self.launch(rollouts=5)  # The script saves within so many, even without recovery saves.
            if self.has_loaded:
                break
        assert self.has_loaded
        self.twin.check(path for save in self.saves for path in self.directories(save).values())
        for (directory, rollout), weights in self.record.temporary.items():
            if directory in self.directories().values() and rollout != max(self.points):
                assert weights_in(directory, rollout) != weights, f"the recovery checkpoint {rollout} stays"
        for directory in self.records:
            events = read_events(log) if (log := Path(directory, "events.jsonl")).exists() else ()
            self.counts["deletions"] += sum(event.kind == "checkpoint_deleted" for event in events)


def walk(root, seed, launches=LAUNCHES):
    run = Walk(root, seed)
    moves = {
        run.change_options: 6, run.roll_back: 5, run.move: 2, run.leave_and_return: 2, run.second_stage: 2,
        run.reuse_directories: 2, run.back_up: 4, run.restore: 3, run.undo_rollback: 3, run.edit_tracker: 2,
        run.remove_checkpoint: 2, run.archive_checkpoint: 3, run.copy_whole_run: 2, run.unmount_checkpoints: 3,
    }  # fmt: skip
    for _ in range(launches):
        run.rng.choices(list(moves), list(moves.values()))[0]()
        run.launch()
    run.finish()
    return run.counts


def test_the_files_of_the_framework_alone_stay_and_every_resume_finds_the_newest(tmp_path):
    counts = Counter()
    for seed in SEEDS:
        try:
            counts += walk(tmp_path / str(seed), seed)
        except BaseException as error:
            error.add_note(f"The seed is {seed}.")
            raise
    moves = "rollbacks", "interrupted rollbacks", "moves", "runs alone", "second stages", "reuses", "restores", "lora"
    moves += "undone rollbacks", "edited tracker files", "removed checkpoints", "archived checkpoints", "copied runs"
    moves += ("unmounted checkpoints",)
    results = (
        "same choice",
        "due saves",
        "saves before a restart",
        "failed writes",
        "adopted",
        "deletions",
        "moved aside",
        "refusals",
        "recovery saves",
        "compared files",
    )
    faults = ("Killed", "write"), ("Killed", "complete"), ("KeyError", "generate"), ("ActorDiedError", "train")
    assert [name for name in (*moves, *results, *faults) if not counts[name]] == [], counts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(*map(int, os.environ.get("SAVE_WALK_SEEDS", "1000:1060").split(":"))))
def test_further_seeds(tmp_path, seed):
    assert walk(tmp_path, seed, launches=LAUNCHES - seed % 8)
