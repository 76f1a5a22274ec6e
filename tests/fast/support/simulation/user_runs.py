"""Run a plan of `user_plans` for a fixed time, without an operator: nothing is repaired, and an ended run stays ended.

    python -m simulation.user_runs < SCHEDULES

That reads one JSON line with a seed and a plan per schedule, and prints one with its result.

`compare_recovery.py` runs this file over each release's own simulation, so it may use only what all of those have.
"""

import contextlib
import gc
import json
import math
import random
import sys
import traceback
from collections import Counter
from dataclasses import asdict
from itertools import chain, pairwise
from unittest import mock

import ray

from simulation import cluster, faults, kernel, patching, ranks, servers
from simulation.launcher import fatal_loss, save_live_state
from simulation.plan import Fault, Plan
from simulation.stall_rules import is_last_resort
from simulation.timed import run_directory
from simulation.world import World
from trainer_hooks.audit import audit
from trainer_hooks.cells.supervision.fleet import State
from trainer_hooks.events import log

# These modules have other paths in other releases.
actor_start, pool, service = patching.actor_start, patching.pool, patching.service_module

#: The cells are polled as usual for this long after a fault or a change of the cluster.
_UNQUIET_S = 300.0
#: Servers and starting ranks are polled this rarely, since polls take most of a schedule's time.
_POLL_S = 15.0
#: A step has about this many micro-batches, unless they would then be shorter than a minute.
_MICRO_BATCHES = 15
#: The phases in which a rank hangs, and their weights.
HANGING_PHASES = {"train": 4, "save": 1, "refit": 1}


class UserWorld(World):
    """The run goes on after a broken rule, so that its rollouts can still be compared.

    Attributes:
        violation: The first broken rule, or "". An end breaks none, because the earlier release is the reference for ends.
        ending: Why the run has ended, or "".
        ends_needlessly: Whether it has ended although its nodes could have carried it.
        losses: Why it was restarted or has ended, each time.
    """

    def __init__(self, seed, root, plan):
        super().__init__(seed, root, plan)
        self.violation = ""
        self.ending = ""
        self.ends_needlessly = False
        self.losses = []
        self.calm_at = math.inf  # The script never finishes.
        self.kernel.are_cells_quiet = self._cells_are_quiet
        self.stalls.end_stall = lambda: (
            None
        )  # Its limits are for short steps. The earlier release is the reference here.
        self._disturbed_at = 0.0
        self._node_count = 0

    def violate_if(self, broken, text):
        if broken and not self.violation:
            self.violation = text

    def _cells_are_quiet(self):
        now = kernel.now()
        if self._node_count != len(self.cluster.machines):
            self._node_count = len(self.cluster.machines)
            self._disturbed_at = now
        if self.group is None or self.phase not in ("generate", "train") or now < self._disturbed_at + _UNQUIET_S:
            return False
        return all(map(self._is_quiet, self.group.cells.cells.values()))

    def _is_quiet(self, cell):
        """Return whether a cell is healthy, or has been out for a while and is not retried before the next poll."""
        now = kernel.now()
        if cell.state is State.GIVEN_UP:
            return cell.died_at + _UNQUIET_S < now < cell.retry_at - kernel.DOZE_S
        state = self.cell_states.get(cell.index)
        if not cell.alive or state.harmed:
            return False
        has_failed = cell.down_since < math.inf or any(worker.node.has(*worker.node.faults) for worker in state.workers)
        return not (has_failed and self.phase == "train")

    def _watch(self, fault):
        pass

    def _inject(self, fault):
        """Inject a fault with random choices of its own, so that it is the same in every release."""
        self._disturbed_at = kernel.now()
        with mock.patch.object(self.kernel, "rng", random.Random(fault.target)):
            if fault.kind != "hang":
                super()._inject(fault)
            elif state := faults._victim(self, fault):
                (phase,) = random.Random(fault.delay_s).choices(list(HANGING_PHASES), list(HANGING_PHASES.values()))
                self._hang_in(phase, self.kernel.rng.choice(state.workers).actor)

    def _hang_in(self, phase, rank):
        """Let a rank hang when it next enters a phase.

        The phases' timeouts differ by up to an hour. If the clock chose the phase, a release that is a few seconds
        ahead would get another fault.
        """
        enter = rank.phase

        @contextlib.contextmanager
        def enter_or_hang(name):
            with enter(name):
                if name == phase:
                    self.rules.harm(rank.cell_state)
                    self._disturbed_at = kernel.now()
                    self.kernel.end_doze()
                    kernel.sleep(None)
                yield

        rank.phase = enter_or_hang

    def _repair(self):
        return True

    def _save_before_restart(self, error):
        self.losses.append(fatal_loss(error))
        self.counts["last resorts"] += is_last_resort(error)
        save_live_state(error)

    def _may_end_with(self, error):
        self.ending = f"after {kernel.now() / 3600:.1f} h: {error}"
        self.ends_needlessly = not self._excuses_end()
        self.kernel.error = _Ended()
        return True

    def _excuses_end(self):
        """Return whether too few nodes are free of faults. A fault that all nodes share follows the run to any GPUs."""
        if self.nan_rewards or self.storage.is_damaged(self.storage.newest):
            return True
        return any(map(self.storage.has, self.storage.until)) or not self.has_enough_sound_nodes()


class _RayWithRarePolls:
    def get(self, references, timeout):
        return cluster.get(references, max(timeout, _POLL_S))

    def __getattr__(self, name):
        return getattr(ray, name)


@contextlib.contextmanager
def _probes_in_the_background(world):
    """Let the answer to a probe wake the servers' supervisor, as that of a real server does.

    It would otherwise wait for the next rare poll, and the order of threads would decide if an update takes 10 s longer.
    """
    probe = servers.Server.probe

    def launcher(*parts):
        world.servers.background = parts[-1]
        return world.servers

    def probe_in_the_background(server, with_version):
        return server._servers.background(probe(server, with_version).result)

    with (
        mock.patch.object(service, "ActorLauncher", launcher),
        mock.patch.object(servers.Server, "probe", probe_in_the_background),
    ):
        yield


class _Ended(Exception):
    """Stops the kernel, because nobody starts the run again."""


def _read_logs(directory):
    """Return the events of each log that a start-over has set aside, and then those of the present one."""
    earlier = sorted(directory.glob("events.jsonl.*"), key=lambda path: int(path.suffix[1:]))
    return [log.read_events(path) if path.exists() else [] for path in (*earlier, directory / "events.jsonl")]


def play(seed, plan, show=None):
    """Run `plan`, and return its figures as a dictionary for JSON. `show` gets each event."""
    with run_directory() as root, contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(ranks, "_MICRO_BATCH_S", max(60.0, plan.step_s / _MICRO_BATCHES)))
        stack.enter_context(mock.patch.object(actor_start, "ray", _RayWithRarePolls()))
        stack.enter_context(mock.patch.object(service, "_ROUND_S", _POLL_S))
        stack.enter_context(mock.patch.object(pool, "_POLL_S", _POLL_S))
        patching.world = world = UserWorld(seed, root, plan)
        stack.enter_context(_probes_in_the_background(world))
        try:
            world.launch()
            world.kernel.run(plan.watched_s)
            error = world.kernel.error
            *earlier_logs, events = _read_logs(world.storage.output_dir)
            world.rules.check_checkpoint()
            violation = world.violation
        finally:
            world.kernel.close()
            world.storage.close_all()
    if isinstance(error, KeyboardInterrupt):  # The kernel has caught it in one of its threads.
        raise error
    if error is not None and not isinstance(error, _Ended):
        violation = "".join(traceback.format_exception(error))
    for event in chain(*earlier_logs, events) if show else ():
        show(event)
    commits = [event for event in events if event.kind == "committed"]
    trained = [event["rollout_id"] for event in commits if event["step_index"] == plan.steps - 1]
    if world.ending:  # Only a checkpoint is left of it.
        trained = [] if world.storage.newest is None else [world.storage.newest]
    times = [event.time for event in commits]
    logs = filter(None, (*earlier_logs, events))  # A run that starts over has no log while it waits for GPUs.
    problems = [problem for logged in logs for problem in audit(logged, unfinished=True).problems]
    return {
        "seed": seed,
        "rollouts": trained[-1] + 1 if trained else 0,
        "violation": violation or "; ".join(problems),
        "ending": world.ending,
        "ends_needlessly": world.ends_needlessly,
        "losses": world.losses,
        "restarts": world.counts["restarts"],
        "start_overs": len(earlier_logs),
        "last_resorts": world.counts["last resorts"],
        "deaths": Counter(event["cause"] for event in events if event.kind == "cell_dead" and "detail" in event.fields),
        "longest_gap_s": round(max((later - earlier for earlier, later in pairwise(times)), default=0.0)),
    }


def to_json(seed, plan):
    fields = {name: value for name, value in asdict(plan).items() if not name.startswith("_")}
    return json.dumps({"seed": seed, "plan": fields})


def main():
    gc.freeze()  # Collections would otherwise scan all of torch.
    gc.set_threshold(50_000)
    with patching.simulated():
        for line in sys.stdin:
            schedule = json.loads(line)
            planned = tuple(Fault(**fault) for fault in schedule["plan"]["faults"])
            result = play(schedule["seed"], Plan(**schedule["plan"] | {"faults": planned}))
            print(json.dumps({"schedule": line.strip(), **result}), flush=True)


if __name__ == "__main__":
    main()
