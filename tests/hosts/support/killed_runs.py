"""A run of the framework's own script with one cell and a slow disk, which is killed at seeded times.

Ray's workers import this module for `generate_rollout` and `slow_down_writes`.
"""

import importlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from framework_runs import LIMIT_S, wait_until

from megatron_rollout.runtime import threads
from megatron_rollout.runtime.ray_utils import process_stat, send_signal
from tests.chaos.testbed.job import ANSWERS, PROMPTS, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.runs.folders import completed

GENERATE_S = 0.7
#: A checkpoint has some hundred items.
ITEM_S = 0.01


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Fail unless the prompts are this rollout's, and return synthetic samples.

    The files `hold-N` and `raise-N` delay or fail rollout N. Each file `nan-N-*` makes a reward NaN in one generation.
    """
    assert data_source.get_samples(PROMPTS)[0][0].index == rollout_id * PROMPTS * ANSWERS
    Path(args.output_dir, "manager").write_text(str(os.getpid()))
    time.sleep(GENERATE_S)
    while Path(args.output_dir, f"hold-{rollout_id}").exists():
        time.sleep(0.1)
    if Path(args.output_dir, f"raise-{rollout_id}").exists():
        raise KeyError("the error of a reward function")
    sample = importlib.import_module(f"{FRAMEWORK}.utils.types").Sample
    saved = torch.load(Path(args.hf_checkpoint).with_name(f"{rollout_id}.pt"), weights_only=False)["samples"]
    if once := next(Path(args.output_dir).glob(f"nan-{rollout_id}-*"), None):
        once.unlink()
        saved[5]["reward"] = float("nan")
    return [list(map(sample.from_dict, saved[first : first + ANSWERS])) for first in range(0, len(saved), ANSWERS)]


def slow_down_writes(args):
    """Make every item of an asynchronous save take time, and leave the rank's process ID in a file.

    While the file `stall` exists, the processes that write wait, and leave a file `writer-PID-PARENT`.
    """
    from megatron.core.dist_checkpointing.strategies import filesystem_async

    Path(args.output_dir, f"rank-{Path(args.save).name}").write_text(str(os.getpid()))
    write = filesystem_async._write_item

    def wrapped(*arguments, **named):
        while Path(args.output_dir, "stall").exists():
            Path(args.output_dir, f"writer-{os.getpid()}-{os.getppid()}").touch()
            time.sleep(0.1)
        time.sleep(ITEM_S)
        return write(*arguments, **named)

    if args.async_save:
        wrapped.__wrapped__ = write  # Megatron reads its signature.
        filesystem_async._write_item = wrapped


@dataclass(frozen=True)
class Kill:
    """`victim` dies `delay_s` after the training of `rollout` has begun or, with a `writer`, that role's write of it."""

    rollout: int
    victim: str
    writer: str
    delay_s: float


def draw_kills(seed, count, roles):
    """Every other kill falls into a write. The first one follows a complete checkpoint."""
    rng = random.Random(seed)
    victims = [*roles, "driver", "manager"] * count
    victims = rng.sample(victims[:count], count)
    return [
        Kill(2 + number, victim, rng.choice(roles), rng.uniform(0, 0.3))
        if number % 2
        else Kill(2 + number, victim, "", rng.uniform(0, 3))
        for number, victim in enumerate(victims)
    ]


class KilledRun:
    """Each of `roles` saves in the folder of its name in `directory`."""

    def __init__(self, job, directory, environment, roles, *more):
        directory.mkdir(exist_ok=True)
        self.directory, self.roles, self.log = directory, roles, directory / "log"
        self._environment = environment
        (job / "prompts.jsonl").write_text('{"prompt": "abc"}\n' * 8)
        own = f"""--num-trainer-cells 1 --debug-train-only --output-dir {directory} --save {directory}/actor
            --prompt-data {job}/prompts.jsonl --input-key prompt --rollout-function-path {__name__}.generate_rollout
            --custom-megatron-init-path {__name__}.slow_down_writes --max-run-restarts 20 --restart-gpu-wait 600"""
        if "critic" in roles:
            critic = {"load": f"{job}/iter_0000000", "save": f"{directory}/critic"}
            (directory / "roles.yaml").write_text(json.dumps({"megatron": [{"role": "critic", "overrides": critic}]}))
            own += f" --advantage-estimator ppo --megatron-config-path {directory}/roles.yaml"
        script = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).with_name("train.py")
        self._command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script]
        self._command += options(job, *own.split(), *more, generates=True)
        self.driver = None

    def start(self, *more):
        with self.log.open("a") as output:
            self.driver = subprocess.Popen([*self._command, *more], env=self._environment, stdout=output, stderr=output)

    def finish(self):
        assert self.driver.wait(LIMIT_S) == 0, self.log.read_text()[-4000:]

    def events(self, kind):
        path = self.directory / "events.jsonl"
        return [event for event in (read_events(path) if path.exists() else ()) if event.kind == kind]

    def complete(self):
        """Return the rollouts whose checkpoints are complete for all roles, by the files alone."""
        return set.intersection(*(set(dict(completed(self.directory / role))) for role in self.roles))

    def hold(self, kills):
        """Keep the run from getting far beyond a kill that is yet to come."""
        for kill in kills:
            (self.directory / f"hold-{kill.rollout + 1}").touch()

    def kill(self, kill):
        """Return the last complete checkpoint at the kill, and whether a write was under way."""
        if kill.writer:
            self.until(lambda: any(path_of(self.directory / kill.writer, kill.rollout).glob("*.distcp")))
        else:
            self.until(lambda: kill.rollout in self._accepted_since_the_last_start())
        time.sleep(kill.delay_s)
        name = "manager" if kill.victim == "manager" else f"rank-{kill.victim}"
        pid = self.driver.pid if kill.victim == "driver" else int((self.directory / name).read_text())
        ranks = [int((self.directory / f"rank-{role}").read_text()) for role in self.roles]
        complete = max(self.complete())
        folders = [folder for role in self.roles for folder in (self.directory / role).glob("iter_*")]
        is_writing = any(int(one.name[5:]) > complete and not (one / "metadata.json").exists() for one in folders)
        send_signal(pid, signal.SIGKILL)
        (self.directory / f"hold-{kill.rollout + 1}").unlink()
        if kill.victim == "driver":
            self.driver.wait()
            assert threads.wait_until(lambda: not any(map(process_stat, ranks)), LIMIT_S, 0.1), "Ray ends them"
        return complete, is_writing

    def resume(self, restarts):
        """Run the command again if its driver is dead. Return the rollout that the run loads in that restart."""
        if self.driver is None or self.driver.poll() == -signal.SIGKILL:
            self.start()
        self.until(lambda: len(self.events("restored")) >= restarts)
        return self.events("loaded")[-1]["rollout_id"]

    def _accepted_since_the_last_start(self):
        started_at = max((event.time for event in self.events("run_started")), default=0)
        return [event["rollout_id"] for event in self.events("accepted") if event.time > started_at]

    def until(self, condition):
        wait_until(condition, self.driver, self.log, time.monotonic() + LIMIT_S)

    def tensors(self, role, rollout):
        """Return the weights in a checkpoint."""
        from torch.distributed import checkpoint

        reader = checkpoint.FileSystemReader(path_of(self.directory / role, rollout))
        entries = reader.read_metadata().state_dict_metadata.items()
        found = {name: torch.empty(one.size) for name, one in entries if name.endswith(("weight", "bias"))}
        checkpoint.load(found, storage_reader=reader)
        return found
