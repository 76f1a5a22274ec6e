"""Run one schedule: a training script with its launcher and its operator, and the rules that must hold."""

import hashlib
import math
import os
import random
import tempfile
import traceback
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace

from megatron_rollout.config import ConfigError
from simulation import cluster, faults, kernel, patching, ranks, servers
from simulation.patching import Restart
from simulation.plan import draw
from simulation.storage import InjectedError, Storage
from trainer_hooks import log
from trainer_hooks.audit import audit
from trainer_hooks.cells.train_group import StepFailed
from trainer_hooks.frameworks import run
from trainer_hooks.frameworks.checkpoints import restart, resume
from trainer_hooks.frameworks.servers import updates
from trainer_hooks.frameworks.servers.manager import BlockingManager, with_mixin
from trainer_hooks.frameworks.stored_batch import STORED

#: How long after the last fault the run must have trained a rollout at its full size.
RECOVERY_S = 2500.0
#: How long the operator takes to run the command again.
OPERATOR_S = 30.0

Manager = with_mixin(BlockingManager, servers.Manager)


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
        nodes = math.ceil(plan.gpus / plan.gpus_per_node) + plan.spare_nodes
        self.cluster = cluster.Cluster(nodes, plan.gpus_per_node, self._check_kill)
        self.driver = None
        self.group = None
        #: The latest incarnation of each cell.
        self.cell_states = {}
        self.servers = None
        self.trainer_has_gpus = False
        self.generate_s = 0.0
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
        self.servers = None
        self.cell_states = {}
        self.storage.close_all()
        self.cluster.end_job()
        self.kernel.later(delay_s, self.launch)

    def _launcher(self):
        self.counts["drivers"] += 1
        run.run_of.cache_clear()
        resume._resumed.clear()
        updates._POOLS.clear()
        updates._TRAINERS = kernel.RLock()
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
                self._check_loss(error)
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
        if isinstance(error, OSError) and self._phase == "launch":  # The log cannot be opened.
            return self.storage.has("log_unsynced")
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
        """Do what slime's train.py does, until a rollout has been trained at full size after the last fault."""
        plan = self.plan
        group, manager, rollout = self._start(args)
        while True:
            self._update(group, manager)
            self._enter("generate")
            # A run that waits for the end of its faults would otherwise take many steps.
            self.generate_s = plan.generate_s if rollout < plan.rollouts else max(30.0, self.calm_at - kernel.now())
            if manager is None:
                kernel.sleep(self.generate_s)
            else:
                manager.generate(rollout)
            self._offload(manager)
            is_calm = not self._unfired and kernel.now() > self.calm_at
            self._enter("train")
            group.async_train(rollout, self._batch(rollout))
            for cell in group.cells.members:
                wrong = {worker.actor.weights for worker in cell.actors} != {plan.weights_after(rollout)}
                self.violate_if(wrong and cell.alive, f"cell {cell.index} has wrong weights after rollout {rollout}")
            is_last = is_calm and rollout + 1 >= plan.rollouts and self._is_at_full_size()
            if is_last or (rollout + 1) % args.save_interval == 0:
                self._enter("save")
                group.save_model(rollout, force_sync=is_last)
                self._log_was_behind |= not group.run.log.flush()
            if is_last:
                break
            rollout += 1
        self.violate_if(self.storage.read_checkpoint(rollout, plan.cell_size) is None, "the last checkpoint is missing")
        self._phase = "exit"
        args.num_rollout = rollout + 1
        group._end()
        self.finished = True

    def _start(self, args):
        plan = self.plan
        placement = self.cluster.placement_group([{"GPU": 1}] * plan.gpus)
        while len(placement.places) < plan.gpus:
            kernel.sleep(10.0)
        manager = None
        handle = None
        if plan.servers:
            self.servers = servers.Servers(self, placement)
            manager = Manager(args, self)
            handle = SimpleNamespace(
                server_control=SimpleNamespace(remote=lambda: cluster.put(manager.server_control()))
            )
        self._offload(manager)
        bundles = range(plan.gpus)
        places = placement, bundles, [placement.places[bundle][1] for bundle in bundles]
        group = ranks.Cells(self, args, 1, plan.cells * plan.cell_size, places)
        self._enter("start")
        rollout = min(group.create(handle))
        group._version = group.run.history.version
        group.run.log.listeners.append(self._check_event)
        self.group = group
        return group, manager, rollout

    def _offload(self, manager):
        if manager is not None and self.plan.options["colocate"]:
            manager.offload()
        self.trainer_has_gpus = True

    def _update(self, group, manager):
        self.trainer_has_gpus = False
        self._enter("update")
        if manager is None:
            return
        if self.plan.options["colocate"]:
            manager.onload_weights()
        group.update_weights()
        if self.plan.options["colocate"]:
            manager.onload_kv()

    def _is_on_faulty_gpu(self, index):
        return any(worker.gpu in worker.node.faulty for worker in self.cell_states[index].workers)

    def _is_at_full_size(self):
        cells = self.group.cells
        for index in set(cells.cells).difference(cell.index for cell in cells.members):
            if index not in cells._exclusions.unproven or not self._is_on_faulty_gpu(index):  # It gets no second spare.
                return False
        if self.servers is None:
            return True
        serving = {server.url for server in self.servers.processes if server.alive and server.joined}
        return len(serving) == self.plan.servers and self.servers.router.workers == serving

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
                for _ in range(
                    math.ceil(self.plan.cell_size / self.plan.gpus_per_node)
                ):  # The cell may need spare GPUs.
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
        stall_ends = max(self.storage.until["stalled"], self.storage.until["absent"])
        stalled = stall_ends > max(0.0, kernel.now() - 60.0)  # The limit and one look at the files.
        if cause is not None and cause.kind.value == "stalled_save" and stalled:
            self.violate_if(self._kills_in_save > 1, "a stalled save kills one cell after another")
            self.violate_if(not others and not self._harms, "a stalled save kills the last cell")
        else:
            excused = cause is not None and ("InjectedError" in cause.detail or "lost or excluded" in cause.detail)
            self.violate_if(not excused, f"the healthy cell {state.index} is killed: {cause}")

    def _check_loss(self, error):
        """Lost servers cause a restart only if no replacement could start."""
        if isinstance(error, restart.NoLiveEngines):
            excuses = ("used up their restarts", "has had GPUs", "came back within", "NoLiveCells")
            self.violate_if(not any(excuse in str(error) for excuse in excuses), f"a needless restart: {error}")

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
        if event.kind == "gpus_excluded" and event["cause"].startswith("non finite"):
            nodes = {node.id: node for node in self.cluster.machines}
            self.violate_if(any(gpu not in nodes[node].faulty for node, gpu in places), "a sound GPU is blamed for NaN")

    def check_gpu_is_free(self, worker):
        others = [one for one in worker.node.workers.values() if one.gpu == worker.gpu and one is not worker]
        # The driver cannot wait for a process that has never said who it is, and waits only for the start timeout.
        known = [one for one in others if one.actor is not None and one.actor.is_identified and not one.was_unreachable]
        holders = [one for one in known if one.actor.cells is not None and one.exit_s < 100]
        self.violate_if(holders, "a rank starts on a GPU that the previous one still holds")
        if (worker.node.id, worker.gpu) in self._excluded and self._phase == "start":
            table = run.run_of(str(self.storage.output_dir), self.plan.cells, False, ()).slots
            cells = [table.of_cell(cell) for cell in range(self.plan.cells)]
            sound = any(self._excluded.isdisjoint((slot.node, slot.gpu) for slot in slots) for slots in cells)
            self.violate_if(sound, "a restart uses excluded GPUs")
        colocated = self.plan.options["colocate"] and not self.trainer_has_gpus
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


def simulate(seed, show=None):
    """Run the schedule of a seed and return its `Outcome`. `show` is called with the plan and each logged event."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as root:
        world = World(seed, root)
        patching.world = world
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
