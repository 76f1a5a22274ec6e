"""How long each kind of hang stalls a run, and whether the limits kill anything in runs that are only slow.

The options are the launcher's defaults. A rollout generates for ten minutes and trains for about twenty, in micro-batches
of about 30 s. `simulate_hang` lets one thing hang, and `simulate_slowness` draws a schedule without any fault.
"""

import contextlib
import math
import os
import random
import tempfile
from collections import Counter
from dataclasses import dataclass, replace
from types import SimpleNamespace
from unittest import mock

from ray.exceptions import ActorDiedError

from simulation import kernel, patching, ranks, servers
from simulation.defaults import readme_options
from simulation.plan import Plan
from simulation.world import World
from trainer_hooks import log
from trainer_hooks.audit import audit
from trainer_hooks.cells.supervision.health import Phase
from trainer_hooks.frameworks.checkpoints.restart import NoLiveEngines
from trainer_hooks.frameworks.driver import manager_watch, pool
from trainer_hooks.frameworks.servers import service
from trainer_hooks.frameworks.stored_batch import STORED

MICRO_BATCH_S = 30.0
MICRO_BATCHES = 40
GENERATE_S = 600.0
#: The tokens of a typical sample.
_TOKENS = 1000
_LONGEST_MICRO_BATCH_S = 600.0
#: No limit applies to generation, so the schedules without faults save CPU time there and in the servers' supervisor.
_SHORT_GENERATE_S = 120.0
_RARE_ROUND_S = 30.0
#: Options with which a silent cell is found after the default 60 s, in a twentieth of the heartbeats.
SLOWER_HEARTBEATS = dict(heartbeat_interval=10.0, heartbeat_misses=6)


@dataclass(frozen=True)
class Hang:
    """What hangs, and in which rollout. `resumes` is the kind of work that shows that the run goes on."""

    where: str
    resumes: str
    rollout: int = 1
    colocate: bool = False
    cells: int = 0
    save_interval: int = 1


#: The hangs that the run has measured the work for.
HANGS = {
    "engine": Hang("engine", "request"),
    "stopped server": Hang("stopped server", "request"),
    "server that computes NaN": Hang("nan", "request"),
    "stopped router": Hang("router", "request"),
    "server in an offload": Hang("server offload", "micro-batch", colocate=True),
    "replacement server in an offload": Hang("replacement", "micro-batch", colocate=True),
    "server in a weight update": Hang("server update", "request"),
    "server that resumes after an update": Hang("server resume", "request"),
    "trainer rank in a micro-batch": Hang("micro-batch", "micro-batch"),
    "stopped trainer rank": Hang("stopped rank", "micro-batch"),
    "trainer rank in an offload": Hang("offload", "micro-batch", colocate=True),
    "trainer rank in a weight update": Hang("update", "request"),
    "save": Hang("save", "request"),
    "stopped trainer rank in a save": Hang("stopped save", "request"),
}
#: Those in which a false alarm could not be told from a first occurrence, or would cost the run. They keep the long limit.
LONG_HANGS = {
    "trainer rank in a compiler": Hang("compiler", "micro-batch"),
    "stopped rollout manager": Hang("manager", "request"),
    "trainer rank in the first rollout": Hang("micro-batch", "micro-batch", rollout=0),
    "all trainer cells at once": Hang("all cells", "micro-batch"),
    "the only trainer cell": Hang("micro-batch", "micro-batch", cells=1),
    "the first save": Hang("save", "request", rollout=0),
    "rollout manager before the first checkpoint": Hang("manager", "request", save_interval=3),
}
#: A healthy cell that computes for five minutes without a compiler that the rank knows.
FALSE_ALARM = Hang("unknown compiler", "micro-batch")


@dataclass(frozen=True)
class Stall:
    """The seconds from a hang until the first kill, and until the run makes progress again or, if `ends_run`, is rerun."""

    detection_s: float
    progress_s: float
    events: list
    violation: str
    ends_run: bool = False


class Rank(ranks.Rank):
    """Takes as long as a real model's rank, and asks the world how long each piece of work takes."""

    _compiles = False
    _is_warm = False

    def _is_compiling(self):
        return self._compiles

    def _spend(self, kind, seconds):
        self.world.before(kind, self)
        if self.hangs:
            kernel.sleep(None)
        kernel.sleep(seconds)
        self.moved()

    def compile(self, seconds):
        self._compiles = True
        kernel.sleep(seconds)
        self._compiles = False

    def _offload(self):
        if self.args.colocate:
            with self.phase(Phase.OFFLOAD):
                self._spend("offload", self.world.rng.uniform(5, 20))

    def _compute(self, rollout, rows):
        world = self.world
        self._offload()
        if not self._is_warm:  # Kernels are compiled, and libraries set themselves up.
            self.compile(world.warm_up_s)
            kernel.sleep(20.0)
            self._is_warm = True
        kernel.sleep(world.shared_stall_s[rollout])
        for row in rows:
            self._spend("micro-batch", world.seconds[rollout][row])
            self.in_cell(("micro-batch", self._attempt))
            world.note_progress("micro-batch")
            if self.in_cell(("stop", self._attempt), self._has_lost_the_step()):
                break

    def _has_lost_the_step(self):
        try:
            self._group().check()
        except ranks.GroupError:
            return True
        return False

    def push(self, version, servers, may_connect):
        with self.phase("refit"):
            if servers != self._connected:
                kernel.sleep(15.0)
            for _ in range(5 if servers else 0):
                self._spend("update", self.world.rng.uniform(1, 6))
        super().push(version, servers, may_connect)

    def save_model(self, rollout_id, **options):
        with self.phase("save"):
            self._spend("save", self.world.rng.uniform(10, 40))  # The state is copied to the host.
        super().save_model(rollout_id, **options)


class Servers(servers.Servers):
    def offload_s(self):
        return self.world.rng.uniform(5, 20)

    def on_hang(self):
        self.world.note_hang()

    def on_request(self, server):
        if not server.hangs:
            self.world.note_progress("request")


class _ManagerLink:
    """The driver's link to a manager that may be silent."""

    def __init__(self, world, service):
        self._world = world
        self._service = service

    def __getattr__(self, name):
        self._world.await_manager(NoLiveEngines("the rollout manager does not answer"))
        return getattr(self._service, name)


class TimedWorld(World):
    """A run without faults. The subclasses add a hang, or slowness."""

    def __init__(self, seed, root, plan):
        super().__init__(seed, root, plan)
        self.rng = random.Random(f"times {seed}")
        self.warm_up_s = self.rng.uniform(60, 240)
        #: By rollout, the seconds of each row's micro-batch, and those for which all cells stall before the first.
        self.seconds = {}
        self.shared_stall_s = Counter()
        self.manager_silent_until = 0.0
        self.manager_is_dead = False
        self.rollout = 0
        self._manager_waiters = []

    def before(self, kind, rank):
        """Hook: a rank begins a piece of work."""

    def note_hang(self):
        """Hook: something has just stopped working."""

    def note_progress(self, kind):
        """Hook: a micro-batch has ended, or a request has begun."""

    def sample(self, rollout):
        """Return the tokens of a sample and the seconds that it takes."""
        return _TOKENS, MICRO_BATCH_S * self.rng.uniform(0.8, 1.2)

    def batch(self, rollout):
        if rollout not in self._batches:
            lengths, self.seconds[rollout] = zip(
                *(self.sample(rollout) for _ in range(self.plan.samples_per_step)), strict=True
            )
            columns = dict(tokens=[range(length) for length in lengths], rollout_ids=list(range(len(lengths))))
            self._batches[rollout] = {**columns, "response_lengths": list(lengths), STORED: None}
        return self._batches[rollout]

    def await_manager(self, error):
        while not self.manager_is_dead and (silent_s := self.manager_silent_until - kernel.now()) > 0:
            kernel.current.block([self._manager_waiters], silent_s)
        if self.manager_is_dead:
            raise error

    def kill_manager(self, *_, **__):
        self.manager_is_dead = True
        kernel.current.wake(self._manager_waiters)

    def _script(self, args):
        """Do what slime's train.py does."""
        self.manager_silent_until = 0.0
        self.manager_is_dead = False
        self.generate_s = self.plan.generate_s / 10  # The requests begin within this time.
        group, manager, first = self._start(args)
        self._update(group, manager)
        for rollout in range(first, self.plan.rollouts):
            self.rollout = rollout
            self._enter("generate")
            manager.generate(self.rollout)
            self.await_manager(ActorDiedError())
            self._enter("offload")
            self._offload(manager)
            self._enter("train")
            group.async_train(self.rollout, self.batch(self.rollout))
            self.rules.check_training(self.rollout, 0.0)
            if (self.rollout + 1) % args.save_interval == 0:
                self._enter("save")
                group.save_model(self.rollout)
            self._update(group, manager)
        self._enter("evaluate")
        manager.generate(self.plan.rollouts)
        self._phase = "exit"
        args.num_rollout = self.plan.rollouts
        group._end()
        self.finished = True

    def play(self, hours=24):
        """Run the schedule for at most so many hours, and return the first violation or "", and the events."""
        link = lambda service, *_: SimpleNamespace(link=_ManagerLink(self, service))  # noqa: E731
        patches = (
            mock.patch.object(ranks, "Rank", Rank),
            mock.patch.object(servers, "Servers", Servers),
            mock.patch.object(service, "LinkServer", link),
            mock.patch.object(manager_watch, "ray", SimpleNamespace(kill=self.kill_manager)),
            mock.patch.object(manager_watch, "_process_of", lambda actor: (("", 0), "")),
        )
        patching.world = self
        try:
            with contextlib.ExitStack() as stack:
                for patch in patches:
                    stack.enter_context(patch)
                self.launch()
                self.kernel.run(hours * 3600.0)
            error = self.kernel.error
            events = log.read_events(self.storage.output_dir / "events.jsonl")
        finally:
            self.kernel.close()
            self.storage.close_all()
        if isinstance(error, KeyboardInterrupt):  # The kernel has caught it in one of its threads.
            raise error
        if error is not None:
            return f"{type(error).__name__}: {error}", events
        if not self.finished:
            return f"the run is stuck in the phase {self._phase!r}", events
        return "; ".join(audit(events).problems), events


class HangingWorld(TimedWorld):
    def __init__(self, seed, root, plan, hang):
        super().__init__(seed, root, plan)
        self.hung_at = self.noticed_at = self.resumed_at = None
        self._hang = hang
        self._is_due = False
        self._is_armed = False
        self._victim = self.rng.randrange(plan.cells) if hang.where not in ("save", "stopped save", "update") else 0
        self._calls_left = self.rng.randrange(
            {"offload": 1, "save": 1, "stopped save": 1, "update": 4}.get(hang.where, 30)
        )
        self._stalled_cells = set()
        self.cluster._on_kill = self._note_kill

    def note_hang(self):
        if self.hung_at is None:
            self.hung_at = kernel.now()

    def _note_detection(self):
        if self.hung_at is not None and self.noticed_at is None:
            self.noticed_at = kernel.now()

    def _note_kill(self, worker):
        self._note_detection()
        self.rules.check_kill(worker)

    def kill_manager(self, *_, **__):
        self._note_detection()
        super().kill_manager()

    def note_progress(self, kind):
        if self.noticed_at is None or self.resumed_at is not None or kind != self._hang.resumes:
            return
        # A cell that is still in the lost step finishes its micro-batch, which is no progress.
        if kind == "request" or not kernel.current.task.process.actor._has_lost_the_step():
            self.resumed_at = kernel.now()

    def _enter(self, phase):
        super()._enter(phase)
        if phase == "generate" and self.rollout == self._hang.rollout and not self._is_armed:
            self._is_armed = self._is_due = True
            self._arm(self._hang.where)

    def _arm(self, where):
        stop_server = self.rules.check_server_stop
        self.rules.check_server_stop = lambda server: (self._note_detection(), stop_server(server))
        router = self.servers.router
        restart_router = router.restart
        router.restart = lambda: (self._note_detection(), restart_router())
        if where.startswith("server "):
            self.servers.hangs_in = where.removeprefix("server ")
        elif where == "replacement":
            self.servers.hangs_in = "memory"
            self.servers.processes[0].killed = True
        elif where in ("engine", "stopped server", "nan"):
            self.servers.on_request = self._break_server
        elif where == "router":
            self.note_hang()
            router.paused_until = math.inf
        elif where == "manager":
            self.kernel.later(self.rng.uniform(0, GENERATE_S), self._stop_manager)

    def _stop_manager(self):
        self.note_hang()
        self.manager_silent_until = math.inf

    def _break_server(self, server):
        """Break the server of the first request, so that the rollout depends on it."""
        del self.servers.on_request

        def strike():
            self.note_hang()
            if self._hang.where == "engine":
                server.hang()
            elif self._hang.where == "stopped server":
                server.freeze()
            else:
                server.computes_nan = True
                server.generate(0.0)

        self.kernel.later(self.rng.uniform(GENERATE_S / 10, GENERATE_S), strike)

    def before(self, kind, rank):
        where = self._hang.where
        if where == "all cells" and kind == "micro-batch" and self._is_due:
            self._stalled_cells.add(rank.cell)
            self._is_due = len(self._stalled_cells) < self.plan.cells
            self._harm(rank)
            rank.hangs = True
        in_micro_batch = where in ("compiler", "unknown compiler", "stopped rank")
        if not self._is_due or kind != ("micro-batch" if in_micro_batch else where.removeprefix("stopped ")):
            return
        if rank.cell != self._victim or rank.rank != self.plan.cell_size - 1:
            return
        self._calls_left -= 1
        if self._calls_left >= 0:
            return
        self._is_due = False
        self._harm(rank)
        if where in ("stopped rank", "stopped save"):
            rank.worker.paused_until = math.inf
        rank._compiles = where == "compiler"
        kernel.sleep(300.0 if where == "unknown compiler" else None)

    def _harm(self, rank):
        self.note_hang()
        self.rules.harm(rank.cell_state)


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
        return max(1, int(size * _TOKENS)), seconds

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


def timed_plan(seed, *, rollouts, colocate, cells=0, generate_s=GENERATE_S, **options):
    rng = random.Random(f"layout {seed}")
    cells = cells or rng.choice((2, 2, 2, 3, 4))
    size = rng.choice((1, 2, 2))
    options |= dict(colocate=colocate, offload_train=colocate, offload_rollout=colocate, deterministic=False)
    return Plan(
        cells=cells,
        dp=1,
        cell_size=size,
        servers=min(2, cells) if colocate else 2,
        servers_copy=True,
        gpus_per_node=size,
        spare_nodes=0,
        rollouts=rollouts,
        steps=1,
        samples_per_step=MICRO_BATCHES * cells,
        start_s=120.0,
        step_s=MICRO_BATCHES * MICRO_BATCH_S,
        save_s=rng.uniform(20, 60),
        generate_s=generate_s,
        options=readme_options() | dict(async_save=False, save_interval=1) | options,
        faults=(),
        independent_senders=colocate or seed % 3 > 0,
    )


def _directory():
    return tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None)


def simulate_hang(hang, seed, **options):
    """Return the `Stall` of one hang. `options` replace the defaults."""
    layout = dict(rollouts=hang.rollout + 1, colocate=hang.colocate, cells=hang.cells)
    plan = timed_plan(seed, **layout, save_interval=hang.save_interval, **options)
    if hang.where == "replacement":  # Like SGLang's, it is still without weights when the rollout ends.
        plan = replace(plan, servers_copy=False)
    with _directory() as root:
        world = HangingWorld(seed, root, plan, hang)
        violation, events = world.play()
    if world.resumed_at is None:
        return Stall(math.inf, math.inf, events, violation or "nothing has hung, or the hang was never noticed")
    ends_run = any(name.startswith("ended in") for name in world.counts)
    return Stall(world.noticed_at - world.hung_at, world.resumed_at - world.hung_at, events, violation, ends_run)


def simulate_slowness(seed, **options):
    """Return what a schedule without faults has killed or repeated, its violation or "", and what was slow in it."""
    plan = timed_plan(seed, rollouts=3, colocate=seed % 4 == 0, generate_s=_SHORT_GENERATE_S, **options)
    return alarms_of(*play_healthy(SlowWorld, seed, plan))


def play_healthy(make_world, seed, plan):
    """Run a schedule in which no server fails. Return the world, its violation or "", and its events."""
    with (
        _directory() as root,
        mock.patch.object(service, "_ROUND_S", _RARE_ROUND_S),
        mock.patch.object(pool, "_POLL_S", _RARE_ROUND_S / 2),
    ):
        world = make_world(seed, root, plan)
        return world, *world.play(hours=96)


def alarms_of(world, violation, events):
    """See `simulate_slowness`."""
    kills = "cell_dead", "manager_dead"
    alarms = [one for one in events if one.kind in kills or one.get("ok") is False or one.get("decision") == "discard"]
    if world.counts["drivers"] > 1:  # A run that starts over has a new log.
        violation = violation or "the run was restarted"
    world.counts["virtual seconds"] += int(world.kernel.now)
    return alarms, violation, world.counts
