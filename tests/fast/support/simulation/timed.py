"""A run with realistic times, to which other modules add hangs, slowness or failures.

The options are the launcher's defaults. A rollout generates for ten minutes and trains for about twenty, in micro-batches
of about 30 s.
"""

import contextlib
import os
import random
import tempfile
from collections import Counter
from types import SimpleNamespace
from unittest import mock

from ray.exceptions import ActorDiedError

from simulation import cluster, kernel, patching, ranks, servers
from simulation.defaults import readme_options
from simulation.launcher import NoLiveEngines
from simulation.plan import Plan
from simulation.world import World
from trainer_hooks.audit import audit
from trainer_hooks.cells.supervision.health import Phase
from trainer_hooks.events import log
from trainer_hooks.frameworks.batches.stored_batch import STORED, StoredSamples
from trainer_hooks.frameworks.driver import manager_watch
from trainer_hooks.frameworks.slime.driver import pool
from trainer_hooks.frameworks.slime.servers import service

MICRO_BATCH_S = 30.0
MICRO_BATCHES = 40
GENERATE_S = 600.0
#: The tokens of a typical sample.
TOKENS = 1000
_RARE_ROUND_S = 30.0
#: Options with which a silent cell is found after the default 60 s, in a twentieth of the heartbeats.
SLOWER_HEARTBEATS = dict(heartbeat_interval=10.0, heartbeat_misses=6)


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

    def push(self, version, servers):
        with self.phase("refit"):
            if servers != self._connected:
                kernel.sleep(15.0)
            for _ in range(5 if servers else 0):
                self._spend("update", self.world.rng.uniform(1, 6))
        super().push(version, servers)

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
        return TOKENS, MICRO_BATCH_S * self.rng.uniform(0.8, 1.2)

    def batch(self, rollout):
        if rollout not in self._batches:
            lengths, self.seconds[rollout] = zip(
                *(self.sample(rollout) for _ in range(self.plan.samples_per_step)), strict=True
            )
            columns = dict(tokens=[range(length) for length in lengths], rollout_ids=list(range(len(lengths))))
            self._batches[rollout] = {
                **columns,
                "response_lengths": list(lengths),
                STORED: StoredSamples([], [], [], cluster.put(None)),
            }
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
            mock.patch.object(manager_watch, "process_of", lambda actor: (("", 0), "")),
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
    )


def run_directory():
    return tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None)


def play_healthy(make_world, seed, plan):
    """Run a schedule in which no server fails. Return the world, its violation or "", and its events."""
    with (
        run_directory() as root,
        mock.patch.object(service, "_ROUND_S", _RARE_ROUND_S),
        mock.patch.object(pool, "_POLL_S", _RARE_ROUND_S / 2),
    ):
        world = make_world(seed, root, plan)
        return world, *world.play(hours=96)


def alarms_of(world, violation, events):
    """Return what a run without faults has killed or repeated, its violation or "", and what was slow in it."""
    kills = "cell_dead", "manager_dead"
    alarms = [one for one in events if one.kind in kills or one.get("ok") is False or one.get("decision") == "discard"]
    if world.counts["drivers"] > 1:  # A run that starts over has a new log.
        violation = violation or "the run was restarted"
    world.counts["virtual seconds"] += int(world.kernel.now)
    return alarms, violation, world.counts
