"""A randomized stateful test of saves and resumes, beside a twin that runs the framework alone.

It draws kills, failed writes, rollbacks, changed options, new, copied and restored directories, reused output directories,
second stages from rollout 0, launches without cells, custom data sources and LoRA. Set SAVE_WALK_SEEDS=FIRST:END for
other seeds in the slow test.
"""

import contextlib
import os
import random
import shutil
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import ray
from framework_twin import Twin
from saving_runs import STEPS, CannotLoad, Killed, Script, is_periodic, rollouts_in, weights_file, weights_in

from megatron_rollout.config import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import is_complete, position_file, tracked
from trainer_hooks.log import read_events

LAUNCHES = 12
SEEDS = range(8)


@dataclass
class Record:
    """What the test knows of the run in one --output-dir, from the fake trainer's writes and not from the log."""

    #: The load options of its first command, besides --load.
    options: str = ""
    #: The weights of every checkpoint of its present history that it has completed, by role and rollout.
    complete: dict = field(default_factory=dict)
    #: The weights of the recovery checkpoints that it should delete, by directory and rollout.
    temporary: dict = field(default_factory=dict)
    #: The weights of every checkpoint that it has ever completed, also of those that it has rolled back.
    written: list = field(default_factory=list)
    steps_used: set = field(default_factory=set)
    #: The --save of each of its launches.
    saves: set = field(default_factory=set)
    #: The rollout after which it began, and the weights of each role then.
    origin: tuple = None


class Walk(Script):
    def __init__(self, root, seed):
        self.rng = random.Random(seed)
        has_lora = self.rng.random() < 0.2
        super().__init__(root, use_critic=not has_lora and self.rng.random() < 0.5, lora_rank=has_lora, save_hf="hf")
        if self.rng.random() < 0.2:
            self.options["data_source_path"] = "custom.Source"
        root.mkdir(exist_ok=True)
        self.root, self.twin = root, Twin(root)
        self.roles = ("actor", "critic") if self.options["use_critic"] else ("actor",)
        self.counts = Counter(lora=has_lora)
        self.records = {self.options["output_dir"]: Record()}
        self.saves, self.backups = [self.options["save"]], []
        #: Whether the user has changed the files or the directories, so that the next launch may be refused.
        self.is_disturbed = False
        #: The rollout and the launch of each requested save whose dataset position the script has yet to save.
        self.late_positions = set()
        self.in_cells = True
        self.fault, self.points_left, self.wanted = None, 0, None
        self.change_options()

    @property
    def record(self):
        return self.records[self.options["output_dir"]]

    @property
    def points(self):
        complete = self.record.complete
        return {rollout for _, rollout in complete if all((role, rollout) in complete for role in self.roles)}

    def directories(self, save=None):
        return {role: (save or self.options["save"]) + "_critic" * (role == "critic") for role in self.roles}

    def has_point(self, save, rollout):
        """Return whether `save` holds the present run's checkpoints of a rollout."""
        return all(
            is_complete(path, rollout) and weights_in(path, rollout) == self.record.complete.get((role, rollout))
            for role, path in self.directories(save).items()
        )

    def files(self):
        """Return the size and the modification time of each file. Opening an event log sets its time."""
        folders = (entry.path for entry in os.scandir(self.root) if entry.name != "twin")
        paths = (f"{folder}/{name}" for top in folders for folder, _, names in os.walk(top) for name in names)
        stats = {path: os.stat(path) for path in paths}
        return {path: (stat.st_size, path.endswith(".jsonl") or stat.st_mtime_ns) for path, stat in stats.items()}

    def complete_checkpoints(self):
        return {(path, n) for path in self.directories().values() for n in rollouts_in(path) if is_complete(path, n)}

    def is_scripts(self, role, rollout):
        interval, rollouts = self.options["save_interval"], self.options["num_rollout"]
        return (role, rollout) in self.asked or is_periodic(rollout, interval, None, rollouts)

    # The fake trainer's hooks.

    def point(self, name):
        where = {Killed: ("launch", "generate", "train", "write", "complete")}.get(self.fault, ("generate", "train"))
        if self.fault and name in where:
            self.points_left -= 1
            if self.points_left < 0:
                fault, self.fault = self.fault, None
                self.counts[fault.__name__, name] += 1
                raise fault()

    def has_write_ended(self):
        return self.rng.random() < 0.6

    def has_write_failed(self):
        has_failed = self.in_cells and self.rng.random() < 0.15
        self.counts["failed writes"] += has_failed
        self.has_failed_write |= has_failed
        return has_failed

    def after_load(self, first, position_launch):
        self.has_loaded, self.asked, self.has_failed_write = True, set(), False
        for directory in self.directories().values():
            if tracked(directory) != self.tracked_before[directory]:
                self.twin.note_rewind(directory)
            if self.wanted is None:
                self.twin.rewind(directory)
        if self.in_cells:
            self.check_resume(first, position_launch)

    def check_resume(self, first, position_launch):
        record = self.record
        weights = {role: trainer.weights for role, trainer in self.trainers.items()}
        if not self.is_disturbed and self.points:
            assert first - 1 == (max(self.points) if self.wanted is None else self.wanted)
        if self.points and (first - 1, weights) != record.origin:
            assert weights == {role: record.complete.get((role, first - 1)) for role in weights}, "another history"
            *_, launch = weights["actor"][-1]
            is_late = (first - 1, launch) in self.late_positions  # The framework alone has the same gap.
            assert self.is_disturbed or is_late or position_launch == launch, "another launch's dataset position"
            save, latest = self.options["save"], self.tracked_before[self.options["save"]]
            if self.options["load"] == save and self.wanted is None and latest is not None:
                # The framework alone would go on from this checkpoint, and so would overwrite none before it.
                assert weights_in(save, latest) in (None, *record.written, record.origin[1]["actor"]), (
                    "--load is overruled"
                )
        else:
            assert self.is_disturbed or record.origin in (None, (first - 1, weights)), "another origin"
            record.origin = first - 1, weights
        record.saves.add(self.options["save"])
        record.complete = {key: weights for key, weights in record.complete.items() if key[1] < first}
        self.is_disturbed = False

    def on_script_position(self, rollout, position):
        self.twin.save_position(self.options["save"], rollout, position)
        self.late_positions.discard((rollout, self.launches))

    def before_script_save(self, trainer, rollout):
        self.asked.add((trainer.role, rollout))
        position = position_file(self.options["save"], rollout)
        is_early = position.exists() and position.read_text().endswith(f" {self.launches}")
        if not (is_early or is_periodic(rollout, self.options["save_interval"], None, None)):
            self.late_positions.add((rollout, self.launches))
        self.record.temporary.pop((trainer.args.save, rollout), None)
        self.twin.begin_save(trainer.args.save, rollout)
        if is_complete(trainer.args.save, rollout) and weights_in(trainer.args.save, rollout) == trainer.weights:
            self.counts["adopted"] += 1
            self.twin.finish_save(trainer.args.save, rollout, self.options)

    def before_write(self, trainer, rollout):
        assert not (self.in_cells and is_complete(trainer.args.save, rollout)), "a mix would count as complete"
        if self.is_scripts(trainer.role, rollout):
            self.twin.begin_save(trainer.args.save, rollout)

    def after_write(self, trainer, rollout, weights):
        assert len(weights) % STEPS == 0, "half a rollout is saved"
        if self.in_cells:
            self.record.complete[trainer.role, rollout] = weights
            self.record.written.append(weights)
        if self.is_scripts(trainer.role, rollout):
            self.twin.finish_save(trainer.args.save, rollout, self.options)
            return
        self.counts["recovery saves"] += 1
        self.twin.note_recovery_save(trainer.args.save, rollout)
        if not self.has_failed_write:  # Otherwise it may make up for a script checkpoint.
            self.record.temporary[trainer.args.save, rollout] = weights

    @contextlib.contextmanager
    def ending(self, error):
        if isinstance(error, AssertionError):
            raise error
        self.run.pruner.finish()
        before = self.complete_checkpoints()
        yield
        self.run.pruner.finish()
        assert before <= self.complete_checkpoints(), "the last save has deleted a checkpoint"

    # The launches.

    def launch(self, more="", interrupts=False, rollouts=None):
        """Launch in cells, with a random fault unless `rollouts` is given. After a refusal, begin a new run."""
        self.fault = self.rng.choice((None, Killed, Killed, KeyError, ray.exceptions.ActorDiedError))
        self.points_left = self.rng.randrange(30)
        if interrupts:
            self.fault, self.points_left = Killed, self.rng.randrange(len(self.roles) + 1)
        if rollouts:
            self.fault = None
        self.has_loaded, self.exports = False, []
        self.tracked_before = {path: tracked(path) for path in self.directories().values()}
        before, directories = self.files(), self.directories().values()
        try:
            self.run_in_cells(rollouts or self.rng.randint(2, 6), f"{self.record.options} {more}")
        except (Killed, KeyError, ray.exceptions.ActorDiedError):
            assert self.fault is None, "that was not the injected error"
        except CannotLoad:
            assert not self.points
            self.new_run(*[self.new_directory()] * 2)
        except ConfigError:
            # A backup that only an earlier --load has named is unknown to the run.
            known = {*self.record.saves, self.options["load"]}
            is_reachable = self.points and any(self.has_point(save, max(self.points)) for save in known)
            assert self.is_disturbed or not is_reachable, "a run whose checkpoint is the latest was refused"
            assert self.files() == before, "a refused launch has changed files"
            self.counts["refusals"] += 1
            self.new_run(self.options["save"], self.rng.choice((self.options["save"], self.new_directory())))
        if not self.has_loaded:
            saved = {path: state for path, state in before.items() if not path.endswith(".jsonl")}
            assert saved.items() <= self.files().items(), "a launch has changed --save before it had loaded"
        interval, end = self.options["save_interval"], self.options["num_rollout"]
        assert all(number in self.requested or is_periodic(number, interval, None, end) for number in self.exports)
        self.counts["compared files"] += self.twin.check(directories)

    def launch_alone(self, more=""):
        self.in_cells, self.fault = False, None
        self.tracked_before = {path: tracked(path) for path in self.directories().values()}
        self.run_alone(self.rng.randint(1, 5), more)
        self.in_cells, self.is_disturbed = True, True
        self.counts["runs alone"] += 1
        self.twin.check(self.directories().values())

    def new_directory(self):
        self.saves.append(f"{self.root}/save{len(self.saves)}")
        return self.saves[-1]

    def new_run(self, load, save, options=""):
        self.options |= dict(output_dir=f"{self.root}/output{len(self.records)}", save=save)
        self.options["load"] = load if self.is_loadable(load) else "initial"
        self.records[self.options["output_dir"]] = Record(options)
        self.is_disturbed = False

    def is_loadable(self, save):
        """Return whether the framework alone could go on from `save`, or would start there from the initial model."""
        latest = tracked(save)
        paths = self.directories(save).values()
        if any(tracked(path) != latest for path in paths):
            return False
        return latest is None or all(is_complete(p, latest) for p in paths) and position_file(save, latest).exists()

    # The user's moves. Each is followed by a launch.

    def change_options(self):
        interval = self.rng.choice((1, 2, 3, 5))
        self.options |= dict(
            save_interval=interval,
            save_retain_interval=self.rng.choice((None, interval, interval, 2 * interval, 4 * interval)),
            recovery_save_interval=self.rng.choice((None, 1, 1, 2)),
            async_save=not self.options["lora_rank"] and self.rng.random() < 0.6,
        )
        self.requested = {rollout for rollout in range(100) if self.rng.random() < 0.1}

    def roll_back(self):
        """Half of the rollbacks are interrupted. The user names the checkpoint's directory in --load.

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
            self.launch(words, interrupts=self.rng.random() < 0.5)
            self.counts["rollbacks" if self.has_loaded else "interrupted rollbacks"] += 1
            self.wanted = None
            if directory not in self.record.saves:  # Only that --load has led to this backup.
                self.is_disturbed = True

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
            for path in self.directories(original).values():
                shutil.rmtree(path, ignore_errors=True)
                shutil.rmtree(self.twin.of(path), ignore_errors=True)
        if is_lost and self.rng.random() < 0.4:
            self.copy(backup, original)
            backup = original
        self.options |= dict(load=backup, save=backup)
        self.is_disturbed = True
        self.counts["restores"] += 1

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
            self.launch(rollouts=5)  # The script saves within so many, even if all recovery saves are skipped.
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
        run.reuse_directories: 2, run.back_up: 4, run.restore: 3, lambda: None: 4,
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
    results = "failed writes", "adopted", "deletions", "refusals", "recovery saves", "compared files"
    faults = ("Killed", "write"), ("Killed", "complete"), ("KeyError", "generate"), ("ActorDiedError", "train")
    assert all(counts[name] >= 1 for name in (*moves, *results, *faults)), counts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(*map(int, os.environ.get("SAVE_WALK_SEEDS", "1000:1060").split(":"))))
def test_further_seeds(tmp_path, seed):
    assert walk(tmp_path, seed, launches=LAUNCHES - seed % 8)
