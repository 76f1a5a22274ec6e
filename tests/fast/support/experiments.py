"""Runs in which the launcher, the saver and the audit are real, and the weights are a list of steps."""

import os
import sys
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
import torch

from trainer_hooks import run_base
from trainer_hooks.audit import audit
from trainer_hooks.cells.quorum import Step
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout
from trainer_hooks.frameworks.checkpoints.load_options import given_load_options
from trainer_hooks.frameworks.checkpoints.role_saver import RoleSaver
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import tracked


@pytest.fixture(autouse=True)
def no_ray(monkeypatch):
    monkeypatch.setattr(run_base, "StoreServer", lambda host: None)
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def write_checkpoint(args, rollout, weights):
    path = path_of(args.save, rollout)
    path.mkdir(parents=True, exist_ok=True)
    torch.save({"args": Namespace(**vars(args)), "weights": weights}, path / "common.pt")
    (path / "metadata.json").write_text("{}")
    track(args.save, rollout)
    for file in (path / "metadata.json", Path(args.save, "latest_checkpointed_iteration.txt")):
        os.utime(file, (4e9, 4e9))  # The file system's clock is too coarse.


def run_baseline(directory, rollouts):
    """Save as the framework does without cells."""
    for rollout in range(rollouts):
        write_checkpoint(Namespace(save=str(directory)), rollout, ["baseline"])


class Killed(Exception):
    pass


class Experiment:
    """`weights` has what the run should hold after each rollout. -1 is the initial model."""

    def __init__(self, root, name, *, in_place=False, **more):
        self.name, self.in_place, self.more = name, in_place, more
        self.output, self.save = root / name, root / "save"
        self.weights = {}

    def options(self, more):
        """Parse as slime does, which replaces the load options if --load has no checkpoint."""
        words = ["train.py", "--load", str(self.save) if self.in_place else "initial", *more.split()]
        args = SimpleNamespace(
            output_dir=str(self.output), save=str(self.save), save_interval=1, no_save_optim=False, no_save_rng=False,
            finetune=False, no_load_optim=False, no_load_rng=False, ckpt_step=None, **self.more,
        )  # fmt: skip
        with mock.patch.object(sys, "argv", words):
            Settings(args).load_options = given = given_load_options()
        vars(args).update(given)
        if tracked(args.load) is None:
            vars(args).update(load="initial", finetune=True, no_load_optim=True, no_load_rng=True)
        return args

    def launch(self, rollouts, killed="", after_check=lambda: None, options=""):
        """Train further rollouts, and return the first one's number. The last can be `killed` around its save."""
        resume._resumed.clear()
        self.args = args = self.options(options)
        resume.prepare_resume(args)
        after_check()
        run = Run(args.output_dir, 1, False, ())
        last = -1 if args.finetune else loaded_rollout(args)
        weights = [] if last < 0 else torch.load(path_of(args.load, last) / "common.pt", weights_only=False)["weights"]
        if not run.history.accepted:
            self.weights = {last: weights}
        self.is_right = weights == self.weights.get(last)

        def save_on_one(*_, **__):
            if killed != "before" or rollout < last + rollouts:
                write_checkpoint(args, rollout, weights)
            if killed and rollout == last + rollouts:
                raise Killed
            return None, []

        with run.log as log:
            cells = SimpleNamespace(role="actor", log=log, version=0, arbiter=run.arbiter, save_on_one=save_on_one)
            saver = RoleSaver(args, cells, pruner=run.pruner)
            run.savers.append(saver)
            run.roll_back(last + 1)
            quorum = run.arbiter.quorum_ids.get("actor", 0) + 1
            log.append("heal", cell=0, incarnation=1, source=None, version=0)
            log.append("quorum", role="actor", quorum_id=quorum, members=[[0, 1]])
            for rollout in range(last + 1, last + 1 + rollouts):
                self._train(run, rollout, quorum)
                weights = self.weights[rollout] = [*weights, (self.name, log.path.stat().st_size)]
                try:
                    saver.save(rollout, force_sync=True)
                except Killed:
                    break
        run.pruner.finish()
        return last + 1

    def _train(self, run, rollout, quorum):
        samples = [f"{rollout}.0"]
        run.log.append("accepted", rollout_id=rollout, samples=samples, roles=["actor"])
        attempt = run.arbiter.begin(Step("actor", rollout, 0), quorum, [0])
        run.log.append("trained", **attempt.to_dict(), cell=0, samples=samples)
        run.arbiter.decide(attempt, {0: ""})
        run.log.append("committed", **attempt.to_dict(), samples=samples)
        run.arbiter.committed["actor"] = (rollout, 0)

    def problems(self):
        return audit(read_events(self.output / "events.jsonl"), unfinished=True).problems
