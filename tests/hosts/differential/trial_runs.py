"""Train a trial's job on Transformer Engine's layers, with the framework alone or in trainer cells."""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import forked
import numpy as np
import ray
import torch
from cells import group_of, rollout_data
from drawn_options import BATCH, ROLLOUTS, STEPS, Trial
from framework_modules import framework_module
from inspected_actor import InspectedActor
from installed_framework import installed
from moe_job import make_moe_job
from worlds import Harness, other_models

from megatron_rollout.distributed.ports import bind_socket
from tests.chaos.testbed import job
from trainer_hooks.frameworks.driver.run import run_of
from trainer_hooks.frameworks.launcher import launch
from trainer_hooks.frameworks.launcher.plan import Plan
from trainer_hooks.frameworks.options.args import add_launcher_arguments

State = dict[tuple[str, str], np.ndarray]

_ANSWERS = 3
#: Half of the first step and of the last one, and all of the third.
_EQUAL_GROUPS = (0, 4, 5, 7)
_TIMEOUT_S = 60.0
_LOCAL_LAYERS = "--transformer-impl local --spec tests.chaos.testbed.layers spec"
_WITHOUT_FUSIONS = ("--no-rope-fusion", "--no-bias-swiglu-fusion", "--no-gradient-accumulation-fusion")
# With a smaller epsilon, Adam turns the rounding of a tiny gradient into a whole step.
_COMMON = (
    f"--num-rollout {ROLLOUTS} --rollout-batch-size {STEPS[0] * BATCH // _ANSWERS} --n-samples-per-prompt {_ANSWERS} "
    f"--global-batch-size {BATCH} --adam-eps 1e-3 --data-pad-size-multiplier 1 --attention-softmax-in-fp32"
)
#: These change no result. With the last one, slime alone fails an assertion in its second rollout.
_ONLY_IN_CELLS = ("--async-save", "--colocate", "--skip-zero-advantages", "--overlap-grad-reduce")
#: What every rank would import while it starts.
_PRELOAD = ["trial_runs", "torch._dynamo", "transformers.models.qwen3", "transformers.models.auto.tokenization_auto"]


def with_transformer_engine(directory: Path, *more: str, gpus: int = 1) -> list[str]:
    """Return the testbed's command line, with the layers and fusions that the frameworks use by default."""
    words = " ".join(job.options(directory, gpus=gpus)).replace(_LOCAL_LAYERS, "").split()
    return [*(word for word in words if word not in _WITHOUT_FUSIONS), *more]


@functools.cache
def model_directory(root: Path, model: str, layers: int) -> Path:
    """Make a job with a Megatron checkpoint to start from, as the frameworks' conversion tools write one."""
    for module in _PRELOAD:
        importlib.import_module(module)
    forked.serve_forks_of_this_process()
    directory = make_moe_job(root / f"{model}-{layers}", experts=4 * (model == "moe"), rollouts=0, layers=layers)
    maker = Job(Trial({"model": model, "dtype": "float32"}), directory, directory)
    _save_model(maker, "start")
    return directory


def _save_model(maker: Job, name: str, noise: float = 0.0) -> None:
    empty = "--load", f"{maker.model}/none", "--ref-load", f"{maker.model}/iter_0000000"
    with maker.alone(*empty, "--save", f"{maker.model}/{name}", "--save-interval", "1", "--no-save-optim") as trainer:
        trainer.call("make_model", noise)
        trainer.call("save_model", 0)


@functools.cache
def _teacher(directory: Path, model: str) -> Path:
    """Make a checkpoint that differs from the policy and from the reference model."""
    _save_model(Job(Trial({"model": model, "dtype": "float32"}), directory, directory), "teacher", noise=0.03)
    return directory / "teacher"


def merged(ranks: Sequence[State]) -> State:
    """Join the snapshots of ranks that hold different parts of the model and of the optimizer's state."""
    found: State = {}
    for key, values in (item for rank in ranks for item in rank.items()):
        found[key] = np.where(np.isnan(values), found.get(key, values), values)
    return found


@dataclass
class Alone:
    """The framework without the plugin. A critic's world precedes the actor's."""

    host: Harness
    worlds: list[list[Any]]

    def call(self, name: str, *arguments: object) -> list[Any]:
        """Call a method on all ranks of all roles."""
        calls = [getattr(rank, name).remote(*arguments) for world in self.worlds for rank in world]
        return ray.get(calls, timeout=_TIMEOUT_S)

    def train(self, rollout: int) -> None:
        batch = self.host.batch(rollout, dp_size=self.host.args.data_parallel_size)
        values = [()] * len(self.worlds[0])
        for world in self.worlds:
            calls = [rank.train.remote(rollout, batch, *given) for rank, given in zip(world, values, strict=True)]
            values = [(found,) for found in ray.get(calls, timeout=_TIMEOUT_S)]

    def state(self) -> State:
        return merged(self.call("snapshot"))


@dataclass
class InCells:
    """The framework's train groups as trainer cells. A critic's precedes the actor's."""

    groups: list[Any]

    def train(self, rollout: int) -> None:
        *critics, actor = self.groups
        data = rollout_data(actor, rollout)
        actor.async_train(rollout, data, *(critic.async_train(rollout, data) for critic in critics))
        for group in self.groups:
            group.cells.gather(wait=True)

    def save(self, rollout: int) -> None:
        for group in reversed(self.groups):
            group.save_model(rollout, force_sync=True)

    def states(self) -> list[State]:
        """Return the state of each live cell."""
        by_role = [group.cells.on_all(lambda actor: actor.snapshot.remote(), _TIMEOUT_S) for group in self.groups]
        return [merged([rank for role in by_role for rank in role[cell]]) for cell in sorted(by_role[-1])]


@dataclass
class Job:
    """A trial's job. `model` is from `model_directory`, and `directory` takes its samples, checkpoints and logs."""

    trial: Trial
    model: Path
    directory: Path

    @classmethod
    def make(cls, trial: Trial, root: Path, directory: Path, seed: int = 0) -> Job:
        """Write the samples. Their lengths differ widely, so that shares of equally many tokens are uneven."""
        directory.mkdir(exist_ok=True)
        rng = random.Random(seed)
        for rollout in range(ROLLOUTS):
            samples = []
            for row in range(STEPS[rollout] * BATCH):
                sample = job._sample(rng, sum(STEPS[:rollout]) * BATCH + row)
                masked = trial["samples"] == "some masked" and row % BATCH > 0 and rng.random() < 0.3
                if trial["samples"] == "some without advantage" and sample["index"] // _ANSWERS in _EQUAL_GROUPS:
                    sample["reward"] = 1.0
                samples.append(sample | {"group_index": sample["index"] // _ANSWERS, "remove_sample": masked})
            torch.save({"rollout_id": rollout, "samples": samples}, directory / f"{rollout}.pt")
        return cls(trial, model_directory(root, trial["model"], 2 if trial["layout"] == "pp" else 1), directory)

    def metrics(self, name: str, step_key: str = "train/step") -> list[dict[str, float]]:
        """Return what the runs "alone" or "cells" have logged for each step, or with "rollout/step" for each rollout."""
        rows = map(json.loads, (self.directory / f"{name}.jsonl").read_text().splitlines())
        return [row for row in rows if step_key in row]

    def _parse(self, name: str, gpus: int, more: Sequence[str], add: Any = None) -> Harness:
        given = f"""{_COMMON} --load-debug-rollout-data {self.directory}/{{rollout_id}}.pt
            --ref-load {self.model}/start --load {self.directory}/none""".split()
        if self.trial["teacher"] == "megatron":
            given += ["--opd-teacher-load", str(_teacher(self.model, self.trial["model"]))]
        own = [word for word in self.trial.options if name == "cells" or word not in _ONLY_IN_CELLS]
        options = functools.partial(with_transformer_engine, gpus=gpus)
        with mock.patch.dict(os.environ, TESTBED_BFLOAT16="1" * (self.trial["dtype"] == "bfloat16")):
            host = Harness(self.model, *given, *own, *more, options=options, add=add)
        host.args.metrics_file = f"{self.directory}/{name}.jsonl"
        return host

    def _roles(self, args: Any) -> dict[str, Any]:
        if not args.use_critic:
            return {"actor": args}
        parse = framework_module("utils.arguments").parse_megatron_role_args
        return {role: parse(args, args.megatron_config_path, role=role) for role in ("critic", "actor")}

    def _critic_options(self, **overrides: str) -> list[str]:
        if self.trial["estimator"] != "ppo":
            return []
        path = self.directory / "roles.yaml"
        path.write_text(json.dumps({"megatron": [{"name": "default", "role": "critic", "overrides": overrides}]}))
        return ["--megatron-config-path", str(path)]

    @contextlib.contextmanager
    def alone(self, *more: str, loads_saved: bool = False) -> Iterator[Alone]:
        """Start the framework alone. With `loads_saved`, it loads the checkpoint of the cells."""
        critic = {"load": f"{self.directory}/saved-critic"} if loads_saved else {}
        if loads_saved:
            left_out = [word.replace("save", "load") for word in self.trial.options if word.startswith("--no-save")]
            more = (*more, "--load", f"{self.directory}/saved", *left_out)
        size = self.trial.model_size
        host = self._parse("alone", size, [*more, *self._critic_options(**critic)])
        worlds = []
        with forked.cluster(str(self.directory / "ranks.log")):
            for role, args in self._roles(host.args).items():
                with bind_socket("127.0.0.1") as free:
                    port = free.getsockname()[1]
                start = ray.remote()(InspectedActor).options().remote
                worlds.append([start(size, rank, "127.0.0.1", port) for rank in range(size)])
                calls = [rank.init_alone.remote(args, role) for rank in worlds[-1]]
                ray.get(calls, timeout=_TIMEOUT_S)
            if not args.offload_train:  # slime's `init` then leaves the reference model's weights in the model.
                ray.get([rank._switch_model.remote("actor") for rank in worlds[-1]], timeout=_TIMEOUT_S)
            yield Alone(host, worlds)

    @contextlib.contextmanager
    def in_cells(self, *more: str, actor: type = InspectedActor) -> Iterator[InCells]:
        """Start the cells as the launcher does. The second start resumes the run."""
        cells = int(self.trial["cells"])
        gpus = cells * self.trial.cell_size
        given = f"""--num-trainer-cells {cells} --output-dir {self.directory}/run --heartbeat-misses 120
            --save {self.directory}/saved --save-interval 2 --on-cell-failure {self.trial["after a death"]}""".split()
        given += self._critic_options(save=f"{self.directory}/saved-critic")
        args = self._parse("cells", gpus, [*given, *more], add_launcher_arguments).args
        run_of.cache_clear()
        launch.use_trainer_cells(installed(), args, Plan(""))
        places = (None, list(range(gpus)), list(range(gpus)))
        groups: list[Any] = []
        with forked.cluster(str(self.directory / "ranks.log")):
            try:
                for role, own in reversed(self._roles(args).items()):
                    group = group_of(actor, own, 1, gpus, places, role=role, **other_models(own, role))
                    groups.insert(0, group)
                    group.create(None)
                yield InCells(groups)
            finally:
                for group in groups:
                    if hasattr(group, "cells"):
                        group._end()
                if groups:
                    groups[-1].run.log.close()
