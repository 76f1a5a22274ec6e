"""The rollout manager of Miles starts our router and our session server in place of its own."""

import importlib
import pickle
from argparse import Namespace

import pytest
from scripts import alone


def targets_of_the_managers_processes():
    from trainer_hooks.frameworks.miles_0_1.servers import _replace_proxies

    _replace_proxies(Namespace(use_miles_router=True, use_session_server=True))
    starter = importlib.import_module("miles.ray.rollout.router_manager")
    found = [starter.run_miles_router, starter.run_session_server]
    return [f"{one.__module__}.{one.__name__}" for one in pickle.loads(pickle.dumps(found))]


@pytest.mark.only("miles-v0.1.0")
def test_the_router_and_the_session_server_are_ours():
    names = ["router.run_router", "sessions.run_session_server"]
    assert alone(targets_of_the_managers_processes) == [f"trainer_hooks.frameworks.miles_0_1.{name}" for name in names]
