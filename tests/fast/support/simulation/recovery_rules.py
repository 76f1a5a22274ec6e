"""What must hold of restarts, moves and exclusions. These rules count the failures for themselves."""

import math
import re
from collections import Counter, defaultdict
from dataclasses import dataclass

from simulation import kernel
from simulation.plan import FOLLOWING, SHARED
from simulation.storage import UNREADABLE_MODEL
from trainer_hooks.events.ledger import Ledger

#: After a fault, the run is at full size within this time or two rollouts. After a failed attempt to replace a cell,
#: the next attempt is due within ten times its cost, and that replacement joins with the first step after its start.
RETURN_S = 1800.0
#: The longest pause before a restart of the run.
PAUSE_S = 16 * 60.0
#: The simulation's exceptions that come from neither a GPU nor the network.
_OF_SOFTWARE = "a sample has no response|a custom loss function|Too many open files|the optimizer has failed"
#: The causes by which a replacement can fail in its first step, which is then the cost of that attempt.
_FAILING_IN_STEPS = "cell_crashes", "cell_hangs", "occupied"
#: The count of the runs whose closing message begins with the node that keeps crashing.
LISTED_FIRST = "nodes that crash now and then, listed first"


@dataclass
class _Stay:
    """The time that a cell or a server has spent on the same GPUs."""

    places: list
    failures: int = 0
    #: Its failures since its last useful work.
    in_a_row: int = 0
    #: Its starts that have failed because no node could read the model. They say nothing about these GPUs.
    in_outages: int = 0


class RecoveryRules:
    """The world and `Rules` tell this class what happens. An owner is ("trainer" or "rollout", index)."""

    def __init__(self, world):
        self.world = world
        self._versions_sent = 0
        self._fault_ends = math.inf
        self._period_s = 0.0
        self._longest_attempt_s = 0.0
        self._probes_at = []
        self._trained_at = None
        self._has_committed = False
        self.note_operator()
        self.note_driver(resumes=False)

    @property
    def plan(self):
        return self.world.plan

    def _violate_if(self, broken, text):
        self.world.violate_if(broken, text)

    def note_driver(self, resumes):
        self._rollout = None
        self._stays = defaultdict(list)
        self._started_at = {}
        self._down_since = {}
        #: By cell, how often it was killed for an error in this batch.
        self.errors_in_batch = Counter()
        self._failed_servers = set()
        self._versions_sent = self._earlier_versions = self._versions_sent if resumes else 0

    # The launcher restarts a run only so often.

    def note_operator(self):
        self.run_restarts = 0
        self._restarted_from = []
        self._exceptions = []

    def note_rollout(self, rollout):
        self._rollout = rollout

    def note_loss(self, error):
        """The driver has failed, in its start or in the last rollout that it has begun."""
        self._exceptions.append((self._rollout, *re.findall(_OF_SOFTWARE, str(error))[:1]))

    def has_repeated_an_exception(self):
        *earlier, (rollout, *exception) = self._exceptions
        return rollout is not None and bool(exception) and (rollout, *exception) in earlier

    def has_failed_twice_untrained(self):
        """A full disk hides commits from the launcher."""
        return self.run_restarts > 0 and not (self._has_committed and not self.world.storage.until["log_full"])

    def check_run_restart(self, pause_s):
        storage = self.world.storage
        self.run_restarts += 1
        self._restarted_from.append(storage.newest)
        too_often = self._restarted_from.count(storage.newest) > self.plan.args(storage).max_run_restarts
        self._violate_if(too_often, "the run is restarted more often than --max-run-restarts")
        self._violate_if(pause_s > PAUSE_S * (self._rollout is None), f"a restart waits for {pause_s:.0f} s")

    # A cell leaves a node that keeps failing, and does not use up the spares.

    def note_start(self, owner, places):
        stays = self._stays[owner]
        self._started_at[owner] = kernel.now()
        if not stays or stays[-1].places != places:
            stays.append(_Stay(places))
        elif self.plan.watched_s and stays[-1].failures - stays[-1].in_outages > self.plan.options["max_cell_restarts"]:
            self._violate_if(self._could_leave(owner), f"{owner} restarts on a failing node, although a spare is free")
        held = {place for stay in stays for place in stay.places}
        self._violate_if(self.plan.cause and len(held) > 3 * len(places), f"{owner} takes more than two extra places")

    def _could_leave(self, owner):
        plan = self.plan
        nodes = self.world.cluster.machines
        own = [node for node in nodes if node.id in dict(self._stays[owner][-1].places)]
        is_free = any(node.is_up and not node.reserved and not node.faults for node in nodes)
        # The only colocated server does not move its trainer cell, because nothing tells its failures from an outage.
        is_alone = owner[0] == "rollout" and plan.options["colocate"] and plan.servers == 1
        return is_free and not is_alone and len(self._stays[owner]) < 3 and any(node.has(*node.faults) for node in own)

    def note_failure(self, owner, in_outage=False):
        for stay in self._stays[owner][-1:]:
            stay.failures += 1
            stay.in_a_row += 1
            stay.in_outages += in_outage
        if self.plan.options["colocate"] and self._stays[owner] and self._stays[owner][-1].in_a_row > 1:
            attempt_s = kernel.now() - self._started_at[owner]
            # The start timeout is still growing towards what starts now take, so the next attempt follows this one.
            if self.plan.cause == "slow_starts" and attempt_s > 1.5 * self._longest_attempt_s:
                self.world.calm_at = max(self.world.calm_at, kernel.now())
            self._longest_attempt_s = max(self._longest_attempt_s, attempt_s)
        if self.plan.cause in FOLLOWING and self.plan.cause != "cell_cannot_start":
            self._fault_ends = kernel.now()

    def check_event(self, event, is_written):
        self.check_return()
        owner = event.get("side"), event.get("cell")
        if event.kind in ("cell_dead", "cell_given_up") and event["side"] == "trainer":
            # The event of a stalled cell follows its death only after the wait for its stacks.
            cells = self.world.group.cells.cells if self.world.group and event.kind == "cell_dead" else None
            self._down_since.setdefault(event["cell"], cells[event["cell"]].died_at if cells else kernel.now())
        if event.kind == "cell_dead" and event["side"] == "trainer":
            self.note_failure(owner, in_outage=UNREADABLE_MODEL in event["detail"])
            self.errors_in_batch[event["cell"]] += event["cause"] in ("exception", "non_finite_gradients")
        elif event.kind == "place" and event["side"] == "rollout" and event["outcome"] == "failed":
            self._failed_servers.add(event["cell"])
        elif event.kind == "cell_given_up" and event["side"] == "rollout":
            self._violate_if(event["cell"] not in self._failed_servers, "the log lacks the failures of a server")
        elif event.kind == "cell_given_up" and event["side"] == "trainer" and self.plan.cause:
            for stay in self._stays[owner][-1:]:
                is_due = stay.failures > self.plan.options["max_cell_restarts"] or stay.in_a_row > 1
                self._violate_if(not is_due, "a cell with restarts left is given up after a single failure")
        elif event.kind == "committed":
            self._has_committed = True
            self._rollout = event["rollout_id"]
            for cell in (cell for cell in self.world.group.cells.members if cell.alive):
                self._down_since.pop(cell.index, None)
                self._stays["trainer", cell.index][-1].in_a_row = 0
        elif event.kind == "quorum" and self.plan.options["on_cell_failure"] == "wait":
            self._check_wait(event)
        elif event.kind == "heal_failed" and self.plan.cause == "fabric_stalls":
            self._check_probes()
        elif event.kind == "refit":
            self._violate_if(event["version"] <= self._earlier_versions, "a restart reuses a weight version")
            self._versions_sent = event["version"] if is_written() else self._versions_sent

    def _check_probes(self):
        """Each failed round of probes has stopped the run for 30 s. A cell that starts late may add one to an attempt."""
        if not self._probes_at or kernel.now() > self._probes_at[-1] + 29.0:
            self._probes_at.append(kernel.now())
        allowed_s = 120.0 + 0.25 * (kernel.now() - self._probes_at[0])
        self._violate_if(30.0 * len(self._probes_at) > allowed_s, "the probes take more than a quarter of an outage")

    def _check_wait(self, quorum):
        missing = set(range(self.plan.cells)) - {cell for cell, _ in quorum["members"]}
        self._violate_if(bool(missing) != quorum.get("inexact", False), "the log does not say whether the bits repeat")
        if not any(fault.kind == "suspend" for fault in self.plan.faults):
            since = kernel.now() - self.plan.args(self.world.storage).cell_start_timeout
            early = [cell for cell in missing if self._down_since.get(cell, -math.inf) > since + 1.0]
            early = [
                cell for cell in early if self.errors_in_batch[cell] < 2
            ]  # One that fails again stays out of the batch.
            self._violate_if(early, f"a step does not wait for the cells {early} for the documented time")

    def check_report(self, events):
        """Count whether an operator who reads the closing message is sent to the node that keeps crashing."""
        if self.plan.cause == "node_crashes":
            lines = Ledger(events).describe()
            crashing = [node.address for node in self.world.cluster.machines if "crashes" in node.past_faults]
            self.world.counts[LISTED_FIRST] += any(
                re.search(rf"{node}\b", line) for node in crashing for line in lines[:1]
            )

    # The run returns to its full size.

    def watch(self, fault):
        if fault.kind in (*SHARED, "cell_cannot_start", "occupied"):
            self._fault_ends = kernel.now() + fault.delay_s + fault.duration_s

    def note_training(self, seconds):
        self.errors_in_batch.clear()
        if self._trained_at is not None:
            self._period_s = max(self._period_s, kernel.now() - self._trained_at)
        self._trained_at = kernel.now()
        if self.plan.cause in _FAILING_IN_STEPS:
            self._longest_attempt_s = max(self._longest_attempt_s, seconds if self._has_failed_twice() else 0.0)

    def _has_failed_twice(self):
        return any(stay.in_a_row > 1 for stays in self._stays.values() for stay in stays)

    @property
    def retry_ends_s(self):
        """The time until a cell that is retried by the rule of `check_return` has trained a rollout."""
        if not self._longest_attempt_s:
            return 0.0
        return 10 * self._longest_attempt_s + self.world.start_s + 2 * self._period_s

    def check_return(self):
        world = self.world
        if kernel.now() < self._fault_ends or world.group is None:
            return
        if self.plan.cause in _FAILING_IN_STEPS and self._has_failed_twice() and world.phase == "train":
            return  # The cost of this attempt is known once the step has ended.
        running_s = kernel.now() - (self._trained_at or kernel.now())
        period_s = max(self._period_s, running_s)
        limit_s = max(RETURN_S, 2 * period_s, 10 * self._longest_attempt_s + world.start_s + period_s)
        late_s = kernel.now() - self._fault_ends
        self._violate_if(
            late_s > limit_s, f"the run is not at full size {late_s:.0f} s after {self.plan.cause} has ended"
        )
        servers = world.servers.processes if world.servers else ()
        if len(world.group.cells.live) == self.plan.cells and all(one.joined for one in servers):
            self._fault_ends = math.inf
