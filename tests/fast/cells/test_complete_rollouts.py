"""In the simulation, a complete rollout of --lean-steps that trains four times as long as the others kills nothing."""

import functools
from dataclasses import replace

import pytest
from simulation import kernel
from simulation.patching import simulated
from simulation.timed import MICRO_BATCH_S, SLOWER_HEARTBEATS, TOKENS, TimedWorld, alarms_of, play_healthy, timed_plan

from trainer_hooks.frameworks.options.lean_steps import COMPLETE_EVERY, is_lean

MICRO_BATCHES, FACTOR = 4, 4


class LeanWorld(TimedWorld):
    """The driver sees no reason for the length of a complete rollout, because its samples are as long as the others."""

    def __init__(self, longer_micro_batches, *arguments):
        super().__init__(*arguments)
        self._longer_micro_batches = longer_micro_batches
        self.training_s = {}
        self.cluster._on_kill = lambda worker: None  # `alarms_of` returns the deaths.

    def sample(self, rollout):
        factor = FACTOR if self._longer_micro_batches and not is_lean(rollout, 0) else 1
        return TOKENS, factor * 2 * MICRO_BATCH_S * self.rng.uniform(0.9, 1.1)

    def before(self, kind, rank):
        if kind != "micro-batch":
            return
        self.training_s.setdefault(self.rollout, [kernel.now(), 0.0])
        if not self._longer_micro_batches and not is_lean(self.rollout, 0):  # The further passes and samples.
            for _ in range(FACTOR - 1):
                kernel.sleep(2 * MICRO_BATCH_S)
                rank.moved()

    def note_progress(self, kind):
        if kind == "micro-batch":
            self.training_s[self.rollout][1] = kernel.now()


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("longer_micro_batches", "cells", "colocate"),
    [(True, 2, True), *(pytest.param(*case, marks=pytest.mark.slow) for case in [(False, 2, False), (True, 4, False)])],
)
def test_a_complete_rollout_is_no_hang(longer_micro_batches, cells, colocate):
    layout = dict(rollouts=COMPLETE_EVERY + 2, colocate=colocate, cells=cells, generate_s=60.0, save_interval=100)
    with simulated():
        plan = replace(timed_plan(1, **layout, **SLOWER_HEARTBEATS), samples_per_step=MICRO_BATCHES * cells)
        world, *outcome = play_healthy(functools.partial(LeanWorld, longer_micro_batches), 1, plan)
        alarms, violation, _ = alarms_of(world, *outcome)
    assert (alarms, violation) == ([], "")
    seconds = {rollout: end - begin for rollout, (begin, end) in world.training_s.items()}
    lean, complete = (
        [seconds[rollout] for rollout in range(COMPLETE_EVERY) if is_lean(rollout, 0)],
        seconds[COMPLETE_EVERY],
    )
    assert complete / (sum(lean) / len(lean)) == pytest.approx(FACTOR, rel=0.15)
