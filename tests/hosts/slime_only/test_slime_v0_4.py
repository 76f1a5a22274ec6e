"""Our side of the adapter for slime 0.4.0, against a stand-in for its rollout manager. The release itself is not run."""

import importlib
import sys
from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

import pytest
import ray

pytestmark = pytest.mark.only("slime")


class Manager:
    def __init__(self):
        self.calls = []
        self.engines = [mock.Mock(), mock.Mock()]

    def __getattr__(self, name):
        def remote(*arguments):
            if name == "get_updatable_engines_and_lock":
                return self.engines, None, 0, [1, 1], [0, 1], [{}, {}]
            self.calls.append(name)
            if name == "remove_engine":
                self.engines[arguments[0]] = None
            elif name == "recover_updatable_engines":
                self.engines = [engine or mock.Mock() for engine in self.engines]

        return SimpleNamespace(remote=remote)


@pytest.fixture
def v0_4(monkeypatch):
    monkeypatch.setitem(sys.modules, "slime.data", mock.Mock())
    monkeypatch.setattr(ray, "get", lambda value, **_: value)
    return importlib.import_module("trainer_hooks.frameworks.slime.v0_4_cells")


@pytest.fixture
def control(v0_4):
    limits = dict(max_cell_restarts=5, cell_start_timeout=60.0, cross_cell_timeout=60.0)
    return v0_4._SlimeRestarts(Namespace(offload_rollout=False, rollout_external=False, **limits), Manager())


def test_the_dataset_position_is_saved_before_the_model(v0_4, monkeypatch):
    from trainer_hooks.frameworks.cell_group import FrameworkCells

    cells = object.__new__(v0_4._Cells)
    cells.args = Namespace()
    cells._manager = manager = Manager()
    monkeypatch.setattr(FrameworkCells, "save_model", lambda *_: manager.calls.append("model"))
    cells.save_model(3)
    assert manager.calls == ["save", "model"]


@pytest.mark.parametrize("paused", [False, True])
def test_paused_servers_get_no_generating_health_check(control, paused):
    control.prepare_update(0, paused, False)
    assert ("remove_unhealthy_engines" in control._manager.calls) != paused


def test_a_server_that_fails_a_call_is_restarted(control):
    control.drop(1, "it hangs")
    control.prepare_update(0, True, False)
    assert all(server.handle for server in control.roster())
    assert [entry.kind for entry in control.report(0).entries] == ["cell_dead", "cell_restarted"]
