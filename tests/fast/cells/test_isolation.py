"""What counts as evidence of a death and of its cause."""

import os
import pickle
import socket

import pytest
import ray
from dist_utils import wait_for
from ray_nodes import add_node, ray_nodes

from megatron_rollout.ray_utils import local_pids, own_host
from trainer_hooks.cells.supervision.health import DeathKind, death_of


def test_a_process_under_the_same_host_name_is_local_only_in_the_same_namespace():
    here, container = (pickle.loads(pickle.dumps(own_host())) for _ in range(2))
    container.namespace = here.namespace[0], here.namespace[1] + 1
    assert here == container == socket.gethostname()
    assert local_pids([(here, os.getpid()), (container, 1)]) == [os.getpid()]


@pytest.mark.slow
def test_rays_tables_tell_a_lost_node_from_a_crash():
    def cause_of_death(actor):
        try:
            ray.get(actor.beat.remote())
        except ray.exceptions.RayError as error:
            return death_of(error)

    with ray_nodes([{"num_cpus": 0}]) as cluster:
        node = add_node(cluster, num_cpus=2)
        crashed, lost = (ray.remote(num_cpus=1)(type("Rank", (), {"beat": lambda _: None})).remote() for _ in range(2))
        ray.get([crashed.beat.remote(), lost.beat.remote()])
        ray.kill(crashed)
        wait_for(lambda: cause_of_death(crashed))
        assert cause_of_death(crashed).kind is DeathKind.EXIT
        cluster.remove_node(node, allow_graceful=False)
        wait_for(lambda: cause_of_death(lost))
        assert cause_of_death(lost).kind is DeathKind.NODE_LOST
