"""What a rule of the recovery gains in a run with a failure an hour: the same runs with it and without it.

Rollouts generate for ten minutes and train for twenty, or for a fifth as long. Every cell has its own nodes.
"""

import contextlib
import functools
import random
from dataclasses import replace
from unittest import mock

from simulation import kernel
from simulation.plan import RARE_HEARTBEATS
from simulation.timed import GENERATE_S, MICRO_BATCHES, TimedWorld, play_healthy, timed_plan
from trainer_hooks.cells.rejoin import Rejoin
from trainer_hooks.cells.supervision.relocation import Relocation

HOUR = 3600.0
#: How long a lost node or a broken GPU goes without a new node.
_NEW_NODE_S = 2 * HOUR
#: By rule, what takes it out.
RULES = {
    "rejoin": lambda: mock.patch.multiple(Rejoin, patience_s=lambda *_, **__: 0.0, gain_s=lambda *_, **__: 0.0),
    "idle spare": lambda: mock.patch.object(Relocation, "_free_unused_spares", lambda _: None),
}
#: By name: the cells, whether the servers are colocated, and the length of a rollout relative to 30 minutes.
LAYOUTS = {
    "2 cells": (2, False, 1.0),
    "4 colocated cells": (4, True, 1.0),
    "4 cells, rollouts of 6 minutes": (4, False, 0.2),
}


class FailingWorld(TimedWorld):
    """Of the failures, half are crashes on one bad node, and one in ten each a lost node and a broken GPU.

    Colocated runs have only crashes. A failure that would take the last cell is left out.
    """

    def __init__(self, seed, root, plan):
        super().__init__(seed, root, plan)
        self._failures = random.Random(f"failures {seed}")
        self.warm_up_s = 30.0
        self.kernel.later(HOUR, self._fail)

    def _fail(self):
        rng = self._failures
        self.kernel.later(rng.expovariate(1 / HOUR), self._fail)
        kind, victim = rng.random(), rng.randrange(self.plan.cells)
        live = [state for state in self.cell_states.values() if state.holds_state and not state.harmed]
        if len(live) < 2 or self.group is None or len(self.group.cells.live) < 2:
            return
        on_bad_node = [state for state in live if state.workers[0].node is self.cluster.machines[0]]
        worker = (on_bad_node[0] if on_bad_node and kind < 0.5 else live[victim % len(live)]).workers[0]
        if kind < 0.8 or self.plan.options["colocate"]:
            worker.actor.crash()
            return
        kernel.current.later(_NEW_NODE_S, self.cluster.add_node)
        if kind < 0.9:
            self.lose_node(worker.node)
        else:
            worker.node.faulty[worker.gpu] = "cuda_error"
            worker.actor.crash()


def gain_of(rule, layout, seeds):
    """Return by what share the rule raises the throughput of runs that would take a day without failures."""
    return sum(_seconds(layout, seed, rule) for seed in seeds) / sum(_seconds(layout, seed, "") for seed in seeds) - 1


@functools.cache
def _seconds(layout, seed, without):
    cells, colocate, length = LAYOUTS[layout]
    sizes = dict(rollouts=round(48 / length), cells=cells, generate_s=length * GENERATE_S)
    plan = timed_plan(seed, **sizes, colocate=colocate, save_interval=20, **RARE_HEARTBEATS)
    plan = replace(plan, samples_per_step=round(length * MICRO_BATCHES) * cells, skips_polls=True)
    with RULES[without]() if without else contextlib.nullcontext():
        world, violation, events = play_healthy(FailingWorld, seed, plan)
    assert not violation, f"{layout}, seed {seed}: {violation}"
    deaths = sum(event.kind == "cell_dead" for event in events)
    print(f"{layout}, seed {seed}, without {without or 'nothing'}: {deaths} deaths, {world.kernel.now / HOUR:.1f} h")
    return world.kernel.now
