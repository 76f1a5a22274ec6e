"""Bugs that the simulation must notice. Each is planted in memory, in a process that has not imported the product."""

import importlib.machinery
import itertools
import multiprocessing
from pathlib import Path

#: By name: the file in trainer_hooks, the right text, the wrong one, and optionally a rare fault that shows it.
BUGS = {
    "a failed all-reduce is not reported": (
        "cells/ranks/rank.py",
        "self._error = error\n\n    def fail",
        "pass\n\n    def fail",
    ),
    "a cell that missed a commit stays": (
        "cells/train_group.py",
        "if everywhere and not (last and causes[cell.index]):",
        "if cell.alive:",
    ),
    "one missed heartbeat kills": (
        "cells/supervision/health.py",
        "self._misses >= self._timeouts.heartbeat_misses",
        "self._misses >= 1",
    ),
    "the last cell gets no extra time": (
        "cells/supervision/health.py",
        "self._misses += not last",
        "self._misses += 1",
    ),
    "the diverged cell wins": (
        "cells/votes.py",
        "if fingerprint != trusted]",
        "if len(counts) > 1 and fingerprint == trusted]",
    ),
    "a failed heal is admitted": (
        "cells/membership.py",
        "        if not errors:\n            nbytes = sum(moved[cell.index])",
        "        if cell.index not in errors or source.index in errors:\n            nbytes = 0",
    ),
    "shares are not rotated": ("cells/retries.py", "self.rotation += 1", "pass", "nan"),
    "the router gets servers before their weights": (
        "frameworks/slime/servers/supervisor.py",
        "processes = [server.process for server in self._in(ServerState.SERVING)]",
        "processes = [server.process for server in self.servers if server.state is not ServerState.STARTING]",
    ),
    "a server with a wrong version stays": (
        "frameworks/slime/servers/supervisor.py",
        "elif self.reports_versions:",
        "elif False:",
    ),
    "server steps have no deadline": (
        "frameworks/slime/servers/supervisor.py",
        "elif self._clock() > step.deadline:",
        "elif False:",
    ),
    "the offload does not wait for a starting server": (
        "frameworks/slime/servers/service.py",
        "self._wait(lambda: all(supervisor.memory_settled for supervisor in self._supervisors.values()), self._limit_s)",
        "pass",
    ),
    "a rescue labels new weights with the old version": (
        "frameworks/slime/driver/updates.py",
        "self._has_trained = True",
        "pass",
    ),
    "the smallest connected part goes on": (
        "cells/connectivity.py",
        "max(islands.values(), key=len)",
        "min(islands.values(), key=len)",
        "link_stalls",
    ),
    "a partition costs the cell with the fewest failed pairs": (
        "cells/connectivity.py",
        "max(reversed(kept), key=failures.__getitem__)",
        "min(failures, key=failures.__getitem__)",
        "node_partitioned",
    ),
    "the search for a partition ends at its first failed pair": (
        "cells/connectivity.py",
        "_FAILING_ROUNDS = 12",
        "_FAILING_ROUNDS = 1",
        "node_partitioned",
    ),
    "a sender waits in its first broadcast until NCCL has connected": (
        "frameworks/slime/rank/engine_guard.py",
        "if not self._may_create_communicator:",
        "if True:",
        "server_rejects",
    ),
    "useful work does not clear the stalls": (
        "cells/supervision/restarts.py",
        "self.failures = self.retries = self.stalls = 0",
        "self.failures = self.retries = 0",
        "cell_hangs",
    ),
    "the start limit does not double": (
        "cells/supervision/restarts.py",
        "        self._timeouts[cell] += 1\n",
        "        pass\n",
        "slow_starts",
    ),
    "a restart forgets the excluded GPUs": ("frameworks/checkpoints/log_replay.py", "self.ledger.see(event)", "pass"),
    "useful work counts as the cost of an attempt": (
        "cells/supervision/restarts.py",
        "cost_s = cost_s if self.failures or self.retries else 0.0",
        "pass",
        "cell_crashes",
    ),
    "the limit of run restarts is never counted": (
        "frameworks/restart/policy.py",
        "if checkpoint > state.checkpoint + tolerated:",
        "if True:",
        "drivers_crash",
    ),
    "a restart reuses weight versions": (
        "frameworks/checkpoints/log_replay.py",
        'self.version = max(self.version, event.get("version", 0))',
        "pass",
    ),
    "a retried update skips a cell that has a new server": (
        "frameworks/slime/driver/weight_update.py",
        "self._done.difference_update(changed)",
        "pass",
        "server_killed",
    ),
    "a failed update is retried over the old connection": (
        "frameworks/slime/driver/weight_update.py",
        "self._connections.update(dict.fromkeys(failed))",
        "pass",
        "server_pushes_fail",
    ),
    "a cell is not told that its server has died": (
        "frameworks/slime/driver/weight_update.py",
        "pool.on_outage = self._release_senders",
        "pass",
        "server_goes_silent",
    ),
    "GPUs that a cell has left are never used again": (
        "cells/supervision/relocation.py",
        "table.release(old)",
        "pass",
        "spare_lost",
    ),
    "the failures of servers are not recorded": (
        "frameworks/slime/driver/pool.py",
        '"failed" if slots == place else "stopped"',
        '"stopped"',
        "server_starts_fail",
    ),
    "the failed attempts at a batch count in the next one": (
        "cells/train_group.py",
        "        finally:\n            self._retries = Retries()",
        "        finally:\n            self._retries.left_out.clear()",
        "occupied",
    ),
}


def first_violation(name, schedules):
    """Return the first seed that notices a bug, with the rule that it breaks, or "" if `schedules` seeds do not."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(_hunt, (schedules, *BUGS[name]))


def _hunt(schedules, path, right, wrong, fault=""):
    get_code = importlib.machinery.SourceFileLoader.get_code
    planted = []

    def changed(loader, name):
        if not loader.path.endswith(f"trainer_hooks/{path}"):
            return get_code(loader, name)
        source = Path(loader.path).read_text()
        assert source.count(right) == 1, f"{path} has changed"
        planted.append(path)
        return compile(source.replace(right, wrong), loader.path, "exec")

    importlib.machinery.SourceFileLoader.get_code = changed
    from simulation.patching import simulated
    from simulation.plan import draw
    from simulation.world import simulate

    assert planted, f"{path} was imported before the bug could be planted"
    seeds = (seed for seed in range(20_000) if not fault or fault in {one.kind for one in draw(seed).faults})
    with simulated():
        for seed in itertools.islice(seeds, schedules):
            if violation := simulate(seed).violation:
                return f"seed {seed}: {violation.strip().splitlines()[-1][:130]}"
    return ""
