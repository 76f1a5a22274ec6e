"""A training script with its saves, for the framework alone and in cells. The weights are a list of steps.

The launcher's resume, the cell group's saves, the ranks' `save_model`, the pruner and the last save are real. `Trainer`
stands in for the framework's actor and Megatron. `tests/hosts/test_kept_checkpoints.py` compares it with them.
"""

import contextlib
import shutil
from argparse import Namespace
from copy import copy
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import ray
import torch

from trainer_hooks import run_base
from trainer_hooks.cells.quorum import Step
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.directories import TRACKER, path_of, position_file, tracked
from trainer_hooks.frameworks.checkpoints.identity import resumed_rollout
from trainer_hooks.frameworks.checkpoints.load_options import given_load_options
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.checkpoints.roles import miles_critic_options
from trainer_hooks.frameworks.driver import cell_group, last_save
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.rank import state
from trainer_hooks.frameworks.settings import SETTINGS, Settings

#: The optimizer steps of a rollout.
STEPS = 2
DEFAULTS = dict(
    save_interval=2, save_retain_interval=None, recovery_save_interval=None, async_save=False, save_hf=None,
    use_critic=False, num_critic_only_steps=0, num_rollout=1000, num_epoch=None, no_save_optim=False, no_save_rng=False,
    finetune=False, no_load_optim=False, no_load_rng=False, ckpt_step=None, start_rollout_id=None, ref_load="initial",
    ref_ckpt_step=None, rollout_global_dataset=True, data_source_path="slime.rollout.data_source.RolloutDataSource",
)  # fmt: skip


class Killed(BaseException):
    """The whole job is gone."""


def rollouts_in(directory):
    return sorted(int(path.name[5:]) for path in Path(directory).glob("iter_*"))


def weights_in(directory, rollout):
    """Return None unless the checkpoint is complete."""
    path = path_of(directory, rollout)
    return torch.load(path / "common.pt", weights_only=False)["weights"] if (path / "metadata.json").exists() else None


def is_periodic(rollout, interval, per_epoch, rollouts):
    return rollout + 1 == rollouts or any(period and (rollout + 1) % period == 0 for period in (interval, per_epoch))


class Trainer:
    """One role's actor. It tells `script` what it does to the files."""

    keeps_checkpoint = False

    def __init__(self, script, role, args):
        self.script, self.role, self.args = script, role, args
        self._writing = None
        self.loaded = None if args.finetune else args.ckpt_step or tracked(args.load)
        if self.loaded is not None and (chosen := resumed_rollout(args, args.load)) is not None:
            self.loaded = chosen
        self.weights = [] if self.loaded is None else weights_in(args.load, self.loaded)
        assert self.weights is not None, f"the {role} loads the incomplete checkpoint {self.loaded}"

    def save_model(self, rollout_id, force_sync=False):
        self.finalize_write(blocking=True)
        if not self.keeps_checkpoint:
            self._begin(rollout_id)
        if force_sync or not self.args.async_save:
            self.finalize_write(blocking=True)
        if self.args.save_hf and self.role == "actor":
            self.script.exports.append(rollout_id)

    def _begin(self, rollout):
        path = path_of(self.args.save, rollout)
        self.script.before_write(self, rollout)
        path.mkdir(parents=True, exist_ok=True)
        self.script.point("write")
        options = Namespace(**{SETTINGS: getattr(self.args, SETTINGS, None)})
        torch.save({"args": options, "weights": self.weights}, path / "common.pt")
        (path / "__0_0.distcp").write_text("shard")
        self._writing = rollout, self.weights, self.args.async_save
        self.script.point("write")

    def finalize_write(self, *, blocking):
        if self._writing is None or not (blocking or self.script.has_write_ended()):
            return ""
        rollout, weights, in_background = self._writing
        self._writing = None
        if in_background and self.script.has_write_failed():
            return "a writer process has died"
        (path_of(self.args.save, rollout) / "metadata.json").write_text("{}")
        previous = tracked(self.args.save)
        Path(self.args.save, TRACKER).write_text(str(rollout))
        self.script.after_write(self, rollout, weights)
        retain = self.args.save_retain_interval
        if retain and previous and previous != rollout and previous % retain:
            self.script.before_write(self, previous)
            shutil.rmtree(path_of(self.args.save, previous))
        self.script.point("complete")
        return ""


class _Rank(state.StatefulRank, Trainer):
    __init__ = Trainer.__init__

    def _onloaded(self, phase):
        return contextlib.nullcontext()

    phase = _onloaded

    def wake_up(self):
        pass


class _Handle:
    """Calls a rank as Ray would, but at once."""

    def __init__(self, rank):
        self._rank = rank

    def __getattr__(self, name):
        def remote(*arguments, **options):
            with mock.patch.object(state, "finalize_write", self._rank.finalize_write):
                return getattr(self._rank, name)(*arguments, **options)

        return SimpleNamespace(remote=remote)


class _Cells(cell_group.FrameworkCells):
    """A role with one cell of one rank."""

    def __init__(self, script, role, args, run):
        self.script, self.role, self.args, self.run = script, role, args, run
        resume.load_own_checkpoint(args, role)
        self.trainer = _Rank(script, role, Namespace(**vars(args) | {"save_retain_interval": None}))
        cell = SimpleNamespace(alive=True, index=0, actors=[_Handle(self.trainer)])
        self.cells = SimpleNamespace(role=role, log=run.log, version=0, arbiter=run.arbiter)
        self.cells.save_on_one = lambda begin, *_, **__: (cell, begin(cell))
        self.cells.exclude_unreachable = lambda: False
        self.timeouts = SimpleNamespace(progress_s=1.0)
        self.trained = self._last_step = self._manager = None
        self.saver = RoleSaver(args, self.cells, pruner=run.pruner)
        self._quorum = run.arbiter.quorum_ids.get(role, 0) + 1
        run.groups[role] = self.cells
        run.savers.append(self.saver)
        cell_group.live_groups[role] = self

    def has_finite_weights(self):
        return True

    def _train(self, rollout, prompts, _):
        run = self.run
        self._finalize_save(rollout)
        if (rollout, self.role) not in run.accepted:
            samples = [f"{rollout}.{step}" for step in range(STEPS)]
            run.log.append("accepted", rollout_id=rollout, samples=samples, roles=list(run.groups))
            run.accepted.update((rollout, role) for role in run.groups)
        for step in range(STEPS):
            self.script.point("train")
            attempt = run.arbiter.begin(Step(self.role, rollout, step), self._quorum, [0])
            run.arbiter.decide(attempt, {0: ""})
            run.log.append("committed", **attempt.to_dict(), samples=[f"{rollout}.{step}"])
            run.arbiter.committed[self.role] = rollout, step
            self.trainer.weights = [*self.trainer.weights, (prompts, step, self.script.launches)]
        self.trained, self._last_step = rollout, run.arbiter.committed[self.role]


class Script:
    """Does what the frameworks' `train.py` does. A subclass injects faults through the methods at the end.

    Attributes:
        options: Those of the next launch.
        saves_after: The framework's `should_run_periodic_action`.
        requested: The rollouts after which the script also saves on request, as with Miles' --save-trigger-sentinel.
    """

    def __init__(self, root, saves_after=is_periodic, **options):
        self.options = DEFAULTS | dict(output_dir=f"{root}/output", save=f"{root}/save", load=f"{root}/save") | options
        self.saves_after = saves_after
        self.requested = set()
        self.exports = []
        self.launches = 0
        self.trainers = {}

    def parse(self, more=""):
        """The frameworks replace the load options if --load has no checkpoint."""
        args = Namespace(**self.options)
        Settings(args).position_directory = args.save
        words = ["--load", args.load, "--critic-load", f"{args.load}_critic", *more.split()]
        Settings(args).load_options = given = given_load_options(words, args)
        vars(args).update(given["actor"], critic_load=given["critic"]["load"], critic_save=f"{args.save}_critic")
        if tracked(args.load) is None:
            vars(args).update(load="initial", critic_load="initial", finetune=True, no_load_optim=True)
        return args

    def _roles(self, args):
        return {"actor": copy(args)} | ({"critic": miles_critic_options(args)} if args.use_critic else {})

    def run_alone(self, rollouts):
        self.launches += 1
        args = self.parse()
        self.trainers = {role: Trainer(self, role, own) for role, own in self._roles(args).items()}

        def train(rollout, prompts):
            for trainer in self.trainers.values():
                trainer.weights = [*trainer.weights, *((prompts, step, self.launches) for step in range(STEPS))]

        self._loop(args, rollouts, train, self.trainers)

    def run_in_cells(self, rollouts, more=""):
        """Raises Killed, or the error that a point has injected."""
        self.launches += 1
        args = self.parse(more)
        with _without_cluster(), contextlib.ExitStack() as stack:
            resume.prepare_resume(args)
            self.point("launch")
            self.run = run = Run(args.output_dir, 1, False, ())
            stack.enter_context(run.log)
            stack.callback(run.pruner.finish)
            groups = {}
            for role, own in self._roles(args).items():
                groups[role] = _Cells(self, role, own, run)
                self.point("launch")
            self.trainers = {role: group.trainer for role, group in groups.items()}
            run.roll_back(self._first_rollout())

            def train(rollout, prompts):
                self._save_position(args, rollout, prompts)
                for group in reversed(groups.values()):
                    group.async_train(rollout, prompts)
                    run.pruner.finish()

            try:
                self._loop(args, rollouts, train, groups)
            except Exception as error:
                with self.ending(error):
                    last_save.save_live_state(error)
                raise

    def _first_rollout(self):
        (loaded,) = {trainer.loaded for trainer in self.trainers.values()}
        return 0 if loaded is None else loaded + 1

    def _loop(self, args, rollouts, train, models):
        first = self._first_rollout()
        prompts = int(position_file(args.load, first - 1).read_text()) if first else 0
        per_epoch = args.num_epoch and args.num_rollout // args.num_epoch
        self.after_load(first)
        for rollout in range(first, min(first + rollouts, args.num_rollout)):
            self.point("generate")
            train(rollout, prompts)
            if rollout in self.requested or self.saves_after(rollout, args.save_interval, per_epoch, args.num_rollout):
                for role, model in models.items():
                    self.before_script_save(self.trainers[role], rollout)
                    model.save_model(rollout, force_sync=rollout + 1 == args.num_rollout or rollout in self.requested)
                self._save_position(args, rollout, prompts)
            prompts += 1

    def _save_position(self, args, rollout, prompts):
        position_file(args.save, rollout).parent.mkdir(parents=True, exist_ok=True)
        position_file(args.save, rollout).write_text(str(prompts + 1))

    def point(self, name):
        pass

    def has_write_ended(self):
        return True

    def has_write_failed(self):
        return False

    def after_load(self, first):
        pass

    def before_script_save(self, trainer, rollout):
        pass

    def before_write(self, trainer, rollout):
        """The framework is about to overwrite or delete this checkpoint."""

    def after_write(self, trainer, rollout, weights):
        pass

    def ending(self, error):
        return contextlib.nullcontext()


@contextlib.contextmanager
def _without_cluster():
    with (
        mock.patch.object(run_base, "StoreServer", lambda host: None),
        mock.patch.object(ray.util, "get_node_ip_address", lambda: "127.0.0.1"),
        mock.patch.object(state, "dist", SimpleNamespace(get_rank=lambda: 0)),
        mock.patch("os.fsync", lambda descriptor: None),
        mock.patch.dict(resume._resumed, clear=True),
        mock.patch.dict(cell_group.live_groups, clear=True),
    ):
        yield


def leftovers(root, rollouts, saves_after=is_periodic, **options):
    """Return what the framework alone and cells leave after some rollouts, as (checkpoints by role, exports) for each."""
    found = {}
    for name in ("alone", "cells"):
        script = Script(root / name, saves_after, **options)
        script.run_alone(rollouts) if name == "alone" else script.run_in_cells(rollouts)
        found[name] = {role: rollouts_in(one.args.save) for role, one in script.trainers.items()}, script.exports
    return found["alone"], found["cells"]
