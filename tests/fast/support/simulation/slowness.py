"""Whether the limits kill anything in a run that is only slow. `simulate_slowness` draws a schedule without any fault."""

from simulation import kernel
from simulation.timed import MICRO_BATCH_S, MICRO_BATCHES, TOKENS, TimedWorld, alarms_of, play_healthy, timed_plan

_LONGEST_MICRO_BATCH_S = 600.0
#: No limit applies to generation, so the schedules without faults save CPU time there and in the servers' supervisor.
_SHORT_GENERATE_S = 120.0


class SlowWorld(TimedWorld):
    """Nothing fails. `counts` says what was slow."""

    def __init__(self, seed, root, plan):
        super().__init__(seed, root, plan)
        rng = self.rng
        #: Whether the long tail comes from the samples' lengths, or has a cause that the driver does not see.
        self._has_long_samples = rng.random() < 0.7
        self._sigma = rng.uniform(0.4, 1.0) if self._has_long_samples else rng.uniform(0.2, 0.4)
        self._growth = rng.choice((1.0, 1.0, 1.2, 1.5))
        #: Whether the first step takes over four hours.
        self._has_long_step = rng.random() < 0.02
        self.counts["steps of over four hours"] += self._has_long_step
        self._compiles = {}
        self._gil_s = 0.0
        write_shard = self.storage.write_shard
        self.storage.write_shard = lambda *shard: write_shard(*shard[:-1], self._save_s)
        self._save_s = plan.save_s
        self.cluster._on_kill = lambda worker: None  # `simulate_slowness` counts the deaths.
        self.rules.check_server_stop = lambda server: None

    def sample(self, rollout):
        rng = self.rng
        if self._has_long_samples:  # Responses grow in the course of the run, up to a limit.
            size = min(8.0, self._growth**rollout * rng.lognormvariate(-(self._sigma**2) / 2, self._sigma))
            seconds = MICRO_BATCH_S * (0.8 * size + 0.15 * size**2) * rng.lognormvariate(0, 0.1)
        else:
            size = 1.0
            seconds = MICRO_BATCH_S * rng.lognormvariate(0, self._sigma)
        if self._has_long_step and not rollout:
            seconds += 4.2 * 3600 / MICRO_BATCHES
        seconds = min(seconds, _LONGEST_MICRO_BATCH_S)
        self.counts["micro-batches"] += 1
        self.counts["micro-batches of over two minutes"] += seconds > 120
        return max(1, int(size * TOKENS)), seconds

    def before(self, kind, rank):
        if kind == "save" and rank.rank == 0:
            rank.worker.paused_until = kernel.now() + self._gil_s
        if kind != "micro-batch" or (rank.cell, rank.rank) not in self._compiles:
            return
        self._compiles[rank.cell, rank.rank] -= 1
        if self._compiles[rank.cell, rank.rank] == 0 and self.rng.random() < 0.8:
            self.counts["late compilations, of up to 15 minutes"] += 1
            rank.compile(self.rng.choice((900.0, self.rng.uniform(10, 900))))
        elif self._compiles[rank.cell, rank.rank] == 0:
            self.counts["compilations in native code, of up to 90 s"] += 1
            kernel.sleep(self.rng.uniform(10, 90))

    def _enter(self, phase):
        super()._enter(phase)
        rng = self.rng
        if phase == "train":
            place = rng.randrange(self.plan.cells), rng.randrange(self.plan.cell_size)
            self._compiles = {place: rng.randint(1, 20)} if rng.random() < 0.5 else {}
            if rng.random() < 0.1:
                self.counts["stalls of all cells, of up to 8 minutes"] += 1
                self.shared_stall_s[self.rollout] = rng.uniform(60, 480)
        elif phase == "save":
            self._slow_storage()
        elif phase == "generate" and rng.random() < 0.2:
            self.counts["silences of the manager, of up to 15 minutes"] += 1
            self.manager_silent_until = kernel.now() + rng.choice((900.0, rng.uniform(10, 900)))
        if rng.random() < 0.02:
            self.counts["jumps of the wall clock, of up to a day"] += 1
            self.kernel.later(rng.uniform(0, 300), lambda: setattr(self.kernel, "jump_s", rng.uniform(0, 86400)))
        if phase != "start" and rng.random() < 0.1:
            self.counts["pauses of the driver, of up to 30 minutes"] += 1
            delay_s = rng.uniform(0, {"train": 1200, "generate": self.plan.generate_s, "save": 100}.get(phase, 20))
            self.kernel.later(delay_s, lambda: self._pause_driver(rng.uniform(1, rng.choice((100, 1800)))))

    def _pause_driver(self, seconds):
        self.driver.paused_until = max(self.driver.paused_until, kernel.now() + seconds)

    def _slow_storage(self):
        rng = self.rng
        self._save_s = self.plan.save_s
        self._gil_s = 0.0
        if rng.random() < 0.25:
            self.counts["saves that write nothing for up to 9 minutes"] += 1
            self._save_s = rng.uniform(120, 540)
        elif rng.random() < 0.3:
            self.counts["stalls of the storage, of up to 45 minutes"] += 1
            self.kernel.later(rng.uniform(0, 40), lambda: self.storage.fail("stalled", rng.uniform(60, 2700)))
        elif rng.random() < 0.4:
            self.counts["saves that keep the GIL for up to 7 minutes"] += 1
            self._gil_s = rng.uniform(60, 420)


def simulate_slowness(seed, **options):
    """Return what a schedule without faults has killed or repeated, its violation or "", and what was slow in it."""
    plan = timed_plan(seed, rollouts=3, colocate=seed % 4 == 0, generate_s=_SHORT_GENERATE_S, **options)
    return alarms_of(*play_healthy(SlowWorld, seed, plan))
