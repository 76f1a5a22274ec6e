"""Seeded walks over saves, kills, failed writes, rollbacks, interrupted launches, changed options and moves."""

import contextlib
import random
import re
from collections import Counter
from pathlib import Path

import pytest
import ray
from saving_runs import STEPS, Killed, Script, is_periodic, rollouts_in, weights_in

from megatron_rollout.config import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import path_of, tracked
from trainer_hooks.log import read_events

LAUNCHES = 14
SEEDS = range(6)


class Walk(Script):
    """Knows from the stand-in's writes, and not from the log, what must be on the disk."""

    def __init__(self, root, seed):
        self.rng = random.Random(seed)
        super().__init__(root, use_critic=self.rng.random() < 0.5, save_hf="exports")
        self.root = root
        self.roles = ("actor", "critic") if self.options["use_critic"] else ("actor",)
        self.counts = Counter()
        #: The weights of every checkpoint of the present history that was ever complete, by role and rollout.
        self.complete = {}
        #: The weights of the checkpoints that must stay for good, and the script's latest, by (directory, rollout).
        self.kept, self.latest = {}, {}
        #: The script's own saves in this launch, and the complete checkpoints that it has not asked for.
        self.asked, self.unasked = set(), set()
        self.origin = -1
        self.steps_used = set()
        self.in_cells = True
        self.fault, self.points_left, self.wanted = None, 0, None
        self.change_options()

    def change_options(self):
        interval = self.rng.choice((1, 2, 3))
        self.options |= dict(
            save_interval=interval,
            save_retain_interval=self.rng.choice((None, interval, 2 * interval, 4 * interval)),
            recovery_save_interval=self.rng.choice((None, 1, 1, 2)),
            async_save=self.rng.random() < 0.6,
        )
        self.requested = {rollout for rollout in range(100) if self.rng.random() < 0.1}

    @property
    def points(self):
        return {rollout for _, rollout in self.complete if all((role, rollout) in self.complete for role in self.roles)}

    def directory(self, role):
        return self.options["save"] + "_critic" * (role == "critic")

    def on_disk(self):
        return {mark.parent for mark in self.root.glob("save*/iter_*/metadata.json")}

    # The stand-in's hooks.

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
        return has_failed

    def after_load(self, first):
        self.has_loaded = True
        assert first - 1 == (max(self.points, default=-1) if self.wanted is None else self.wanted)
        for role, trainer in self.trainers.items():
            assert trainer.weights == self.complete.get((role, first - 1), []), "it has loaded another history"
            assert [one[:2] for one in trainer.weights] == [(n, step) for n in range(first) for step in range(STEPS)]
        self.complete = {key: weights for key, weights in self.complete.items() if key[1] < first}
        self.latest = {key: weights for key, weights in self.latest.items() if key[1] < first}
        self.asked = set()

    def _save_position(self, args, rollout, prompts):
        """A checkpoint that a restore has made void may be overwritten once the run has reached it again."""
        super()._save_position(args, rollout, prompts)
        for role in self.roles if self.in_cells else ():
            if (role, rollout) not in self.asked:
                self.kept.pop((self.directory(role), rollout), None)

    def before_script_save(self, trainer, rollout):
        self.asked.add((trainer.role, rollout))
        self.unasked.discard((trainer.args.save, rollout))
        if weights_in(trainer.args.save, rollout) == trainer.weights:  # A save for recovery becomes the script's.
            self.counts["adopted"] += 1
            self.note_script_checkpoint((trainer.args.save, rollout), list(trainer.weights))

    def before_write(self, trainer, rollout):
        assert not self.in_cells or weights_in(trainer.args.save, rollout) is None, "a mix would count as complete"
        for known in (self.kept, self.latest):
            known.pop((trainer.args.save, rollout), None)
        self.unasked.discard((trainer.args.save, rollout))

    def after_write(self, trainer, rollout, weights):
        assert len(weights) == STEPS * (rollout + 1), "half a rollout is saved"
        self.complete[trainer.role, rollout] = weights
        place = trainer.args.save, rollout
        if (trainer.role, rollout) in self.asked or is_periodic(rollout, self.options["save_interval"], None, None):
            self.note_script_checkpoint(place, weights)
        else:
            self.unasked.add(place)

    def note_script_checkpoint(self, place, weights):
        directory, rollout = place
        retain, interval = self.options["save_retain_interval"], self.options["save_interval"]
        self.latest = {key: one for key, one in self.latest.items() if key[0] != directory} | {place: weights}
        is_evaluated = self.in_cells and retain and retain > interval and (rollout + 1) % retain == 0
        if not retain or rollout % retain == 0 or is_evaluated:
            self.kept[place] = weights

    @contextlib.contextmanager
    def ending(self, error):
        if isinstance(error, AssertionError):
            raise error
        self.run.pruner.finish()
        before = self.on_disk()
        yield
        self.run.pruner.finish()
        assert before <= self.on_disk(), "the last save has deleted a checkpoint"

    # The moves.

    def launch(self, more="", interrupts=False):
        self.fault = self.rng.choice((None, Killed, Killed, KeyError, ray.exceptions.ActorDiedError))
        self.points_left = self.rng.randrange(30)
        if interrupts:
            self.fault, self.points_left = Killed, self.rng.randrange(len(self.roles) + 1)
        self.has_loaded, self.exports = False, []
        before = {path: path.read_bytes() for path in self.root.glob("save*/*.txt")}, self.on_disk()
        try:
            self.run_in_cells(self.rng.randint(2, 6), more)
        except (Killed, KeyError, ray.exceptions.ActorDiedError):
            assert self.fault is None, "that was not the injected error"
        except ConfigError as error:
            if remedy := re.search(r"to roll back this run, pass --load (\S+?)(_critic)?\. ", str(error)):
                return self.launch_with_load(remedy[1], more, interrupts)
            assert not self.points  # One role has a checkpoint, and the other has none yet.
            self.move(new_run=True)
        if not self.has_loaded:
            assert before == ({path: path.read_bytes() for path in self.root.glob("save*/*.txt")}, self.on_disk())
        interval = self.options["save_interval"]
        assert all(one in self.requested or is_periodic(one, interval, None, None) for one in self.exports)

    def launch_with_load(self, directory, more, interrupts):
        """A rollback may be refused only if the framework alone would load other weights than this run's."""
        given = self.options["load"]
        assert any(
            weights_in(given + "_critic" * (role == "critic"), self.wanted) != self.complete[role, self.wanted]
            for role in self.roles
        )
        assert directory != given, "the remedy does not help"
        self.options["load"] = directory
        self.launch(more, interrupts)
        self.options["load"] = given

    def roll_back(self):
        """Half of the rollbacks are interrupted."""
        places = [path for path in self.on_disk() if "critic" not in str(path.parent)]
        there = {
            rollout
            for rollout in self.points - self.steps_used
            for path in places
            if rollout > self.origin
            and path.name == path_of("", rollout).name
            and all(
                weights_in(str(path.parent) + "_critic" * (role == "critic"), rollout) == self.complete[role, rollout]
                for role in self.roles
            )
        }
        if there:
            self.wanted = self.rng.choice(sorted(there))
            self.steps_used.add(self.wanted)
            self.launch(f"--ckpt-step {self.wanted}", interrupts=self.rng.random() < 0.5)
            self.counts["rollbacks" if self.has_loaded else "interrupted rollbacks"] += 1
            self.wanted = None

    def move(self, new_run=False):
        self.options["save"] = f"{self.root}/save{self.launches}"
        if new_run:
            self.options |= dict(output_dir=f"{self.root}/output{self.launches}", load=self.options["save"])
            self.complete = {}
        elif self.origin < 0 and self.rng.random() < 0.5:  # Scripts name one directory twice, or the initial model.
            self.options["load"] = self.options["save"]
        self.counts["moves"] += 1

    def leave_and_return(self):
        newest = max(self.points, default=None)
        if newest is None or any(tracked(self.directory(role)) != newest for role in self.roles):
            return
        if any(weights_in(self.directory(role), newest) != self.complete[role, newest] for role in self.roles):
            return
        self.in_cells, self.fault = False, None
        self.options |= dict(load=self.options["save"], output_dir=f"{self.root}/output{self.launches}")
        self.run_alone(self.rng.randint(1, 5))
        self.in_cells, self.origin, self.unasked = True, max(self.points), set()
        self.counts["runs alone"] += 1

    def check_files(self):
        for (directory, rollout), weights in (self.kept | self.latest).items():
            assert weights_in(directory, rollout) == weights, f"the checkpoint {rollout} in {directory} is gone"

    def finish(self):
        """A calm launch leaves no checkpoint that the script has not asked for, except the newest."""
        self.fault, self.requested = None, set()
        self.options["num_rollout"] = max(self.points, default=-1) + 5
        self.launch_calmly()
        for directory, rollout in self.unasked:
            if directory in map(self.directory, self.roles) and rollout < self.options["num_rollout"]:
                assert rollout not in rollouts_in(directory)
        events = read_events(Path(self.options["output_dir"], "events.jsonl"))
        self.counts["deletions"] += sum(event.kind == "checkpoint_deleted" for event in events)

    def launch_calmly(self):
        try:
            self.run_in_cells(10)
        except ConfigError:
            assert not self.points
            self.move(new_run=True)
            self.run_in_cells(10)


def walk(root, seed):
    run = Walk(root, seed)
    for _ in range(LAUNCHES):
        moves = run.change_options, run.roll_back, run.move, run.leave_and_return, lambda: None
        run.rng.choices(moves, (3, 3, 1, 1, 3))[0]()
        run.check_files()
        run.launch()
        run.check_files()
    run.finish()
    run.check_files()
    return run.counts


def test_no_kept_checkpoint_disappears_and_every_resume_finds_the_newest(tmp_path):
    counts = Counter()
    for seed in SEEDS:
        try:
            counts += walk(tmp_path / str(seed), seed)
        except BaseException as error:
            error.add_note(f"The seed is {seed}.")
            raise
    met = "failed writes", "rollbacks", "interrupted rollbacks", "moves", "runs alone", "adopted", "deletions"
    faults = ("Killed", "write"), ("Killed", "complete"), ("KeyError", "generate"), ("ActorDiedError", "train")
    assert all(counts[name] >= 1 for name in (*met, *faults)), counts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1000, 1060))
def test_further_seeds(tmp_path, seed):
    assert walk(tmp_path, seed)
