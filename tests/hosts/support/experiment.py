"""One experiment of the framework's own train.py with --run-dir, which a test starts, stops and resumes.

Ray's workers import this module for `reward` and `generate_rollout`. Both obey the files `hold-N` and `raise-N` beside
the prompts, for rollout N.
"""

import asyncio
import contextlib
import importlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import torch
from framework_runs import LIMIT_S, PYTHON, forks, wait_until
from torch.distributed import checkpoint

from tests.chaos.testbed.job import ANSWERS, PROMPTS, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.runs.folders import completed, tracked
from trainer_hooks.stop.cli import main as stop_command


def _obey_files(args, rollout):
    folder = Path(args.prompt_data).parent
    while (folder / f"hold-{rollout}").exists():
        (folder / "held").touch()
        time.sleep(0.1)
    if (folder / f"raise-{rollout}").exists():
        raise ConnectionError("the reward model does not answer")


async def reward(args, sample, **_):
    """Miles drops a group whose reward raises, and goes on. So there, the failing reward returns no number instead."""
    with contextlib.suppress(*[ConnectionError] * (FRAMEWORK == "miles")):
        await asyncio.to_thread(_obey_files, args, sample.index // (PROMPTS * ANSWERS))
        return float(sample.index % 2)
    return "none"  # Miles drops a group with None too.


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Fail unless the prompts are this rollout's, and return the job's synthetic samples."""
    assert data_source.get_samples(PROMPTS)[0][0].index == rollout_id * PROMPTS * ANSWERS
    _obey_files(args, rollout_id)
    sample = importlib.import_module(f"{FRAMEWORK}.utils.types").Sample
    saved = torch.load(Path(args.hf_checkpoint).with_name(f"{rollout_id}.pt"), weights_only=False)["samples"]
    return [list(map(sample.from_dict, saved[first : first + ANSWERS])) for first in range(0, len(saved), ANSWERS)]


SYNTHETIC = f"--rollout-function-path {__name__}.generate_rollout"
COLOCATED = f"--colocate --rollout-backend megatron --rollout-python {PYTHON} --heartbeat-misses 600"
#: With these options, Miles v0.2.1 notices and replaces a dead server within seconds.
QUICK = "--mini-ft-controller-poll-interval 1 --mini-ft-controller-resume-delay 1 --rollout-health-check-interval 1"


class Experiment:
    """The script has `script_options`, and its run is in `folder/run`."""

    def __init__(self, job, folder, environment, script_options, gpus=1):
        folder.mkdir(exist_ok=True)
        self.folder, self.run, self.log = folder, folder / "run", folder / "log"
        self.saves = self.run / "checkpoints"
        self._environment = environment
        live = live_options(folder, gpus)
        if "--debug-train-only" in script_options:
            live = ["--prompt-data", str(folder / "prompts.jsonl"), "--input-key", "prompt"]
        words = options(job, *live, *script_options.split(), gpus=gpus, generates=True)
        if FRAMEWORK == "slime" and "ppo" in words:  # It cannot load a critic from a Hugging Face folder.
            words[words.index("--load") : words.index("--load") + 2] = ["--ref-load", f"{job}/iter_0000000"]
        script = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).with_name("train.py")
        self._command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", script, *words]

    @contextlib.contextmanager
    def launched(self, more, status=0, diff=None):
        """Run the script with the README's diff or one at its end, and wait for it to end with `status` after the block."""
        command = [*self._command[:3], "--run-dir", self.run, *more.split(), *self._command[3:]]
        if diff:
            command = [*self._command, *diff.split(), *more.split()]
        with self.log.open("w") as output:
            self.driver = subprocess.Popen(command, env=self._environment, stdout=output, stderr=output)
        try:
            yield
            assert self.driver.wait(LIMIT_S) == status, self.log.read_text()[-6000:]
        finally:
            self.driver.kill()

    def launch(self, more, status=0):
        with self.launched(more, status):
            pass

    def launch_alone(self, more, status=0):
        """Run the script without the plugin, which has no options of our engine."""
        command = [sys.executable, *self._command[3:], *more.split()]
        with self.log.open("w") as output:
            ended = subprocess.run(command, env=self._environment, stdout=output, stderr=output, timeout=LIMIT_S)
        assert ended.returncode == status, self.log.read_text()[-6000:]

    def until(self, condition):
        wait_until(condition, self.driver, self.log, time.monotonic() + LIMIT_S)

    def until_replaced(self, updates):
        """Wait until one server has been replaced, and its replacement has got so many weight updates."""

        def restarts():
            return [event for event in self.events("cell_restarted") if event["side"] == "rollout"]

        self.until(restarts)
        (restart,) = restarts()

        def count():
            later = (event for event in self.events("refit") if event.seq > restart.seq)
            return sum(event["ok"] for event in later if event["rollout_cell"] == restart["cell"])

        self.until(lambda: count() >= updates)

    @contextlib.contextmanager
    def held_in(self, rollout):
        """Keep a rollout's generation from ending. The block gets a function that waits until it has begun."""
        (hold := self.folder / f"hold-{rollout}").touch()
        yield lambda: self.until((self.folder / "held").exists)
        hold.unlink()
        (self.folder / "held").unlink(missing_ok=True)

    def stop(self):
        assert stop_command([str(self.run)]) == 0, self.log.read_text()[-6000:]

    def events(self, *kinds):
        path = self.run / "events.jsonl"
        return [event for event in (read_events(path) if path.exists() else ()) if event.kind in kinds or not kinds]

    def plan(self):
        """Return the last launch's plan by the titles of its lines."""
        lines = self.log.read_text().partition("The plan of this launch")[2].splitlines()[1:15]
        return {title.strip(): text.strip() for title, _, text in (line.partition(":") for line in lines)}

    def metrics(self, name):
        rows = map(json.loads, (self.run / "metrics.jsonl").read_text().splitlines())
        return {row["rollout_id"]: row[name] for row in rows if name in row}

    def check_nothing_is_lost(self, last_rollout):
        """Assert that each rollout was trained once, and that the tracker file names the last one."""
        assert [event["rollout_id"] for event in self.events("accepted")] == list(range(last_rollout + 1))
        assert tracked(self.saves) == last_rollout and last_rollout in dict(completed(self.saves))
        assert audit(self.events(), unfinished=self.events()[-1].get("outcome") == "failed").problems == []


@contextlib.contextmanager
def experiments(job, script_options):
    """Start a Ray node with one GPU, and yield a function that makes the script's `Experiment` in a folder."""
    with mock.patch.dict(os.environ, forks().variables), local_nodes(gpus=1) as nodes:
        yield lambda folder: Experiment(job, folder, nodes.environment, script_options)


def weights(directory, rollout):
    """Return the model's tensors in a checkpoint."""
    reader = checkpoint.FileSystemReader(path_of(directory, rollout))
    entries = reader.read_metadata().state_dict_metadata.items()
    tensors = {name: torch.empty(entry.size) for name, entry in entries if name.endswith(("weight", "bias"))}
    checkpoint.load(tensors, storage_reader=reader)
    return tensors


def parameter_groups(directory, rollout):
    """Return the optimizer's parameter groups in a checkpoint, with the settings of its last step."""
    reader = checkpoint.FileSystemReader(path_of(directory, rollout))
    state = {name: None for name in reader.read_metadata().state_dict_metadata if ".optimizer/shard" in name}
    checkpoint.load(state, storage_reader=reader)
    return [group for (optimizer,) in state.values() for group in optimizer["param_groups"]]
