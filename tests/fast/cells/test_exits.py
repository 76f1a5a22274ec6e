"""A death's cause names its rank, node, process and log, and how the process has ended."""

import ctypes
import glob
import os
import re
import signal
import sys

import pytest
import ray

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.process import CellProcess
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.cells.supervision.hardware import Hardware, Slot
from trainer_hooks.cells.supervision.health import CellTimeouts, first_line
from trainer_hooks.events.log import EventLog, read_events

ENDS = {
    "it has crashed with SIGSEGV": lambda: ctypes.string_at(0),
    "it has exited with status 4": lambda: sys.exit(4),
    "it has ended abruptly, as after SIGKILL": lambda: os.kill(os.getpid(), signal.SIGKILL),
}


@pytest.mark.e2e
def test_the_death_of_a_real_actor_is_located(tmp_path, monkeypatch):
    monkeypatch.setattr("trainer_hooks.cells.supervision.exits._NODE_S", 120.0)
    monkeypatch.setattr("trainer_hooks.cells.supervision.health._CAUSE_S", 120.0)

    class Rank(CellProcess):
        def beat(self):
            return 0, "idle", ""

    class OneNode(Hardware):
        def slots_of(self, cell):
            return [Slot(None, rank, ray.get_runtime_context().get_node_id(), "10.0.0.7", rank) for rank in range(2)]

    def make_actors(_):
        return [ray.remote(num_cpus=0)(Rank).remote() for _ in range(2)]

    start_ray(num_cpus=1, object_store_memory=100 << 20)
    try:
        with EventLog(tmp_path / "log") as log:
            timeouts = CellTimeouts(heartbeat_s=0.1, heartbeat_misses=1000)
            fleet = Fleet("trainer", range(3), make_actors, timeouts=timeouts, step=int, log=log, hardware=OneNode())
            fleet.start_all()
            for cell, end in zip(fleet.cells.values(), ENDS.values(), strict=True):
                if cell.index == 0:  # Its log is then read by a task on its node.
                    cell.identities[1] = "elsewhere", cell.identities[1][1]
                with pytest.raises(ray.exceptions.ActorDiedError) as died:
                    ray.get(cell.actors[1].__ray_call__.remote(lambda _, end=end: end()), timeout=120)
                assert first_line(died.value).startswith(f"process {cell.identities[1][1]} on ")
            assert wait_until(lambda: all(cell.out for cell in fleet.cells.values()), 120, 0.1)
            fleet.shutdown()
        deaths = {event["cell"]: event["detail"] for event in read_events(log.path) if event.kind == "cell_dead"}
        for cell, how in zip(fleet.cells.values(), ENDS, strict=True):
            named = re.fullmatch(r"(.*) \[rank 1, process (\d+) on 10.0.0.7 \(log: (.*)\)\]", deaths[cell.index])
            assert named and named.group(1, 2) == (how, str(cell.identities[1][1])), deaths
            assert len(glob.glob(named[3])) == 1
    finally:
        ray.shutdown()
