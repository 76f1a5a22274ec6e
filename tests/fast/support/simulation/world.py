"""Run one schedule: a training script with its launcher and its operator, and the rules that must hold."""

import contextlib
import hashlib
import logging
import os
import queue
import random
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import ray

from megatron_rollout import ray_utils
from megatron_rollout.config import ConfigError
from megatron_rollout.threads import Threads
from simulation import cluster, faults, kernel, ranks
from simulation.plan import ATTEMPT_S, draw
from simulation.storage import InjectedError, Storage
from trainer_hooks import log
from trainer_hooks.audit import audit
from trainer_hooks.cells import _remote_exits, rank
from trainer_hooks.cells.fleet import Fleet
from trainer_hooks.cells.health import CellTimeouts
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.frameworks import actor_start, cell_group, restart, resume, run
from trainer_hooks.frameworks.stored_batch import STORED

#: How long after the last fault the run must have trained a rollout at its full size.
RECOVERY_S = 2500.0
#: How long the operator takes to run the command again.
OPERATOR_S = 30.0

_world = None


class Restart(BaseException):
    """The launcher replaces its process."""


@dataclass(frozen=True)
class Outcome:
    """`violation` is "" if all rules held. `digest` covers every event with its time."""

    seed: int
    violation: str
    digest: str
    cells: int
    virtual_s: float
    counts: Counter


class World:
    def __init__(self, seed, root):
        self.plan = plan = draw(seed)
        self.kernel = kernel.Kernel(random.Random(seed))
        self.storage = Storage(root)
        nodes = -(-plan.cells * plan.cell_size // plan.gpus_per_node) + plan.spare_nodes
        self.cluster = cluster.Cluster(nodes, plan.gpus_per_node, self._check_kill)
        self.driver = None
        self.group = None
        #: The latest incarnation of each cell.
        self.cell_states = {}
        self.has_faulty_gpus = False
        self.counts = Counter()
        self.calm_at = 0.0
        self.finished = False
        self._unfired = list(plan.faults)
        self._phases = Counter()
        self._phase = ""
        self._harms = Counter()
        self._kills_in_save = 0
        self._log_was_behind = False
        self._excluded = set()

    # The script, the launcher and the operator.

    def launch(self):
        self.driver = kernel.Process()
        self.kernel.spawn(self._launcher, self.driver)

    def kill_driver(self, delay_s=OPERATOR_S):
        if self.driver.dead:
            return
        self.driver.dead = True
        self.group = None
        self.cell_states = {}
        self.storage.close_all()
        self.cluster.end_job()
        self.kernel.later(delay_s, self.launch)

    def _launcher(self):
        self.counts["drivers"] += 1
        run.run_of.cache_clear()
        resume._resumed.clear()
        self._phase = "launch"
        try:
            try:
                args = self.plan.args(self.storage)
                resumes = resume.prepare_resume(args)
                self.violate_if(
                    not resumes and self.storage.newest is not None, "the run starts over beside a checkpoint"
                )
                self._script(args)
            except Exception as error:
                if not restart.fatal_loss(error):
                    raise
                self._phase = "exit"
                restart.restart(self.plan.args(self.storage), error)
        except Restart:
            self.counts["restarts"] += 1
            self.kill_driver(1.0)
        except (Exception, SystemExit) as error:
            if not self._may_end_with(error):
                raise
            self.counts[f"ended in {self._phase} with {type(error).__name__}"] += 1
            self.finished = self._log_was_behind and "that its event log covers" in str(error)
            self.kill_driver()
        self.kernel.stopped = self.finished

    def _may_end_with(self, error):
        """Return whether the error would end a run without cells too."""
        if isinstance(error, ConfigError | SystemExit):
            return self.storage.newest is None or self.storage.has("absent") or self._log_was_behind
        if isinstance(error, OSError) and not isinstance(error, InjectedError):  # The log cannot be opened.
            return self._phase == "launch" and self.storage.has("log_unsynced")
        if self._phase == "start" and not any(
            state.holds_state and not state.harmed for state in self.cell_states.values()
        ):
            self._replace_faulty_gpus()
            return True
        if isinstance(error, StepFailed) and self.has_faulty_gpus:
            workers = [[worker for worker in cell.actors] for cell in self.group.cells.members]
            faulty = all(any(worker.gpu in worker.node.faulty for worker in cell) for cell in workers)
            self._replace_faulty_gpus()
            return faulty
        return isinstance(error, InjectedError)

    def _replace_faulty_gpus(self):
        for node in self.cluster.machines:
            node.faulty.clear()

    def _script(self, args):
        plan = self.plan
        gpus = plan.cells * plan.cell_size
        placement = self.cluster.placement_group([{"GPU": 1}] * gpus)
        while len(placement.places) < gpus:
            kernel.sleep(10.0)
        indices = [placement.places[bundle][1] for bundle in range(gpus)]
        group = ranks.Cells(self, args, 1, gpus, (placement, list(range(gpus)), indices))
        self._enter("start")
        rollout = min(group.create())
        self.group = group
        group.run.log.listeners.append(self._check_event)
        while True:
            self._enter("generate")
            # A run that waits for the end of its faults would otherwise take many steps.
            kernel.sleep(plan.generate_s if rollout < plan.rollouts else max(30.0, self.calm_at - kernel.now()))
            began = kernel.now()
            self._enter("train")
            group.async_train(rollout, self._batch(rollout))
            for cell in group.cells.members:
                wrong = {worker.actor.weights for worker in cell.actors} != {plan.weights_after(rollout)}
                self.violate_if(wrong and cell.alive, f"cell {cell.index} has wrong weights after rollout {rollout}")
            is_calm = not self._unfired and began > self.calm_at
            is_last = is_calm and rollout + 1 >= plan.rollouts and len(group.cells.members) == plan.cells
            if is_last or (rollout + 1) % args.save_interval == 0:
                self._enter("save")
                group.save_model(rollout, force_sync=is_last)
                self._log_was_behind |= not group.run.log.flush()
            rollout += 1
            if is_last:
                break
        self.violate_if(
            self.storage.read_checkpoint(rollout - 1, plan.cell_size) is None, "the last checkpoint is missing"
        )
        self._phase = "exit"
        args.num_rollout = rollout
        group._end()
        self.finished = True

    def _batch(self, rollout):
        rng = random.Random(rollout)
        lengths = [rng.randint(50, 150) for _ in range(self.plan.steps * self.plan.samples_per_step)]
        tokens = [range(length) for length in lengths]
        return {"tokens": tokens, "response_lengths": lengths, "rollout_ids": list(range(len(lengths))), STORED: None}

    def _enter(self, phase):
        """Begin a phase of the script, and schedule the faults that belong to it."""
        self._phase = phase
        self._kills_in_save = 0
        self._check_checkpoint()
        due = [fault for fault in self._unfired if (fault.phase, fault.occurrence) == (phase, self._phases[phase])]
        self._phases[phase] += 1
        for fault in due:
            self._unfired.remove(fault)
            self.counts[fault.kind] += 1
            self.calm_at = max(self.calm_at, kernel.now() + fault.delay_s + fault.duration_s)
            self.kernel.later(fault.delay_s, lambda fault=fault: faults.inject(self, fault))
            if fault.kind in ("cuda_error", "nan", "crash_loop", "slow_exit", "kill", "hang", "pause", "late_replies"):
                for _ in range(-(-self.plan.cell_size // self.plan.gpus_per_node)):  # The cell may need spare GPUs.
                    self.kernel.later(fault.delay_s + fault.duration_s, self.cluster.add_node)

    # The rules.

    def violate_if(self, broken, text):
        if broken and self.kernel.error is None:
            self.kernel.error = AssertionError(text)

    def harm(self, state):
        state.harmed = True
        self._harms[state.index] += 1

    def _check_kill(self, worker):
        """The driver kills only cells that a fault has touched, and one other cell at most if a save stalls."""
        state = worker.actor.cell_state
        if state.harmed or not state.holds_state or self._phase in ("start", "exit"):
            return
        self._kills_in_save += 1
        cell = None if self.group is None else self.group.cells.cells[state.index]
        others = [other for other in self.cell_states.values() if other is not state and other.holds_state]
        cause = None if cell is None else cell.cause
        stalled = self.storage.has("stalled") or self.storage.has("absent")
        if cause is not None and cause.kind.value == "stalled_save" and stalled:
            self.violate_if(self._kills_in_save > 1, "a stalled save kills one cell after another")
            self.violate_if(not others and not self._harms, "a stalled save kills the last cell")
        else:
            excused = cause is not None and ("InjectedError" in cause.detail or "lost or excluded" in cause.detail)
            self.violate_if(not excused, f"the healthy cell {state.index} is killed: {cause}")

    def _check_event(self, event):
        places = set(map(tuple, event.get("places", ())))
        if event.kind == "cell_resumed":
            self._excluded -= places
        elif event.kind == "gpus_excluded" and self.group.run.log.flush():
            self._excluded |= places
        if event.kind == "gpus_excluded" and not self.has_faulty_gpus:
            workers = self.cell_states[event["cell"]].workers
            repeated = self._harms[event["cell"]] > self.plan.options["max_cell_restarts"]
            stuck = any(worker.exit_s > 100 for worker in workers)
            self.violate_if(not (repeated or stuck), f"sound GPUs are excluded: {event['cause']}")

    def check_gpu_is_free(self, worker):
        others = [one for one in worker.node.workers.values() if one.gpu == worker.gpu and one is not worker]
        holders = [one for one in others if one.actor is not None and one.actor.cells is not None]
        self.violate_if(holders, "a rank starts on a GPU that the previous one still holds")
        if (worker.node.id, worker.gpu) in self._excluded and self._phase == "start":
            table = run.run_of(str(self.storage.output_dir), self.plan.cells, False, ()).slots
            cells = [table.of_cell(cell) for cell in range(self.plan.cells)]
            sound = any(self._excluded.isdisjoint((slot.node, slot.gpu) for slot in slots) for slots in cells)
            self.violate_if(sound, "a restart uses excluded GPUs")
        colocated = self.plan.options["colocate"] and self._phase == "generate"
        self.violate_if(colocated, "a rank starts while the colocated servers hold its GPU")

    def _check_checkpoint(self):
        """Once a checkpoint was complete, it or a newer one must load."""
        newest = self.storage.newest
        if newest is not None:
            sound = self.storage.read_checkpoint(newest, self.plan.cell_size) == self.plan.weights_after(newest)
            self.violate_if(not sound, f"checkpoint {newest} was complete and is destroyed")

    def run(self):
        """Return the first violation, or ""."""
        self.launch()
        limit_s = 0.0
        while not self.finished and self.kernel.error is None and limit_s < self.calm_at + RECOVERY_S:
            limit_s = self.calm_at + RECOVERY_S
            self.kernel.run(limit_s)
        self._check_checkpoint()
        if (error := self.kernel.error) is not None:
            return str(error) if type(error) is AssertionError else "".join(traceback.format_exception(error))
        if not self.finished:
            states = [cell.state.value for cell in self.group.cells.cells.values()] if self.group else []
            return f"the run is not back at full size: it is in the phase {self._phase!r}, and its cells are {states}"
        return ""


class _Current:
    """Forwards to a part of the running world."""

    def __init__(self, part):
        self._part = part

    def __getattr__(self, name):
        return getattr(getattr(_world, self._part), name)


def _of_cluster(name):
    return lambda *args, **kwargs: getattr(_world.cluster, name)(*args, **kwargs)


def _raise_restart(*_):
    raise Restart


def _watcher_failed(message, *args):
    _world.violate_if(True, f"{message % args}\n{traceback.format_exc()}")


@contextlib.contextmanager
def simulated(verbose=False):
    """Replace the product's clock, threads, Ray and I/O. `simulate` can be called inside this context."""
    real = {"time": time, "threading": threading, "queue": queue}
    packages = ("trainer_hooks.cells", "trainer_hooks.frameworks", "trainer_hooks.log", "trainer_hooks.run_health")
    with contextlib.ExitStack() as stack:

        def replace(owner, **values):
            stack.enter_context(mock.patch.multiple(owner, create=True, **values))

        for module in [module for name, module in sys.modules.items() if name.startswith(packages)]:
            for name, value in real.items():
                if vars(module).get(name) is value:
                    replace(module, **{name: kernel.MODULES[name]})
            if vars(module).get("Threads") is Threads:
                replace(module, Threads=kernel.Threads)
        stack.enter_context(mock.patch.dict(Fleet.__init__.__kwdefaults__, clock=kernel.now))
        replace(ray, get=cluster.get, wait=cluster.wait, put=cluster.put, get_gpu_ids=cluster.get_gpu_ids)
        replace(ray, is_initialized=lambda: True, **{name: _of_cluster(name) for name in ("kill", "nodes", "remote")})
        groups = ("placement_group", "placement_group_table", "remove_placement_group")
        replace(ray.util, get_node_ip_address=lambda: "driver", **{name: _of_cluster(name) for name in groups})
        replace(ray_utils, forbid_automatic_start=lambda: None)
        replace(_remote_exits, ray_utils=SimpleNamespace(kill_actors=cluster.kill_processes))
        replace(CellTimeouts, attempt_s=ATTEMPT_S)
        replace(rank, CrossCellGroup=ranks.Link, send_state=ranks.send_state, receive_state=ranks.receive_state)
        replace(rank, synchronize=lambda: None, fault_point=lambda name: None)
        replace(log, os=_Current("storage"))
        replace(actor_start, _thread=kernel.Local())
        replace(actor_start.RayWithThreads, limit_s=None)
        no_exit_hooks = SimpleNamespace(register=lambda hook: None, unregister=lambda hook: None)
        replace(cell_group, atexit=no_exit_hooks, report_memory=lambda *_: None)
        replace(run, StoreServer=lambda host: SimpleNamespace(address=""))
        replace(restart, _replace_process=_raise_restart, print=print if verbose else lambda *_, **__: None)
        replace(logging.getLogger(Fleet.__module__), exception=_watcher_failed)
        stack.callback(run.run_of.cache_clear)
        if not verbose:
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.CRITICAL)
        yield


def simulate(seed, show=None):
    """Run the schedule of a seed and return its `Outcome`. `show` is called with the plan and each logged event."""
    global _world
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as root:
        _world = world = World(seed, root)
        try:
            violation = world.run()
            path = world.storage.output_dir / "events.jsonl"
            events = log.read_events(path) if path.exists() else []
        finally:
            world.kernel.close()
            world.storage.close_all()
    if not violation:
        violation = "; ".join(audit(events, unfinished=world.group is None).problems)
    if show is not None:
        for item in (world.plan, *events):
            show(item)
    history = [
        (event.time, event.kind, event.get("cell"), event.get("votes"), event.get("samples")) for event in events
    ]
    digest = hashlib.blake2b(repr(history).encode(), digest_size=8).hexdigest()
    world.counts.update(event.kind for event in events if event.kind in ("cell_dead", "gpus_excluded", "cell_given_up"))
    return Outcome(seed, violation, digest, world.plan.cells, world.kernel.now, world.counts)
