"""The framework's own allocator gives every server of a reduced run the address of its node."""

import itertools
from argparse import Namespace
from concurrent.futures import Future
from importlib import import_module
from types import SimpleNamespace

import pytest
import ray
from installed_framework import installed

from trainer_hooks.frameworks.restart.resize import Size, sizes

pytestmark = pytest.mark.only("slime")

NODE = 8


@pytest.fixture
def allocate(monkeypatch):
    monkeypatch.setattr(ray, "get", Future.result)
    return import_module(
        installed().adapter.targets.start_engines.module
    )._allocate_rollout_engine_addr_and_ports_normal


def engine_on(node):
    def answer(start_port=10000, consecutive=1):
        (future := Future()).set_result((node, start_port))
        return future

    return SimpleNamespace(_get_current_node_ip_and_free_port=SimpleNamespace(remote=answer))


def layouts(colocate=False):
    nodes = (1, 1), (1, 3), (2, 2), (2, 6), (4, 4), (8, 8)
    for (training, generating), cell_gpus, engine_gpus in itertools.product(nodes, (2, 4, 8), (1, 2, 4, 8)):
        training, generating = (training + generating,) * 2 if colocate else (training, generating)
        yield Namespace(
            num_trainer_cells=training * NODE // cell_gpus, actor_num_nodes=training, actor_num_gpus_per_node=NODE,
            rollout_num_gpus=generating * NODE, rollout_num_gpus_per_engine=engine_gpus, num_gpus_per_node=NODE,
            colocate=colocate, debug_train_only=False, rollout_external=False, sglang_dp_size=1,
            prefill_num_servers=None, eval_num_gpus=0,
        )  # fmt: skip


def starts(allocate, args, size):
    """Ray fills one node after another, and the framework sorts them by address. So any may be the one that is not full."""
    whole, rest = divmod(size.gpus, NODE)
    step = args.rollout_num_gpus_per_engine
    for place in range(whole + 1 if rest else 1):
        counts = [NODE] * place + [rest] + [NODE] * (whole - place)
        nodes = [f"node{number}" for number, count in enumerate(counts) for _ in range(count)]
        nodes = nodes[: size.rollout_gpus] if args.colocate else nodes[-size.rollout_gpus :]
        engines = [(rank, engine_on(node)) for rank, node in enumerate(nodes[::step])]
        given, _ = allocate(args=args, rollout_engines=engines)
        if any(given[gpu // step]["host"] != node for gpu, node in enumerate(nodes)):
            return False
    return True


@pytest.mark.parametrize("colocate", [False, True], ids=["separate", "colocated"])
def test_every_reduced_size_starts(allocate, colocate):
    wrong = [(args, size) for args in layouts(colocate) for size in sizes(args) if not starts(allocate, args, size)]
    assert wrong == []


def test_a_run_that_loses_a_node_goes_on_if_a_cell_and_a_server_fit(allocate):
    resumed = 0
    for args in layouts():
        full, *_, smallest = sizes(args) * 2
        least = args.actor_num_nodes * NODE // args.num_trainer_cells + args.rollout_num_gpus_per_engine
        assert (smallest.gpus <= full.gpus - NODE) == (least <= full.gpus - NODE), args
        resumed += smallest.gpus <= full.gpus - NODE
    assert resumed == 66  # In six layouts on two nodes, a cell and a server need more than one.


def test_servers_that_begin_within_a_node_are_noticed(allocate):
    args = next(layouts())
    assert not starts(allocate, args, Size(cells=2, rollout_gpus=12, gpus=16))
