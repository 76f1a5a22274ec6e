"""Named runs without a fault, each of which is slow in one odd way. The limits are the defaults."""

import functools
from dataclasses import dataclass, field, replace

from simulation import kernel
from simulation.timed import MICRO_BATCH_S, SLOWER_HEARTBEATS, TimedWorld, alarms_of, play_healthy, timed_plan


@dataclass(frozen=True)
class Case:
    """All tables are by rollout, and in seconds unless they say otherwise."""

    rollouts: int = 3
    cells: int = 2
    micro_batches: int = 40
    save_interval: int = 1
    manager_silences: dict = field(default_factory=dict)
    #: The size of all samples, and that of a single one, relative to the usual size.
    sizes: dict = field(default_factory=dict)
    one_size: dict = field(default_factory=dict)
    #: How long one rank compiles a kernel in the middle of its share.
    compilations: dict = field(default_factory=dict)
    saves_without_growth: dict = field(default_factory=dict)
    #: How long the saving rank keeps the GIL, as safetensors before 0.8 does for each file.
    gil_in_saves: dict = field(default_factory=dict)
    #: How far the wall clock is ahead from the middle of the training on.
    jumps: dict = field(default_factory=dict)


CASES = {
    "the manager is silent for five minutes, twice": Case(6, save_interval=2, manager_silences={3: 300, 5: 300}),
    "the manager is silent for 15 minutes before any checkpoint": Case(save_interval=20, manager_silences={1: 900}),
    **{
        f"a kernel compiles for {minutes} minutes": Case(cells=4, compilations={1: 60 * minutes})
        for minutes in (5, 6, 9)
    },
    "one response is eight times as long": Case(one_size={2: 8}),
    "all responses become ten times as long": Case(cells=4, micro_batches=10, sizes={2: 10}),
    "they grow tenfold over five rollouts": Case(6, 3, micro_batches=10, sizes={at: 10 ** (at / 5) for at in range(6)}),
    "a step takes eight hours": Case(sizes={2: 10}),
    "the clock jumps a day ahead and an hour back": Case(4, jumps={1: 86400, 2: 86400 - 3600}),
    "every save shows nothing for 45 minutes": Case(saves_without_growth=dict.fromkeys(range(3), 2700)),
    "a late first save does so": Case(25, micro_batches=4, save_interval=25, saves_without_growth={24: 2700}),
    "a save keeps the GIL for 90 s": Case(cells=4, gil_in_saves={1: 90}),
    "a save of the only cell keeps it for 9 minutes": Case(cells=1, gil_in_saves={1: 540}),
}
#: Nothing tells this save from one that hangs, so another cell takes it over.
LATE_SLOW_SAVE = Case(saves_without_growth={1: 1200})


class OddWorld(TimedWorld):
    def __init__(self, case, *arguments):
        super().__init__(*arguments)
        self._case = case
        self._one_size = dict(case.one_size)
        self._compilations = dict(case.compilations)
        write = self.storage.write_shard
        slow = case.saves_without_growth
        self.storage.write_shard = lambda *shard: write(*shard[:-1], slow.get(self.rollout, shard[-1]))
        self.cluster._on_kill = lambda worker: None  # `simulate_case` returns the deaths.

    def sample(self, rollout):
        size = self._one_size.pop(rollout, None) or self._case.sizes.get(rollout, 1) * self.rng.uniform(0.8, 1.2)
        return int(1000 * size), MICRO_BATCH_S * (0.85 * size + 0.15 * size**2)

    def before(self, kind, rank):
        if kind == "save" and rank.rank == 0:
            rank.worker.paused_until = kernel.now() + self._case.gil_in_saves.get(self.rollout, 0.0)
        elif kind == "micro-batch" and self.rollout in self._compilations and self.rng.random() < 0.1:
            self.counts["compilations"] += 1
            rank.compile(self._compilations.pop(self.rollout))

    def _enter(self, phase):
        super()._enter(phase)
        if phase == "train" and (jump_s := self._case.jumps.get(self.rollout)):
            self.kernel.later(300, lambda: setattr(self.kernel, "jump_s", jump_s))
        elif phase == "generate":
            self.manager_silent_until = kernel.now() + self._case.manager_silences.get(self.rollout, 0.0)


def simulate_case(case):
    """Return what the run has killed or repeated, its violation or "", and its counts."""
    layout = dict(rollouts=case.rollouts, colocate=False, cells=case.cells, save_interval=case.save_interval)
    plan = replace(timed_plan(1, **layout, **SLOWER_HEARTBEATS), samples_per_step=case.micro_batches * case.cells)
    return alarms_of(*play_healthy(functools.partial(OddWorld, case), 1, plan))
