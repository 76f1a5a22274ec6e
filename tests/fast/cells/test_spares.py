"""Warm spares on two Ray nodes with simulated GPUs."""

import gc
import os
import signal
import subprocess

import pytest
import ray
from dist_utils import wait_for
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from ray_nodes import add_node, ray_nodes

from megatron_rollout.runtime.ray_utils import kill_actors, process_stat
from trainer_hooks.cells.supervision import idle_imports
from trainer_hooks.cells.supervision.spares import ActorRequest, WarmSpares

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ALL_VISIBLE = {"RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1", "LD_PRELOAD": "libm.so.6"}


@pytest.fixture(scope="module")
def cluster():
    with ray_nodes([{}, {"num_gpus": 2}]) as cluster:
        yield cluster


class Job:
    def __init__(self, bundles, variables):
        class Rank:
            def __init__(self, name):
                self.name = name

            def facts(self):
                with open("/proc/self/environ") as file:  # The variables at the start of the process.
                    preloads = "LD_PRELOAD=libm.so.6" in file.read()
                share = ray.get_runtime_context().get_assigned_resources()["GPU"]
                return self.name, ray.get_gpu_ids(), share, os.environ.get("CUDA_VISIBLE_DEVICES"), preloads

            def pid(self):
                return os.getpid()

        self.cls, self.declared = Rank, {"num_cpus": 0, "num_gpus": 1, "runtime_env": {"env_vars": variables}}
        self.group, self.spares = ray.util.placement_group(bundles), WarmSpares(delay_s=0.1)

    def start(self, bundle, ranks=1):
        place = {"scheduling_strategy": PlacementGroupSchedulingStrategy(self.group, bundle)}
        requests = [ActorRequest(self.cls, self.declared, place, [f"{bundle}.{rank}"]) for rank in range(ranks)]
        return self.spares.create(requests, ranks)

    def warm(self, count):
        def warm_actors():
            with self.spares._lock:
                return [spare.actor for spares in self.spares._idle.values() for spare in spares if spare.warm]

        return wait_for(lambda: len(found := warm_actors()) == count and found, 120)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.spares.close()
        ray.util.remove_placement_group(self.group)


def ask(actors, method):
    return ray.get([getattr(actor, method).remote() for actor in actors], timeout=120)


def kill(actors):
    kill_actors(actors, ask(actors, "pid"))


def test_one_spare_per_node_adopts_the_gpu_of_whichever_rank_dies(cluster):
    with Job([{"GPU": 1}] * 2, ALL_VISIBLE) as job:
        cells = [job.start(bundle) for bundle in range(2)]
        facts = [ask(cell, "facts") for cell in cells]
        assert facts[0][0][1] != facts[1][0][1] and facts[0][0][-1]
        for bundle in (1, 0):
            spares = job.warm(1)
            kill(cells[bundle])
            assert job.start(bundle) == spares
            assert ask(spares, "facts") == facts[bundle]
        (idle,) = ask(spares := job.warm(1), "pid")
    wait_for(lambda: process_stat(idle) is None)


def test_a_spare_imports_in_the_background_and_takes_over_with_the_usual_priority(cluster):
    with Job([{"GPU": 1}], ALL_VISIBLE) as job:

        class Server(job.cls):
            @staticmethod
            def stand_by(name):
                Server.child = subprocess.Popen(["sleep", "100"])
                Server.began_with = os.sched_getscheduler(0)

            def policies(self):
                return self.began_with, os.sched_getscheduler(0), os.sched_getscheduler(self.child.pid)

            def collects(self):
                return gc.isenabled()

        job.cls = Server
        job.spares.close()
        job.spares = WarmSpares(delay_s=0.1, background_s=100)
        cell = job.start(0)
        spares = wait_for(job.spares.warm, 200)
        lowered = os.SCHED_IDLE if idle_imports.launcher({}) else os.SCHED_OTHER
        assert ask(spares, "policies") == [(lowered, os.SCHED_OTHER, lowered)]
        kill(cell)
        assert job.start(0) == spares
        assert ask(spares, "policies") == [(lowered, os.SCHED_OTHER, os.SCHED_OTHER)]
        assert ask(spares, "collects") == [True]


def test_ranks_that_see_only_their_gpu_use_all_of_their_spares_or_none(cluster):
    with Job([{"GPU": 2}], {}) as job:
        cell = job.start(0, ranks=2)
        facts, spares = ask(cell, "facts"), job.warm(2)
        kill(cell)
        assert set(cell := job.start(0, ranks=2)) == set(spares)
        assert ask(cell, "facts") == facts
        spares = job.warm(2)
        os.kill(ask(spares, "pid")[0], signal.SIGKILL)
        kill(cell)
        assert not set(cell := job.start(0, ranks=2)) & set(spares)
        assert {visible for *_, visible, _ in ask(cell, "facts")} == {"0", "1"}


def test_spares_end_with_their_node_and_follow_the_rank_to_a_new_one(cluster):
    with Job([{"GPU": 1}], ALL_VISIBLE) as job:
        cell = job.start(0)
        (pid,) = ask(lost := job.warm(1), "pid")
        cluster.remove_node(next(iter(cluster.worker_nodes)), allow_graceful=False)
        wait_for(lambda: process_stat(pid) is None)
        add_node(cluster, num_gpus=1)
        assert (cell := job.start(0)) != lost
        spares = job.warm(1)
        kill(cell)
        assert job.start(0) == spares
