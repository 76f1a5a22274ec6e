"""A `saving_runs.Script` with random faults, whose every load and save is checked against the framework alone.

`frameworks/test_save_walk.py` adds what the user does between the launches.
"""

import contextlib
import os
import random
from collections import Counter
from dataclasses import dataclass, field

import ray
from framework_twin import Twin
from saving_runs import STEPS, CannotLoad, Killed, Script, is_periodic, rollouts_in, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.heartbeat import HEARTBEAT_FILE
from trainer_hooks.frameworks.checkpoints.directories import is_complete, path_of, position_file
from trainer_hooks.runs.folders import tracked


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
    #: The --save in which it has last completed each rollout's checkpoint.
    saved_in: dict = field(default_factory=dict)
    steps_used: set = field(default_factory=set)
    #: The --save of each of its launches.
    saves: set = field(default_factory=set)
    #: The rollout after which it began, and the weights of each role then.
    origin: tuple = None


class CheckedScript(Script):
    def __init__(self, root, seed):
        self.rng = random.Random(seed)
        has_lora = self.rng.random() < 0.2
        super().__init__(root, use_critic=not has_lora and self.rng.random() < 0.5, lora_rank=has_lora, save_hf="hf")
        self.has_custom_source = self.rng.random() < 0.2
        if self.has_custom_source:
            self.options["data_source_path"] = "custom.rollout.data_source.Source"
        root.mkdir(exist_ok=True)
        self.root, self.twin = root, Twin(root)
        self.roles = ("actor", "critic") if self.options["use_critic"] else ("actor",)
        self.counts = Counter(lora=has_lora)
        self.records = {self.options["output_dir"]: Record()}
        self.saves = [self.options["save"]]
        #: Whether the user has changed the files or the directories, so that the next launch may be refused.
        self.is_disturbed = self.has_edited_tracker = False
        #: The rollouts whose checkpoints the user has removed since the last load.
        self.hidden = set()
        #: The rollout and the launch of each requested save whose dataset position the script has yet to save.
        self.late_positions = set()
        self.in_cells = True
        self.fault, self.points_left, self.wanted = None, 0, None

    @property
    def record(self):
        return self.records[self.options["output_dir"]]

    @property
    def points(self):
        complete = self.record.complete
        return {rollout for _, rollout in complete if all((role, rollout) in complete for role in self.roles)}

    @property
    def newest(self):
        return max(self.points - self.hidden, default=None)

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
        stats = {path: os.lstat(path) for path in paths}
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
                fault, self.fault, self.failed_in = self.fault, None, name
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
        #: The rollouts whose numbers were free for a recovery save, the saves that have begun, and the last trained rollout.
        self.free, self.begun, self.trained = set(), set(), None
        for directory in self.directories().values():
            self.counts["moved aside"] += self.twin.follow_moves(directory)
            # The framework alone cannot resume beside a role that is ahead, or from a removed checkpoint, without this edit.
            if tracked(directory) != self.tracked_before[directory]:
                self.twin.follow_tracker(directory)
        if self.in_cells:
            self.check_choice(first - 1)
            self.check_resume(first, position_launch)

    def check_choice(self, rollout):
        """Assert that each role has loaded what the twin has chosen, or that the manual describes the difference."""
        for role, trainer in self.trainers.items():
            difference = self.difference(role, trainer.weights, rollout)
            assert difference, f"the {role} resumes after {rollout}, where the framework alone would not"
            self.counts[difference] += 1

    def difference(self, role, weights, rollout):
        """Return why a role may have loaded `weights`, or None if it should not have."""
        from_load, from_save = self.choices[role]
        if weights == from_load:
            return "same choice"
        if self.wanted is not None:  # The critic's --load need not name the directory of that checkpoint.
            return "critic follows the rollback" if role == "critic" and rollout == self.wanted else None
        logged = self.record.origin[0] if self.record.origin and not self.points else self.newest
        if (self.is_disturbed or self.has_edited_tracker) and rollout == logged:
            return "the log decides, and not the tracker file"
        if rollout == self.newest and not self.has_point(self.options["save"], rollout):
            return "its last checkpoint is in an earlier --save"
        is_in_place = self.options["load"] == self.options["save"]
        if from_save is None:
            return "latest checkpoint is gone"
        if from_save == []:
            return "--save is empty"
        if from_save[: len(weights)] == weights and self.is_one_role_behind:
            return "other role is behind"
        if not is_in_place and weights[: len(from_save)] == from_save:
            return "run is ahead of --load"
        if not is_in_place and from_save not in self.record.written:
            return "--save already held checkpoints"
        return None

    def check_resume(self, first, position_launch):
        record = self.record
        weights = {role: trainer.weights for role, trainer in self.trainers.items()}
        if not self.is_disturbed and self.points:
            assert first - 1 == (self.newest if self.wanted is None else self.wanted)
        if self.points and (first - 1, weights) != record.origin:
            assert weights == {role: record.complete.get((role, first - 1)) for role in weights}, "another history"
            *_, launch = weights["actor"][-1]
            is_late = (first - 1, launch) in self.late_positions  # The framework alone has the same gap.
            assert self.is_disturbed or is_late or position_launch == launch, "another launch's dataset position"
        else:
            assert self.is_disturbed or record.origin in (None, (first - 1, weights)), "another origin"
            record.origin = first - 1, weights
        record.saves.add(self.options["save"])
        self.has_edited_tracker = False
        record.complete = {key: weights for key, weights in record.complete.items() if key[1] < first}
        self.is_disturbed, self.hidden = False, set()

    def before_generation(self, rollout):
        for directory in self.directories().values():
            temporary = self.record.temporary.get((directory, rollout))
            is_temporary = temporary is not None and temporary == weights_in(directory, rollout)
            if path_of(directory, rollout).exists() and not is_temporary:
                return
        self.free.add(rollout)

    def after_training(self, rollout):
        self.trained, interval = rollout, self.options["recovery_save_interval"]
        is_due = is_periodic(rollout, interval, None, None) and not self.is_scripts("actor", rollout)
        if self.in_cells and is_due and rollout in self.free:
            assert all((role, rollout) in self.begun for role in self.roles), (
                f"the recovery save of {rollout} is skipped"
            )
            self.counts["due saves"] += 1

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
        self.begun.add((trainer.role, rollout))
        if self.is_scripts(trainer.role, rollout):
            self.twin.begin_save(trainer.args.save, rollout)

    def after_write(self, trainer, rollout, weights):
        assert len(weights) % STEPS == 0, "half a rollout is saved"
        if self.in_cells:
            self.record.complete[trainer.role, rollout] = weights
            self.record.written.append(weights)
            self.record.saved_in[rollout] = self.options["save"]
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
        is_between_rollouts = isinstance(error, ray.exceptions.ActorDiedError) and self.failed_in == "generate"
        if is_between_rollouts and self.trained in self.free and not self.has_custom_source:
            assert self.trained in self.points, f"the save of {self.trained} before the restart is skipped"
            self.counts["saves before a restart"] += 1

    # The launches.

    def launch(self, more="", interrupts=False, rollouts=None):
        """Launch in cells, with a random fault unless `rollouts` is given. After a refusal, begin a new run."""
        self.fault = self.rng.choice((None, Killed, Killed, KeyError, ray.exceptions.ActorDiedError))
        self.points_left = self.rng.randrange(30)
        if interrupts:
            self.fault, self.points_left = Killed, self.rng.randrange(len(self.roles) + 1)
        if rollouts is None:
            rollouts = self.rng.randint(2, 6)
        else:
            self.fault = None
        self.has_loaded, self.exports = False, []
        self.tracked_before = {path: tracked(path) for path in self.directories().values()}
        self.let_twin_choose(more)
        before, directories = self.files(), self.directories().values()
        try:
            self.run_in_cells(rollouts, f"{self.record.options} {more}")
        except (Killed, KeyError, ray.exceptions.ActorDiedError):
            assert self.fault is None, "that was not the injected error"
        except CannotLoad:
            assert not self.points, "the run has chosen a checkpoint that cannot be loaded"
            self.new_run(*[self.new_directory()] * 2)
        except ConfigError:
            # A backup that only an earlier --load has named is unknown to the run.
            known = {*self.record.saves, self.options["load"]}
            is_reachable = self.newest is not None and any(self.has_point(save, self.newest) for save in known)
            assert self.is_disturbed or not is_reachable, "a run whose checkpoint is the latest was refused"
            assert self.files() == before, "a refused launch has changed files"
            self.counts["refusals"] += 1
            saves = [self.new_directory(), *[self.options["save"]] * (self.record.origin is not None)]
            self.new_run(self.options["save"], self.rng.choice(saves))
        if not self.has_loaded:
            saved = {path: state for path, state in before.items() if not path.endswith((".jsonl", HEARTBEAT_FILE))}
            assert saved.items() <= self.files().items(), "a launch has changed --save before it had loaded"
        interval, end = self.options["save_interval"], self.options["num_rollout"]
        assert all(number in self.requested or is_periodic(number, interval, None, end) for number in self.exports)
        self.counts["compared files"] += self.twin.check(directories)

    def let_twin_choose(self, more):
        """Note what the framework alone would load for each role: with this command, and with its --save as --load."""
        args = self.parse(more)
        loads = {"actor": args.load, "critic": args.critic_load}
        self.choices = {
            role: (self.twin.choose(loads[role], args.ckpt_step), self.twin.choose(save))
            for role, save in self.directories().items()
        }
        latest = {(tracked(save), bool(self.twin.choose(save))) for save in self.directories().values()}
        self.is_one_role_behind = len(latest) > 1

    def launch_alone(self, more=""):
        self.in_cells, self.fault = False, None
        self.tracked_before = {path: tracked(path) for path in self.directories().values()}
        for directory in self.directories().values():  # A rollback in cells has moved the tracker file for good.
            self.twin.follow_tracker(directory)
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
        self.is_disturbed, self.hidden = False, set()

    def is_loadable(self, save):
        """Return whether the framework alone could go on from `save`, or would start there from the initial model."""
        latest = tracked(save)
        paths = self.directories(save).values()
        if any(tracked(path) != latest for path in paths):
            return False
        return latest is None or all(is_complete(p, latest) for p in paths) and position_file(save, latest).exists()
