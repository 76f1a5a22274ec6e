"""A training script with its saves, for the framework alone and in cells. The weights are a list of steps.

The launcher's resume, the cell group's saves, the ranks' `save_model`, the early dataset position, the pruner, the last
save and Megatron's deletion are real. `Trainer` is a fake of the framework's actor, and
`tests/hosts/checkpoints/test_kept_checkpoints.py` compares it with the real one.
"""

import contextlib
import sys
from argparse import Namespace
from copy import copy
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import ray
import torch
from fake_framework import MILES
from megatron_retention import finish_save

from trainer_hooks import run_base
from trainer_hooks.cells.quorum import Step
from trainer_hooks.frameworks.checkpoints import adapters, load_options, resume, retention
from trainer_hooks.frameworks.checkpoints.directories import path_of, position_file, track
from trainer_hooks.frameworks.checkpoints.identity import resumed_rollout
from trainer_hooks.frameworks.checkpoints.load_options import given_load_options
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.driver import cell_group
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.rank import saving, state
from trainer_hooks.frameworks.restart import last_save
from trainer_hooks.frameworks.seam.settings import SETTINGS, Settings
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.rollouts.early_position import with_early_position
from trainer_hooks.runs.directory import RunDirectory
from trainer_hooks.runs.folders import tracked

#: The optimizer steps of a rollout.
STEPS = 2
_ADAPTER = "adapter/adapter_megatron_rank0.pt"
DEFAULTS = dict(
    save_interval=2, save_retain_interval=None, recovery_save_interval=None, async_save=False, save_hf=None,
    use_critic=False, num_critic_only_steps=0, num_rollout=1000, num_epoch=None, no_save_optim=False, no_save_rng=False,
    finetune=False, no_load_optim=False, no_load_rng=False, ckpt_step=None, start_rollout_id=None, ref_load="initial",
    ref_ckpt_step=None, rollout_global_dataset=True, data_source_path="slime.data.data_source.RolloutDataSource",
    lora_rank=0,
)  # fmt: skip


class Killed(BaseException):
    """The whole job is gone."""


class CannotLoad(Exception):
    """The checkpoint that --load names is incomplete."""


def rollouts_in(directory):
    return sorted(int(path.name[5:]) for path in Path(directory).glob("iter_*"))


def weights_file(directory, rollout):
    """Return None unless the framework alone could load the checkpoint."""
    path = path_of(directory, rollout)
    if (path / _ADAPTER).exists():
        return path / _ADAPTER
    return path / "common.pt" if (path / "metadata.json").exists() else None


def weights_in(directory, rollout):
    file = weights_file(directory, rollout)
    return file and torch.load(file, weights_only=False)["weights"]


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
        if self.weights is None:
            raise CannotLoad(f"the {role} loads the incomplete checkpoint {self.loaded}")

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
        file = path / (_ADAPTER if self.args.lora_rank else "common.pt")
        file.parent.mkdir(parents=True, exist_ok=True)
        self.script.point("write")
        options = Namespace(**{name: getattr(self.args, name, None) for name in (SETTINGS, "save", "save_hf")})
        torch.save({"args": options, "weights": self.weights}, file)
        if not self.args.lora_rank:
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
        if not self.args.lora_rank:
            (path_of(self.args.save, rollout) / "metadata.json").write_text("{}")
            finish_save(self.args.save, rollout, self.args.save_retain_interval)
        elif isinstance(self, _Rank):  # Miles alone saves an adapter without Megatron's code.
            with mock.patch.object(adapters, "layout_of", lambda *_: {}):
                adapters.write_manifest(path_of(self.args.save, rollout), self.args, [])
            track(self.args.save, rollout)
        self.script.after_write(self, rollout, weights)
        self.script.point("complete")
        return ""


class _Rank(state.StatefulRank, Trainer):
    __init__ = Trainer.__init__
    _active_model_tag = "actor"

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
            with mock.patch.object(saving, "finalize_write", self._rank.finalize_write):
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

    async_train = UpdatingCells.async_train
    take_gpus_from_servers = UpdatingCells.take_gpus_from_servers

    def train_rollout(self, rollout, prompts, _):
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


class _Manager:
    """The rollout manager and its data source. A position holds the next prompt and the launch that has saved it."""

    def __init__(self, script, args):
        self.script, self.args, self.data_source, self.prompts = script, args, self, 0

    def _get_rollout_data(self, rollout_id):
        self.prompts += 1

    def position(self):
        return f"{self.prompts} {self.script.launches}"

    def save(self, rollout_id):
        position_file(self.args.save, rollout_id).parent.mkdir(parents=True, exist_ok=True)
        position_file(self.args.save, rollout_id).write_text(self.position())

    def load(self, rollout_id):
        """Return the launch that has saved the position. The frameworks ignore a missing file."""
        file = position_file(self.args.load, rollout_id)
        self.prompts, launch = map(int, file.read_text().split()) if file.exists() else (0, None)
        return launch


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
        words = ["train.py", "--load", args.load, "--critic-load", f"{args.load}_critic", *more.split()]
        with mock.patch.object(sys, "argv", words):
            Settings(args).load_options = given = given_load_options()
            critic_load = load_options.given("--critic-load")[-1]
        vars(args).update(given, critic_load=critic_load, critic_save=f"{args.save}_critic")
        if tracked(args.load) is None:
            vars(args).update(load="initial", critic_load="initial", finetune=True, no_load_optim=True)
        return args

    def _roles(self, args):
        return {"actor": copy(args)} | ({"critic": MILES.role_options(args, "critic")} if args.use_critic else {})

    def run_alone(self, rollouts, more=""):
        self.launches += 1
        args = self.parse(more)
        args.finetune |= bool(args.lora_rank)  # Miles alone finds no adapter through --load.
        self.trainers = {role: Trainer(self, role, own) for role, own in self._roles(args).items()}

        def train(rollout, prompts):
            for trainer in self.trainers.values():
                trainer.weights = [*trainer.weights, *((prompts, step, self.launches) for step in range(STEPS))]

        self._loop(args, rollouts, train, self.trainers, _Manager(self, args))

    def run_in_cells(self, rollouts, more=""):
        """Raises Killed, or the error that a point has injected."""
        self.launches += 1
        args = self.parse(more)
        with _without_cluster(), contextlib.ExitStack() as stack:
            resume.prepare_resume(args)
            self.point("launch")
            self.run = run = Run(args.output_dir, 1, False, ())
            stack.enter_context(run.log)
            stack.callback(run._heartbeat.stop)  # It would end with the driver's process.
            stack.callback(run.pruner.finish)
            groups = {}
            for role, own in self._roles(args).items():
                groups[role] = _Cells(self, role, own, run)
                self.point("launch")
            self.trainers = {role: group.trainer for role, group in groups.items()}
            run.roll_back(self._first_rollout(args))

            def train(rollout, prompts):
                for group in reversed(groups.values()):
                    group.async_train(rollout, prompts)
                    run.pruner.finish()

            try:
                self._loop(args, rollouts, train, groups, with_early_position(_Manager)(self, args))
            except Exception as error:
                with self.ending(error):
                    last_save.save_live_state(error)
                raise

    def _first_rollout(self, args):
        *_, loaded = (trainer.loaded for trainer in self.trainers.values())
        if args.start_rollout_id is not None:
            return args.start_rollout_id
        return 0 if loaded is None else loaded + 1

    def _loop(self, args, rollouts, train, models, manager):
        first = self._first_rollout(args)
        per_epoch = args.num_epoch and args.num_rollout // args.num_epoch
        self.after_load(first, manager.load(first - 1))
        if args.num_epoch:  # The frameworks compute this only after they have started the manager.
            manager.args = Namespace(**vars(args) | {"num_rollout": None})
            manager.get_num_rollout_per_epoch = lambda: per_epoch
        for rollout in range(first, min(first + rollouts, args.num_rollout)):
            self.point("generate")
            self.before_generation(rollout)
            manager._get_rollout_data(rollout)
            is_scheduled = self.saves_after(rollout, args.save_interval, per_epoch, args.num_rollout)
            if is_scheduled and isinstance(models["actor"], _Cells):
                self.on_script_position(rollout, manager.position())
            train(rollout, manager.prompts - 1)
            self.after_training(rollout)
            if is_scheduled or rollout in self.requested:
                for role, model in models.items():
                    self.before_script_save(self.trainers[role], rollout)
                    model.save_model(rollout, force_sync=rollout + 1 == args.num_rollout or rollout in self.requested)
                manager.save(rollout)
                self.on_script_position(rollout, manager.position())

    def point(self, name):
        pass

    def has_write_ended(self):
        return True

    def has_write_failed(self):
        return False

    def after_load(self, first, position_launch):
        pass

    def before_generation(self, rollout):
        pass

    def after_training(self, rollout):
        pass

    def on_script_position(self, rollout, position):
        """The dataset position of one of the script's checkpoints has been saved."""

    def before_script_save(self, trainer, rollout):
        pass

    def before_write(self, trainer, rollout):
        """The framework is about to write this checkpoint."""

    def after_write(self, trainer, rollout, weights):
        pass

    def ending(self, error):
        return contextlib.nullcontext()


@contextlib.contextmanager
def _without_cluster():
    with (
        mock.patch.object(run_base, "StoreServer", lambda host: None),
        mock.patch.object(ray.util, "get_node_ip_address", lambda: "127.0.0.1"),
        mock.patch.object(saving, "dist", SimpleNamespace(get_rank=lambda: 0, get_world_size=lambda: 1)),
        mock.patch("os.fsync", lambda descriptor: None),
        mock.patch.dict(resume._resumed, clear=True),
        mock.patch.object(Run, "current", None),
        mock.patch.dict(cell_group.live_groups, clear=True),
    ):
        yield


@contextlib.contextmanager
def going_back_in_place():
    """Let launches go back past complete checkpoints and leave them where they are, as releases up to 0.7.0 did."""
    real = RunDirectory.last_checkpoint

    def named_checkpoint(run, places, **options):
        if (step := chosen.get("ckpt_step")) is not None:
            run.trained = {rollout: trained for rollout, trained in run.trained.items() if rollout <= step}
        return real(run, places, **options)

    def find_start(args, run, find=resume.find_start):
        chosen.clear()
        chosen.update(Settings(args).load_options)
        return find(args, run)

    chosen = {}
    with (
        mock.patch.object(resume, "find_start", find_start),
        mock.patch.object(RunDirectory, "last_checkpoint", named_checkpoint),
        mock.patch.object(resume, "check_destinations", lambda *_, **__: None),
        mock.patch.object(retention.Pruner, "set_aside_after", lambda *_: False),
    ):
        yield


def abandoned(directory):
    """Return the weights of the checkpoints that resumes have moved aside, by rollout."""
    return {n: weights_in(aside, n) for aside in Path(directory).glob("abandoned-*") for n in rollouts_in(aside)}


def leftovers(root, rollouts, saves_after=is_periodic, **options):
    """Return what the framework alone and cells leave after some rollouts, as (checkpoints by role, exports) for each."""
    found = {}
    for name in ("alone", "cells"):
        script = Script(root / name, saves_after, **options)
        script.run_alone(rollouts) if name == "alone" else script.run_in_cells(rollouts)
        found[name] = {role: rollouts_in(one.args.save) for role, one in script.trainers.items()}, script.exports
    return found["alone"], found["cells"]
