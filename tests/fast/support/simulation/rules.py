"""What must hold in every schedule. The rules judge by what the faults have done, not by what the product concludes."""

from collections import Counter

from simulation import kernel
from simulation.cluster import are_cut
from simulation.launcher import NoLiveEngines
from simulation.links import LINK_FAULTS
from simulation.stall_rules import is_last_resort
from trainer_hooks.cells.train_group import NoCellCanGoOn
from trainer_hooks.frameworks.driver import run

#: The least throughput during a lasting fault, relative to what the working hardware allows.
MIN_THROUGHPUT = 0.8
#: For this long after its end, a fault of a link can still be the reason of a decision.
_LINK_MEMORY_S = 200.0


def _has_most_failed_pairs(state, members):
    """Return whether a cell cannot reach some member that itself fails to reach no more members than the cell does."""

    def unreachable_from(cell):
        return [
            other
            for other in members
            if any(are_cut({ours.node, theirs.node}) for ours, theirs in zip(cell.workers, other.workers, strict=True))
        ]

    partners = unreachable_from(state)
    return any(len(unreachable_from(partner)) <= len(partners) for partner in partners)


class Rules:
    """The world tells this class what happens.

    Attributes:
        throughput: That during the watched fault, relative to what the working hardware allows.
    """

    def __init__(self, world):
        self.world = world
        self.throughput = None
        self._link_memory_s = self.plan.stretch * _LINK_MEMORY_S
        #: A process that takes longer to exit may outlast --cell-start-timeout.
        self._stuck_s = 100.0 * self.plan.stretch
        self._kills_in_save = 0
        self._excluded = set()
        #: When the training of each rollout ended, and how long it took.
        self._trained = []
        self._shares = ()
        self.note_driver()

    @property
    def plan(self):
        return self.world.plan

    def _violate_if(self, broken, text):
        self.world.violate_if(broken, text)

    def _run(self):
        return run.run_of(str(self.world.storage.output_dir), self.plan.cells, False, ())

    def note_driver(self):
        self._versions = {}
        self._deaths = {}
        #: The slowest of this driver's first starts, which vary around `plan.start_s`.
        self._first_start_s = 0.0
        self._diverged_in = None
        self._state_checks = set()
        self._rollouts = 0

    def note_phase(self):
        self._kills_in_save = 0
        if self.world.phase in ("start", "train"):
            self.check_checkpoint()

    def note_start(self, owner, places):
        self.world.recovery.note_start(owner, places)

    def note_split(self, shares):
        self._shares = shares

    def note_state_check(self):
        self._state_checks.add(self.world.phase)

    def harm(self, state):
        """Record a fault that makes a cell unfit."""
        state.harmed = True

    def may_diverge(self, rank):
        """Return whether the votes could expose this rank's cell. Of two cells, the younger one loses."""
        cells = self.world.group.cells
        if self._diverged_in == rank._attempt or len(cells.members) < 2:
            return False
        youngest = max(cells.members, key=lambda cell: (cell.ready_at, cell.index))
        is_finite = {"nan", "nan_once", "bad_sample"}.isdisjoint(fault.kind for fault in self.plan.faults)
        if len(cells.members) == 2 and not (youngest.index == rank.cell and is_finite):
            return False
        self._diverged_in = rank._attempt
        return True

    # Only what a fault explains may be killed.

    def check_kill(self, worker):
        world = self.world
        state = worker.actor.cell_state
        if state.harmed or not state.holds_state or world.group is None or world.phase == "exit":
            return
        cell = world.group.cells.cells[state.index]
        if cell.cause is None:  # An operator has suspended it.
            self._violate_if(not cell.out, f"the healthy cell {state.index} is killed without a cause")
        elif cell.ready_at:  # Otherwise its heal has not been confirmed.
            self._violate_if(
                not self._explains(state, cell.cause), f"the healthy cell {state.index} is killed: {cell.cause}"
            )

    def _explains(self, state, cause):
        world = self.world
        cells = world.group.cells
        timeouts = cells.timeouts
        now = kernel.now()
        # Another cell may have died just after this one's death was decided.
        is_last = not cells.live and not any(
            now - at < 1.0 for index, at in self._deaths.items() if index != state.index
        )
        patience_s = min(timeouts.last_cell_s, timeouts.progress_s) if is_last else timeouts.detection_s
        silent_s = min(now, state.silent_until) - state.silent_since
        lost_beats = sum(fault.kind in ("lost_reply", "connections_reset") for fault in self.plan.faults)
        if (
            state.silent_until > now - 2 * timeouts.heartbeat_s
            and silent_s >= patience_s - (1.5 + lost_beats) * timeouts.heartbeat_s
        ):
            self.harm(state)
            return True
        match cause.kind.value:
            case "stalled_save":
                self._kills_in_save += 1
                self._violate_if(self._kills_in_save > 1, "a stalled save kills one cell after another")
                stall_ends = max(world.storage.until["stalled"], world.storage.until["absent"], state.silent_until)
                return stall_ends > max(0.0, now - 60.0) and not is_last  # The limit and one look at the files.
            case "cut_off":
                return not is_last and self._is_cut_off(state)
            case "node_lost":
                return not is_last and "lost or excluded" in cause.detail and self._has_moved(state)
        has_bad_sample = world.bad_row is not None or world.bad_input is not None
        if has_bad_sample and world.recovery.errors_in_batch[state.index] > 1:
            return not is_last  # A replacement that fails stays out of the batch, even if its share is to blame.
        if "sending weights" in cause.detail:  # A failure between nodes is not the cell's own.
            # A colocated cell whose server has moved to other GPUs must follow it anyway.
            is_due = state.lies_on("server_pushes_fail") or self._has_moved(state)
            return not is_last and self.plan.options["colocate"] and is_due
        return "InjectedError" in cause.detail

    def _is_cut_off(self, state):
        """Return whether the cell has a broken link, or belongs to a part that has no majority against those that do."""
        members = [cell.actors[0].actor.cell_state for cell in self.world.group.cells.members]
        broken = [one for one in members if one.lies_on(*LINK_FAULTS, within_s=self._link_memory_s)]
        return state in broken or 2 * len(broken) >= len(members) or _has_most_failed_pairs(state, members)

    def _has_moved(self, state):
        return [(slot.node, slot.gpu) for slot in self.world.group.run.slots.of_cell(state.index)] != state.places

    def check_server_stop(self, server):
        world = self.world
        world.recovery.note_failure(("rollout", server.number))
        supervised = world.supervisor.servers[server.number]
        if supervised.started_on != supervised.place:
            return
        has_fault = server.is_stale or not server.accepts_weights
        limit_s = 3 * self._first_start_s + 120
        is_late = world.start_s > self.plan.start_s and kernel.now() - supervised.start_at > limit_s
        is_hindered = is_late or server.cannot_start or world.storage.until["outage"]
        could_not_start = is_hindered and not server.joined
        senders = [state for state in world.cell_states.values() if state.holds_state]
        had_no_sender = any(state.lies_on("server_pushes_fail") for state in senders) and world.supervisor._updating
        had_no_sender |= any(are_cut({server.node, node}) for node in world.cluster.machines)
        self._violate_if(
            not (has_fault or could_not_start or had_no_sender), f"the healthy server {server.number} is stopped"
        )

    def explains_rejection(self):
        world = self.world
        senders = [cell.actors[0].actor.cell_state for cell in world.group.cells.live]
        refuse = not any(server.accepts_weights for server in world.servers.processes)
        nodes = {server.node for server in world.servers.processes if server.joined and server.accepts_weights}
        cut_off = [state for state in senders if all(are_cut({state.workers[0].node, node}) for node in nodes)]
        return refuse or all(state.lies_on("server_pushes_fail") or state in cut_off for state in senders)

    def check_loss(self, error):
        """Live cells cause a restart only if none can take the step, and lost servers only if none can be replaced."""
        world = self.world
        if is_last_resort(error):
            return  # `StallRules` judges the last resort.
        if isinstance(error, NoCellCanGoOn) and world.bad_row is None and world.bad_input is None:
            states = [cell.actors[0].actor.cell_state for cell in world.group.cells.members]
            is_unfit = all(state.harmed for state in states) or "InjectedError" in str(error)
            self._violate_if(not is_unfit, f"a needless restart: {error}")
        if "twice --cell-start-timeout" in str(error):
            world.stalls.note_wait_for_a_server()
        if isinstance(error, NoLiveEngines):
            excuses = ("used up their restarts", "has had GPUs", "came back within", "NoLiveCells")
            is_rejected = "accept" in str(error) and self.explains_rejection()
            is_state_lost = not any(state.holds_state for state in world.cell_states.values())
            is_needed = is_rejected or (is_state_lost and "all trainer cells have died" in str(error))
            self._violate_if(
                not (is_needed or any(excuse in str(error) for excuse in excuses)), f"a needless restart: {error}"
            )

    # Hardware is excluded only on evidence.

    def check_event(self, event):
        self.world.stalls.check_event(event)
        self.world.recovery.check_event(event, lambda: self._run().log.flush())
        places = set(map(tuple, event.get("places", ())))
        if event.kind == "cell_dead" and event["side"] == "trainer":
            self._deaths[event["cell"]] = kernel.now()
            state = self.world.cell_states.get(event["cell"])
            is_crash = event["cause"] != "exit" or any(worker.has_crashed for worker in state.workers)
            self._violate_if(
                not is_crash, "a cell's death is taken for a crash, although none of its ranks has crashed"
            )
        elif event.kind == "heal" and event["side"] == "trainer" and event["source"] is None:
            self._first_start_s = max(self._first_start_s, event["start_seconds"])
        elif event.kind == "committed" and (event["step_index"], event["attempt"]) == (0, 0):
            in_order = [sample for share in self._shares for sample in share.samples[0]]
            self._violate_if(event["samples"] != in_order, "the shares are rotated although no attempt has failed")
        elif event.kind == "cell_resumed" or event.get("outcome") == "cleared":
            self._excluded -= places
        elif event.kind == "gpus_excluded":
            self._check_exclusion(event, places)
            if event["side"] == "trainer" and self._run().log.flush():
                self._excluded |= places

    def _check_exclusion(self, event, places):
        world = self.world
        nodes = {node.id: node for node in world.cluster.machines}
        faulty = [nodes[node].was_faulty(gpu) for node, gpu in places]
        if event["cause"].startswith("non finite") and (world.bad_row is not None or world.counts["nan_once"]):
            # That can implicate another rank of a cell that does have a faulty GPU.
            self._violate_if(not any(faulty), "a sound GPU is blamed for NaN")
        else:
            self._violate_if(not all(faulty), f"sound GPUs are excluded without a proof: {event['cause']}")

    def check_placement(self, gpus):
        self._violate_if(gpus & self._excluded, "a restart uses excluded GPUs")
        self.world.stalls.note_placement(gpus)

    def nodes_without_exclusions(self):
        nodes = [node for node in self.world.cluster.machines if node.is_up]
        return [node for node in nodes if not any(map(node.was_faulty, range(node.gpus)))]

    # Each GPU has one user.

    def check_gpu_is_free(self, worker):
        world = self.world
        others = [one for one in worker.node.workers.values() if one.gpu == worker.gpu and one is not worker]
        # The driver cannot wait for a process that has never said who it is, and waits only for the start timeout.
        known = [one for one in others if one.actor is not None and one.actor.is_identified and not one.was_unreachable]
        holders = [one for one in known if one.actor.cells is not None and one.exit_s < self._stuck_s]
        self._violate_if(holders, "a rank starts on a GPU that the previous one still holds")
        colocated = self.plan.options["colocate"] and not world.trainer_has_gpus
        self._violate_if(colocated, "a rank starts while the colocated servers hold its GPU")

    def check_offload(self):
        holders = [server.number for server in self.world.servers.processes if server.alive and server.memory]
        self._violate_if(holders, f"the trainer takes over while the servers {holders} hold GPU memory")

    # The weights are right.

    def check_version(self, version, weights):
        self._violate_if(self._versions.setdefault(version, weights) != weights, f"version {version} names two weights")

    def check_checkpoint(self):
        """Once a checkpoint was complete, it or a newer one must load."""
        storage = self.world.storage
        if (newest := storage.newest) is not None:
            sound = storage.read_checkpoint(newest, self.plan.cell_size) == self.plan.weights_after(newest)
            self._violate_if(not sound, f"checkpoint {newest} was complete and is destroyed")

    def check_training(self, rollout, seconds):
        cells = self.world.group.cells
        for cell in cells.members:
            wrong = {worker.actor.weights for worker in cell.actors} != {self.plan.weights_after(rollout)}
            self._violate_if(wrong and cell.alive, f"cell {cell.index} has wrong weights after rollout {rollout}")
        self._trained.append((kernel.now(), seconds))
        self._rollouts += 1
        if self._rollouts == 1 and self.plan.cells > 1 and len(cells.live) == self.plan.cells and not self._deaths:
            self._violate_if("train" not in self._state_checks, "the state is not checked after the first rollout")
            self._violate_if(
                "start" not in self._state_checks and cells.cells[0].incarnation == 1,
                "the state is not checked at the start",
            )

    # The run uses the hardware that works.

    def is_at_full_size(self):
        """Return whether every cell and server works, except those that have no sound hardware to go to."""
        world = self.world
        cells = world.group.cells
        sound_gpus = sum(node.gpus for node in self.nodes_without_exclusions())
        if self.plan is not world.full_plan and sound_gpus >= world.full_plan.gpus:
            return False
        has_no_spare = self.plan.watched_s and not (self.plan.spare_nodes or self.plan.cause)
        members = {cell.index for cell in cells.members if cell.alive}
        missing = [index for index in cells.cells if index not in members and not self._is_stranded(index)]
        if len(missing) > bool(has_no_spare):
            return False
        if world.servers is None:
            return True
        sound = [one for one in world.servers.processes if not (one.is_stale or one.computes_nan)]
        serving = {one.url for one in sound if one.joined and one.accepts_weights}
        stranded = 0
        if self.plan.options["colocate"]:  # Server i lies on the first GPU of cell i.
            stranded = sum(self._is_stranded(number) for number in range(self.plan.servers))
        is_complete = len(serving) >= self.plan.servers - stranded or (has_no_spare and serving)
        return is_complete and world.servers.router.workers == serving

    def _is_stranded(self, index):
        """Return whether a cell lies on a broken GPU, and too few sound nodes are without a cell or a server."""
        table = self.world.group.run.slots
        nodes = {node.id: node for node in self.world.cluster.machines}
        if not any(slot.node and nodes[slot.node].was_faulty(slot.gpu) for slot in table.of_cell(index)):
            return False
        used = {slot.node for slot in table.slots}
        spares = [node for node in nodes.values() if node.is_up and node.id not in used and not node.past_faults]
        sound = [node for node in spares if not any(map(node.was_faulty, range(node.gpus)))]
        # The GPUs that servers have left are joined neither with each other nor with the free ones of their node.
        needed = min(self.plan.cell_size, self.plan.gpus_per_node)
        pieces = Counter(slot.node for slots in table.idle if len(slots) < needed for slot in slots)
        reserved = {node: len(node.reserved) - pieces[node.id] for node in sound}
        whole = [node for node in sound if max(reserved[node], node.gpus - len(node.reserved)) >= needed]
        return len(whole) < self.plan.nodes_per_cell

    def watch(self, fault):
        """Compare the rollouts of the next hours with the ones before, slowed down by the hardware that is missing."""
        plan = self.plan
        began = kernel.now()
        before = list(self._trained)
        speed = plan.cells
        if fault.kind == "steps_slow":
            speed = plan.cells / 4 if plan.options["deterministic"] else plan.cells - 0.75
        elif not plan.spare_nodes and (not fault.kind.startswith("server") or fault.kind == "server_pushes_fail"):
            speed -= 1

        def judge():
            period_s = (before[-1][0] - before[0][0]) / (len(before) - 1)
            train_s = max(seconds for _, seconds in before)
            period_s += train_s * (plan.cells / speed - 1)
            self.throughput = sum(at > began for at, _ in self._trained) * period_s / plan.watched_s
            self._violate_if(
                self.throughput < MIN_THROUGHPUT, f"{fault.kind} leaves {self.throughput:.2f} of the throughput"
            )

        kernel.current.later(plan.watched_s, judge)
