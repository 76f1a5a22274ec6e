"""Write the files of a run as the built-in trainer would, on a clock of its own and without models."""

import contextlib
import random
import time
from types import SimpleNamespace
from unittest import mock

from trainer_hooks.events import log
from trainer_hooks.events.heartbeat import HEARTBEAT_FILE
from trainer_hooks.events.metrics_file import MetricsWriter
from trainer_hooks.events.stored_samples import store_samples

#: A time long ago, at which a run is over.
PAST = 1_700_000_000.0


class WrittenLog(contextlib.ExitStack):
    """An event log whose clock, `now`, moves only when told to."""

    def __init__(self, directory, now=PAST):
        super().__init__()
        self.directory, self.now = directory, now
        self.enter_context(mock.patch.object(log, "time", SimpleNamespace(time=lambda: self.now)))
        self.enter_context(mock.patch.object(log.EventLog, "_sync", lambda _: None))
        self._log = self.enter_context(log.EventLog(directory / "events.jsonl"))

    def say(self, kind, after_s=0.0, **fields):
        self.now += after_s
        return self._log.append(kind, **fields)

    def beat(self):
        """Write a heartbeat that is fresh for the rest of a test."""
        (self.directory / HEARTBEAT_FILE).write_text(str(time.time() + 600))


class WrittenRun(WrittenLog):
    """A run with a clean audit. A rollout generates for 3 s, trains two steps of 0.75 s, and updates for 0.5 s."""

    def __init__(self, directory, now=PAST, cells=2, samples=8):
        super().__init__(directory, now)
        self.cells, self.samples, self.next = range(cells), samples, 0
        self.metrics, self._rng = MetricsWriter(directory), random.Random(1)
        self._incarnations, self._quorum, self._version = [0] * cells, 0, 0

    def start(self, start_s=30.0, warm_up_steps=0, restored=None):
        counts = dict(trainer_cells=len(self.cells), rollout_cells=len(self.cells))
        self.say("run_started", run="demo", **counts, checksums=False, resumed=self._quorum > 0, model="tiny")
        self.now += start_s
        for cell in self.cells:
            self.say("heal", cell=cell, incarnation=self._incarnations[cell], source=None, version=self._version)
        if restored:
            self.say("restored", **restored)
        self._regroup(self.cells)
        for index in range(warm_up_steps):
            self._step(-1, index, [], 0.3)
        if warm_up_steps:
            self._phase("warm_up", 0.3 * warm_up_steps)
        self._update()
        return self

    def evaluate(self, reward):
        self.metrics.append({"rollout_id": self.next, "eval/reward": reward})

    def rollouts(self, count, **options):
        for _ in range(count):
            self.rollout(**options)

    def rollout(self, *, kills=None, repeats=False, steps=2, response="Let me think.", stores_samples=True):
        """Train the next rollout.

        Args:
            kills: The detail of the death of cell 1, 2 s into the first step. It is back 3 s later.
            repeats: Train the first step's samples in the second one too.
            steps: Stop after this many of the two steps.
        """
        rollout, ids = self.next, list(range(self.next * self.samples, (self.next + 1) * self.samples))
        self.now += 3
        for cell in self.cells:
            self.say("generated", rollout_id=rollout, cell=cell, samples=ids[cell :: len(self.cells)])
        self.say("accepted", rollout_id=rollout, samples=ids, roles=["actor"])
        self._phase("generate", 3.0)
        if stores_samples:
            self.store_samples(rollout, response)
        began = self.now
        for index in range(steps):
            self._step(rollout, index, ids[0 if repeats else index :: 2], 0.75, None if index else kills)
        if steps < 2:
            return
        self._phase("train", self.now - began)
        self._update()
        noise = self._rng.gauss
        row = {"rollout/reward": 1 - 0.6 * 0.97**rollout + noise(0, 0.02), "train/loss": noise(0, 0.1)}
        row |= {"rollout/response_length": 3.99 + 0.001 * (rollout % 10), "tokens_per_s": noise(2000, 100)}
        row |= {"train/train_rollout_logprob_abs_diff": 1e-3 * self._rng.random(), "seconds/generate": 3.0}
        self.metrics.append({"rollout_id": rollout, **row, **{f"train/other_{n}": noise(0, 1) for n in range(20)}})
        self.next += 1

    def store_samples(self, rollout, response):
        def line(index):
            texts = dict(prompt=f"What is {index} + {index}?", response=f"{response} The answer is {2 * index}.")
            rewards = dict(reward=float(index % 2), advantage=index % 2 - 0.5, label=2 * index)
            return dict(index=index, **texts, **rewards, length=9, versions=[1], cell=None, status="completed")

        ids = range(rollout * self.samples, (rollout + 1) * self.samples)
        store_samples(self.directory / "samples", rollout, [line(index) for index in ids])

    def save(self):
        """Log a checkpoint of the last rollout, and return the fields with which `restored` names it."""
        fields = dict(checkpoint=f"rollout-{self.next - 1}", steps={"actor": [self.next - 1, 1]}, version=self._version)
        self.say("checkpoint", **fields)
        return fields

    def resume(self, checkpoint, pause_s):
        """Start the next launch after a pause, from what `save` has returned."""
        self.now += pause_s
        lost = list(range(first := checkpoint["steps"]["actor"][0] + 1, self.next + 1))
        self._incarnations = [incarnation + 1 for incarnation in self._incarnations]
        self.start(restored=dict(checkpoint, lost_rollouts=lost))
        self.next = first

    def finish(self):
        self.say("run_finished", rollouts=self.next)

    def _phase(self, phase, seconds):
        self.say("phase", phase=phase, seconds=seconds, at=self.now)

    def _regroup(self, cells):
        self._quorum += 1
        members = [[cell, self._incarnations[cell]] for cell in cells]
        self.say("quorum", role="actor", quorum_id=self._quorum, members=members)

    def _step(self, rollout, index, samples, seconds, kills=None):
        step = dict(role="actor", rollout_id=rollout, step_index=index, quorum_id=self._quorum, attempt=0)
        self.say("attempt", **step, cells=list(self.cells))
        if kills:
            victim = dict(side="trainer", role="actor", cell=1)
            self.say("cell_dead", 2.0, **victim, incarnation=self._incarnations[1], cause="exit", detail=kills)
            self.say("decision", **step, decision="discard", votes=[[0, ""], [1, "it has died"]])
            self._incarnations[1] += 1
            self.say("cell_restarted", **victim, incarnation=self._incarnations[1])
            copy = dict(source=0, version=self._version, seconds=0.5, bytes=2_000_000)
            self.say("heal", 3.0, cell=1, incarnation=self._incarnations[1], **copy)
            self._regroup(self.cells)
            step |= dict(quorum_id=self._quorum, attempt=1)
            self.say("attempt", **step, cells=list(self.cells))
        self.now += seconds
        for cell in self.cells:
            self.say("trained", **step, cell=cell, samples=samples[cell :: len(self.cells)])
        self.say("decision", **step, decision="commit", votes=[[cell, ""] for cell in self.cells])
        self.say("committed", **step, samples=samples, version=self._version, loss=0.5)

    def _update(self):
        self._version += 1
        self.now += 0.5
        for cell in self.cells:
            self.say("refit", version=self._version, trainer_cell=cell, rollout_cell=cell, ok=True, seconds=0.5)
        self._phase("update", 0.5)
