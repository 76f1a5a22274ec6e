"""Run one schedule: a training script with its launcher and its operator."""

import contextlib
import hashlib
import math
import os
import random
import tempfile
import traceback
from collections import Counter
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest import mock

from ray.exceptions import RayActorError, RayError

from megatron_rollout.config.flags import ConfigError
from simulation import cluster, faults, kernel, launcher, patching, ranks, servers
from simulation.endings import may_end_with
from simulation.launcher import MoreGpus, fatal_loss, note_failed_start, relaunch, save_live_state
from simulation.patching import Restart
from simulation.plan import BROKEN_GPU, LASTING, draw
from simulation.recovery_rules import RecoveryRules
from simulation.rules import Rules
from simulation.stall_rules import StallRules, is_last_resort
from simulation.storage import Storage
from trainer_hooks.audit import audit
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.events import log
from trainer_hooks.frameworks.batches.stored_batch import STORED, StoredSamples
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.options import timeouts
from trainer_hooks.frameworks.slime.servers.manager import SupervisingManager, with_mixin

#: How long after the last fault the run must have trained a rollout at its full size, and the same if a node stays broken.
RECOVERY_S = 2500.0
LASTING_RECOVERY_S = 20_000.0
#: How long the operator takes to run the command again.
OPERATOR_S = 30.0
#: The rollouts of the calm day. The clock skips the time between them, in which the supervision would only poll.
CALM_ROLLOUTS = 2
#: What a fault can make a driver raise. Any other exception is a crash, which neither a restart nor an end may hide.
_OF_FAULTS = ConfigError, OSError, RayError, RuntimeError

Manager = with_mixin(SupervisingManager, servers.Manager)


@dataclass(frozen=True)
class Outcome:
    """`violation` is "" if all rules held. `digest` covers every event with its time.

    `throughput` is that during a watched fault, relative to what the working hardware allows.
    """

    seed: int
    violation: str
    digest: str
    cells: int
    virtual_s: float
    counts: Counter
    throughput: float | None
    longest_stall_s: float


class World:
    def __init__(self, seed, root, plan=None):
        #: The schedule, and the same with the cells and servers of the current launch.
        self.full_plan = self.plan = plan = plan or draw(seed)
        self._seed = seed
        self.recovery = RecoveryRules(self)
        self.rules = Rules(self)
        self.stalls = StallRules(self)
        self.kernel = kernel.Kernel(random.Random(seed))
        if plan.skips_polls:
            self.kernel.is_quiet = self._servers_are_quiet
        self.storage = Storage(root)
        nodes = math.ceil(plan.gpus / plan.gpus_per_node) + plan.spare_nodes
        self.cluster = cluster.Cluster(nodes, plan.gpus_per_node, self.rules.check_kill)
        self.driver = None
        self.group = None
        #: The latest incarnation of each cell.
        self.cell_states = {}
        self.servers = None
        self.trainer_has_gpus = False
        self.generate_s = 0.0
        self.supervisor = None
        self.failing_heals = 0
        self.start_s = plan.start_s
        #: A cell, and until when it cannot start on any node.
        self.cannot_start = None, 0.0
        #: By cell, how many of its next shares end with a crash.
        self.late_crashes = Counter()
        #: The drivers up to this number lose all their cells in a step.
        self.doomed_drivers = 0
        #: What the launcher passes on when it replaces its process.
        self.environment = {}
        #: The row that gives non-finite gradients in every batch, and the one that raises an error.
        self.bad_row = None
        self.bad_input = None
        #: A process that saves cannot exit before then.
        self.writers_stuck_until = 0.0
        #: Whether the next start of the framework fails, because a port is in use.
        self.has_busy_port = any((fault.kind, fault.phase) == ("port_in_use", "launch") for fault in plan.faults)
        #: Whether it waits forever, because its first server never listens.
        self.has_hanging_start = any((one.kind, one.phase) == ("first_server_hangs", "launch") for one in plan.faults)
        #: How many of the next generations have a NaN reward, and its row in the batch that is being trained.
        self.nan_rewards = 0
        self.nan_row = None
        self.counts = Counter()
        self.calm_at = 0.0
        self.finished = False
        self._unfired = list(plan.faults)
        self._phases = Counter()
        self._phase = ""
        self._batches = {}
        self._calm_rollouts = 0
        self._log_was_behind = False
        self._has_lasting_fault = bool(plan.cause) or any(fault.kind in LASTING for fault in plan.faults)

    @property
    def phase(self):
        return self._phase

    def _servers_are_quiet(self):
        if self.servers is None or self.group is None or self._phase not in ("generate", "train", "save"):
            return False
        router = self.servers.router
        if router.killed or router.paused_until > kernel.now() or not self.supervisor.routing.settled:
            return False
        return all(
            one.joined
            and one.alive
            and one.url in router.workers
            and not (one.hangs or one.computes_nan or one.is_stale)
            for one in self.servers.processes
        )

    # The script, the launcher and the operator.

    def launch(self):
        self.driver = kernel.Process()
        self.kernel.spawn(self._launcher, self.driver)

    def kill_driver(self, delay_s=OPERATOR_S):
        if self.driver.dead:
            return
        self.driver.dead = True
        if delay_s == OPERATOR_S:
            self.environment = {}
            self.recovery.note_operator()
        self.group = None
        self.servers = None
        self.cell_states = {}
        self.storage.close_all()
        self.cluster.end_job()
        self.kernel.later(delay_s, self.launch)

    def lose_node(self, node):
        for worker in node.workers.values():
            if worker.actor is not None:
                worker.actor.cell_state.harmed = True
        self.cluster.lose_node(node, notice_s=self.kernel.rng.uniform(0, 30))

    def _launcher(self):
        self.counts["drivers"] += 1
        self.plan = self.full_plan
        self.rules.note_driver()
        self.stalls.note_driver()
        launcher.forget_process()
        self._phase = "launch"
        with self._until_the_process_ends():
            args = self.plan.args(self.storage)
            resumes = resume.prepare_resume(args)  # Ray is not running yet, so an error here gets no restart.
            self.recovery.note_driver(resumes)
            self.violate_if(not resumes and self.storage.newest is not None, "the run starts over beside a checkpoint")
            try:
                self._script(args)
            except MoreGpus:
                self._phase = "exit"
                relaunch.restart_as_planned("it can use more GPUs")
            except _OF_FAULTS as error:
                self._handle_failure(args, error)

    def _end_hung_start(self, args, error):
        """This runs on the thread of the start's clock."""
        self.counts["hung starts"] += 1
        self.stalls.note_hung_start()
        with self._until_the_process_ends():
            self._handle_failure(args, error)

    @contextlib.contextmanager
    def _until_the_process_ends(self):
        try:
            yield
        except Restart as restart:
            (pause_s,) = restart.args
            self.counts["restarts"] += 1
            self.stalls.note_restart()
            self.counts["pauses before a restart"] += pause_s > 0
            if pause_s:
                self.calm_at = max(self.calm_at, kernel.now() + pause_s)
            self.kill_driver(1.0 + pause_s)
        except (*_OF_FAULTS, SystemExit) as error:
            if not self._may_end_with(error):
                raise
            self.counts[f"ended in {self._phase} with {type(error).__name__}"] += 1
            self.finished = self._log_was_behind and "or the log ends early" in str(error)
            self.kill_driver()
        self.kernel.stopped = self.finished

    def _handle_failure(self, args, error):
        """Do what the launcher does after the script has failed. This raises Restart, or what ends the run."""
        failure = error if isinstance(error, ConfigError) else note_failed_start(args, error)
        if not fatal_loss(failure):
            raise error
        self.rules.check_loss(error)
        self._save_before_restart(failure)
        self.recovery.note_loss(error)
        if self._is_beyond_restart():
            self._repair()
        self._phase = "exit"
        try:
            relaunch.restart(self.plan.args(self.storage), failure)
        except Restart as restart:
            self.recovery.check_run_restart(*restart.args)
            raise

    def _is_beyond_restart(self):
        """Return whether all cells, or all servers, have a lasting fault, and the other nodes cannot carry the run."""
        of_cells = [state.lies_on(*LASTING) for state in self.cell_states.values()]
        of_servers = [server.node.has(*LASTING) for server in self.servers.processes] if self.servers else []
        return any(side and all(side) for side in (of_cells, of_servers)) and not self.has_enough_sound_nodes()

    def has_enough_sound_nodes(self):
        nodes = [node for node in self.cluster.machines if node.is_up]
        return sum(node.gpus for node in nodes if not (node.faulty or node.has(*node.faults))) >= self.plan.gpus

    def _save_before_restart(self, error):
        if is_last_resort(error):
            save_live_state(error)
            self.stalls.check_last_resort(error)

    _may_end_with = may_end_with

    def _repair(self):
        """Do what an operator does after a run has ended."""
        self.bad_row = self.bad_input = None
        for node in list(self.cluster.machines):
            for _ in range(self.plan.nodes_per_cell if node.faulty else 0):  # The run may have excluded its GPUs.
                self.cluster.add_node()
            node.repair()
        return True

    def _script(self, args):
        """Do what slime's train.py or train_async.py does, until a calm day has passed at full size."""
        group, manager, rollout = self._start(args)
        plan = self.plan
        generation = None
        while True:
            self._update(group, manager)
            self.recovery.note_rollout(rollout)
            self._enter("generate")
            if generation is None:
                self._generate(manager, rollout)
            if plan.overlaps:
                generation = kernel.Threads().submit(self._generate, manager, rollout + 1)
            self._offload(manager)
            is_calm = not self._unfired and kernel.now() > self.calm_at
            self._enter("train")
            began = kernel.now()
            group.async_train(rollout, self._generated(rollout))
            self.rules.check_training(rollout, kernel.now() - began)
            self.recovery.note_training(kernel.now() - began)
            has_recovered = is_calm and rollout + 1 >= plan.rollouts and self.rules.is_at_full_size()
            is_last = has_recovered and self._calm_rollouts == CALM_ROLLOUTS
            if is_last or (rollout + 1) % args.save_interval == 0:
                self._enter("save")
                try:
                    group.save_model(rollout, force_sync=is_last)
                finally:
                    self._log_was_behind |= not group.run.log.flush()
            if generation is not None:
                generation.result()
            if is_last:
                break
            if has_recovered:
                self._pass_calm_hours()
            rollout += 1
        self.violate_if(self.storage.read_checkpoint(rollout, plan.cell_size) is None, "the last checkpoint is missing")
        self._phase = "exit"
        args.num_rollout = rollout + 1
        group._end()
        self.finished = True

    def _pass_calm_hours(self):
        self._calm_rollouts += 1
        self.kernel.skip(self.plan.calm_s / CALM_ROLLOUTS)
        self.stalls.excuse(self.plan.calm_s / CALM_ROLLOUTS)
        self.calm_at = kernel.now()
        kernel.sleep(1.0)  # Everything that polls sees the new time.

    def _generate(self, manager, rollout):
        plan = self.plan
        self.generate_s = plan.generate_s
        if self._calm_rollouts and kernel.now() < self.calm_at + plan.generate_s:
            self.generate_s = 1.0
        elif rollout >= plan.rollouts and not plan.watched_s:  # A run that only waits would otherwise take many steps.
            self.generate_s = max(30.0, self.calm_at - kernel.now(), min(300.0, (kernel.now() - self.calm_at) / 2))
        began, planned_s = kernel.now(), self.generate_s
        if manager is None:
            kernel.sleep(planned_s)
        else:
            manager.generate(rollout)
        self.stalls.excuse(min(planned_s, kernel.now() - began))

    def _start(self, args):
        drivers = self.counts["drivers"]
        choice = random.Random(f"placement {self._seed} {drivers}") if drivers > 1 else None  # At first, all are alike.
        create = partial(self.cluster.reserve_for_framework, rng=choice)
        plan, placement = launcher.reserve_gpus(args, self.plan, create, partial(self._end_hung_start, args))
        self.plan = plan
        self.counts["launches on fewer GPUs"] += plan is not self.full_plan
        while len(placement.places) < plan.gpus:
            kernel.sleep(10.0)
        self.rules.check_placement(frozenset((node.id, gpu) for node, gpu in placement.places.values()))
        if self.has_busy_port:
            self.has_busy_port = False
            raise RayActorError(None, "OSError: [Errno 98] Address already in use", actor_init_failed=True)
        if self.has_hanging_start:
            self.has_hanging_start = False
            kernel.sleep(None)
        manager = None
        handle = None
        if plan.servers:
            self.servers = servers.Servers(self, placement)
            self.servers.start_in_framework()
            manager = Manager(args, self)
            self.supervisor = manager._service.policy
            handle = SimpleNamespace(
                server_control=SimpleNamespace(remote=lambda: cluster.put(manager.server_control()))
            )
        self._offload(manager)
        bundles = range(plan.gpus)
        places = placement, bundles, [placement.places[bundle][1] for bundle in bundles]
        group = ranks.Cells(self, args, 1, plan.cells * plan.cell_size, places)
        self._enter("start")
        rollout = min(group.create(handle))
        self.group = group
        return group, manager, rollout

    def _offload(self, manager):
        if manager is not None and self.plan.options["colocate"]:
            manager.offload()
            self.rules.check_offload()
        self.trainer_has_gpus = True

    def _update(self, group, manager):
        self.trainer_has_gpus = False
        self._enter("update")
        if manager is None:
            group.run.has_begun = True  # A real run without servers has --debug-train-only, which does this.
            return
        if self.plan.options["colocate"]:
            manager.onload_weights()
        group.update_weights()
        paused = [one.number for one in self.servers.processes if one.is_paused and one.joined and one.accepts_weights]
        self.violate_if(paused, f"the servers {paused} stay paused after an update")
        if self.plan.options["colocate"]:
            manager.onload_kv()

    def batch(self, rollout):
        if rollout not in self._batches:
            rng = random.Random(rollout)
            lengths = [rng.randint(50, 150) for _ in range(self.plan.steps * self.plan.samples_per_step)]
            columns = dict(tokens=[range(length) for length in lengths], rollout_ids=list(range(len(lengths))))
            self._batches[rollout] = {
                **columns,
                "response_lengths": lengths,
                STORED: StoredSamples([], [], [], cluster.put(None)),
            }
        return self._batches[rollout]

    def _generated(self, rollout):
        """Return the batch of a rollout, with the rewards of this generation."""
        batch = self.batch(rollout)
        self.nan_row = 0 if self.nan_rewards else None
        self.nan_rewards -= bool(self.nan_rewards)
        rewards = [math.nan if row == self.nan_row else 1.0 for row in range(len(batch["tokens"]))]
        return launcher.stored(batch | {"rewards": rewards})

    def _enter(self, phase):
        """Begin a phase of the script, and schedule the faults that belong to it."""
        self._phase = phase
        self.kernel.end_doze()
        self.rules.note_phase()
        self.recovery.check_return()
        due = [fault for fault in self._unfired if (fault.phase, fault.occurrence) == (phase, self._phases[phase])]
        self._phases[phase] += 1
        if due:
            self._watch(due[0])
        for fault in due:
            self._unfired.remove(fault)
            self.counts[fault.kind] += 1
            end_s = fault.delay_s + (fault.duration_s if fault.duration_s < math.inf else 0.0)
            self.calm_at = max(self.calm_at, kernel.now() + max(end_s, self.plan.watched_s))
            self.kernel.later(fault.delay_s, lambda fault=fault: self._inject(fault))
            for _ in range(self._spares_after(fault)):
                self.kernel.later(end_s, self.cluster.add_node)

    def _watch(self, fault):
        if self.plan.cause:
            self.recovery.watch(fault)
        elif self.plan.watched_s:
            self.rules.watch(fault)

    def _inject(self, fault):
        self.stalls.note_fault()
        faults.inject(self, fault)

    def _spares_after(self, fault):
        """Return how many nodes join after a fault. Unless it breaks hardware, the run must do with those it has."""
        plan = self.full_plan
        if fault.kind in LASTING and not plan.watched_s:
            return plan.nodes_per_cell * (2 * plan.cells + plan.servers)
        if fault.kind in BROKEN_GPU and plan.replaces_gpus:
            return plan.nodes_per_cell
        return 0

    def violate_if(self, broken, text):
        if broken and self.kernel.error is None:
            self.kernel.error = AssertionError(text)

    def run(self):
        """Return the first violation, or ""."""
        self.launch()
        limit_s = 0.0
        recovery_s = LASTING_RECOVERY_S if self._has_lasting_fault else RECOVERY_S
        if self.plan.stretch > 1:  # By default, the last cell may hang in a save for `outage_s`.
            recovery_s = self.plan.stretch * recovery_s + self.plan.outage_s
        while not self.finished and self.kernel.error is None:
            is_watched = self.plan.cause and not self._calm_rollouts
            due_s = self.calm_at + max(recovery_s, self.recovery.retry_ends_s if is_watched else 0.0)
            due_s += self.stalls.repeated_waits_s()
            if limit_s >= due_s:
                break
            limit_s = due_s
            self.kernel.run(limit_s)
        self.rules.check_checkpoint()
        if self.finished:
            self.stalls.end_stall()
        if (error := self.kernel.error) is not None:
            return str(error) if type(error) is AssertionError else "".join(traceback.format_exception(error))
        if not self.finished:
            states = [cell.state.value for cell in self.group.cells.cells.values()] if self.group else []
            when = "after calm hours" if self._calm_rollouts else "after its faults"
            return f"the run is not back at full size {when}: it is in the phase {self._phase!r}, and its cells are {states}"
        return ""


def simulate(seed, show=None, plan=None):
    """Run `plan`, or the one that the seed draws, and return its `Outcome`. `show` gets the plan and each event."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as root:
        world = World(seed, root, plan)
        patching.world = world
        try:
            with (
                mock.patch.object(CellTimeouts, "outage_s", world.plan.outage_s),
                mock.patch.object(timeouts, "MARGIN_S", world.plan.margin_s),
            ):
                violation = world.run()
            path = world.storage.output_dir / "events.jsonl"
            events = log.read_events(path) if path.exists() else []
        finally:
            world.kernel.close()
            world.storage.close_all()
    world.recovery.check_report(events)
    world.counts["quorums without the same bits"] += sum(event.get("inexact", False) for event in events)
    if not violation:
        violation = str(world.kernel.error or "") or "; ".join(audit(events, unfinished=world.group is None).problems)
    if show is not None:
        for item in (world.plan, *events):
            show(item)
    history = [
        (event.time, event.kind, event.get("cell"), event.get("votes"), event.get("samples")) for event in events
    ]
    digest = hashlib.blake2b(repr(history).encode(), digest_size=8).hexdigest()
    world.counts.update(
        event.kind for event in events if event.kind in ("cell_dead", "gpus_excluded", "cell_given_up", "straggler")
    )
    world.counts.update(
        f"death by {event['cause']}" for event in events if event.kind == "cell_dead" and "detail" in event.fields
    )
    world.counts["steps that started over"] += sum("starting over" in str(event.get("votes")) for event in events)
    figures = world.kernel.now, world.counts, world.rules.throughput, world.stalls.longest_s
    return Outcome(seed, violation, digest, world.full_plan.cells, *figures)
