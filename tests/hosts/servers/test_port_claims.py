"""The engine actors of two jobs on one node choose different blocks of ports, although no server has bound one yet."""

import multiprocessing

import pytest

pytestmark = pytest.mark.only("slime")

START = 17000


def port_finder():
    """Return the method with which the framework asks one of our actors for a port."""
    from trainer_hooks.frameworks.slime.servers.server import SlimeServerActor

    engine = object.__new__(SlimeServerActor)
    return lambda: engine._get_current_node_ip_and_free_port(start_port=START, consecutive=3)[1]


def test_two_jobs_choose_different_ports():
    find, context = port_finder(), multiprocessing.get_context("fork")
    ports, both = context.Queue(), context.Barrier(2)

    def job():
        ports.put(find())
        both.wait(60)

    jobs = [context.Process(target=job) for _ in range(2)]
    for one in jobs:
        one.start()
    first, second = sorted(ports.get(timeout=60) for _ in jobs)
    for one in jobs:
        one.join(60)
    assert START <= first <= second - 3
