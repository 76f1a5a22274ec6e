"""The goodput of a run with one cell, by its --save-interval.

A simulated run loses its cell, restarts, and completes some checkpoints, after which their times repeat. If failures come at
random, a restart gets to complete a checkpoint that takes t seconds with the chance exp(-t / M). Summing over the
checkpoints gives the expected progress between two failures, without the noise of drawing them.
"""

import math
import random
import tempfile
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

from simulation import kernel, patching, ranks
from simulation.defaults import readme_options
from simulation.plan import RARE_HEARTBEATS, Plan
from simulation.world import World
from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.checkpoints import recovery_interval

GENERATE_S, TRAIN_S, START_S = 600.0, 600.0, 600.0
#: The copy to host memory, with which every save begins.
STAGING_S = 20.0
#: The checkpoints that are awaited after the restart. The last two give the period.
_CHECKPOINTS = 3


@dataclass(frozen=True)
class Timeline:
    """`checkpoints` has the seconds from a failure until each one is complete. `costs` is what the run has measured."""

    interval: int
    checkpoints: list
    costs: object

    def goodput(self, between_failures_s):
        """Return the progress as a share of that without saves and failures."""
        *earlier, last = (math.exp(-seconds / between_failures_s) for seconds in self.checkpoints)
        expected = sum(earlier) + last / (1 - last / earlier[-1])
        return expected * self.interval * (GENERATE_S + TRAIN_S) / between_failures_s


class _Rank(ranks.Rank):
    def work(self, seconds):
        kernel.sleep(seconds)

    def save_model(self, *arguments, **options):
        with self.phase("save"):
            self._finalize(blocking=True)
            self.work(STAGING_S)
        super().save_model(*arguments, **options)


class _World(World):
    def __init__(self, root, plan):
        super().__init__(0, root, plan)
        self.failed_at = None
        self.completed = []
        self.costs = None

    def batch(self, rollout):
        lengths = [100] * self.plan.samples_per_step
        return super().batch(rollout) | {"tokens": list(map(range, lengths)), "response_lengths": lengths}

    def _script(self, args):
        """Do what slime's train.py does. The first driver's cell dies at the first training after a checkpoint."""
        group, _, rollout = self._start(args)
        group.run.log.listeners.append(self._note)
        while len(self.completed) < _CHECKPOINTS or group.run.save_timer.costs is None:
            self._enter("generate")
            kernel.sleep(GENERATE_S)
            self._enter("train")
            if self.failed_at is None and self.storage.newest is not None:
                self.failed_at = kernel.now()
                self.cell_states[0].workers[0].actor.crash()
            group.async_train(rollout, self.batch(rollout))
            if (rollout + 1) % args.save_interval == 0:
                self._enter("save")
                group.save_model(rollout, force_sync=self.failed_at is None)
            rollout += 1
        self.costs = group.run.save_timer.costs
        self.finished = True

    def _note(self, event):
        if event.kind == "checkpoint" and self.counts["drivers"] > 1:
            self.completed.append(kernel.now() - self.failed_at)


def simulate_interval(interval, write_s, async_save):
    """Return the `Timeline` of a run whose checkpoints take `write_s` seconds to write."""
    options = readme_options() | RARE_HEARTBEATS | dict(save_interval=interval, async_save=async_save)
    options |= dict(colocate=False, offload_train=False, offload_rollout=False)
    sizes = dict(cells=1, dp=1, cell_size=1, servers=0, servers_copy=True, gpus_per_node=1, spare_nodes=0)
    times = dict(start_s=START_S, step_s=TRAIN_S, save_s=write_s, generate_s=GENERATE_S)
    plan = Plan(**sizes, **times, rollouts=1, steps=1, samples_per_step=4, options=options, faults=())
    with tempfile.TemporaryDirectory() as root, mock.patch.object(ranks, "Rank", _Rank):
        patching.world = world = _World(root, plan)
        try:
            world.launch()
            world.kernel.run(30 * 86400.0)
            error = world.kernel.error
        finally:
            world.kernel.close()
            world.storage.close_all()
    assert error is None and world.finished and world.counts["drivers"] == 2, error or world.counts
    return Timeline(interval, world.completed, world.costs)


def lost_share(timer_class, between_failures_s, seed, days=14.0, step_s=600.0, save_s=110.0):
    """Return the fraction of a run's time that goes to saves, restarts and repeated rollouts, with failures at random.

    This is a model of the loop around the product's timer. Each failure kills the driver, so the log shows no end.
    """
    rng, clock, events = random.Random(seed), SimpleNamespace(now=0.0), []
    saved = trained = 0
    with mock.patch.object(recovery_interval, "time", SimpleNamespace(monotonic=lambda: clock.now)):
        while clock.now < (end := days * recovery_interval.DAY_S):
            fails_at = min(end, clock.now + rng.expovariate(1 / between_failures_s))
            timer, trained = timer_class(), saved
            events = [*timer.counting_failures(events), Event(0, clock.now, "run_started", {})]
            while clock.now + step_s <= fails_at:
                clock.now += step_s
                trained += 1
                events.append(Event(0, clock.now, "committed", {}))
                if timer.is_due(trained):
                    clock.now += save_s
                    timer.note_stall(trained, save_s)
                    timer.note_save("actor", save_s, 0.0)
                    saved = trained if clock.now <= fails_at else saved
            ended_at, clock.now = max(fails_at, clock.now) if fails_at < end else clock.now, fails_at + START_S
    return 1 - trained * step_s / ended_at


def compare_intervals(write_s, async_save, between_failures_s, usual=20):
    """Return the goodput with the `usual` interval, with the one that such a run advises, and with the best one.

    The search goes both ways from the advised interval, until two intervals in a row are worse than the best.
    """
    first = simulate_interval(usual, write_s, async_save)
    advised = first.costs.best_interval(between_failures_s)
    found = {usual: first.goodput(between_failures_s)}
    for direction in (-1, 1):
        interval, best = advised, advised
        while interval >= 1 and abs(interval - best) <= 2:
            if interval not in found:
                found[interval] = simulate_interval(interval, write_s, async_save).goodput(between_failures_s)
            best = max(best, interval, key=found.get)
            interval += direction
    best = max(found, key=found.get)
    return {name: (one, found[one]) for name, one in (("usual", usual), ("advised", advised), ("best", best))}
