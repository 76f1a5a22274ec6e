"""Nothing starts a Ray node by accident. `ray.init` is only recorded here, so that a failing test starts none either."""

import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from ray._private import auto_init_hook, services

from megatron_rollout.config.rollout import RolloutConfig
from megatron_rollout.generation import Generation
from megatron_rollout.runtime import placement
from megatron_rollout.runtime.ray_utils import forbid_automatic_start
from trainer_hooks.cells.supervision.fleet import Fleet
from trainer_hooks.cells.supervision.health import CellTimeouts


@pytest.fixture
def init(monkeypatch):
    """Give Ray its default behavior, in which any call without a connection runs `ray.init`."""
    init = mock.MagicMock()
    monkeypatch.setattr(ray, "init", init)
    monkeypatch.setattr(ray, "shutdown", mock.MagicMock())
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray._private.worker.Worker, "connected", False)
    monkeypatch.setattr(auto_init_hook, "enable_auto_connect", True)
    return init


def test_the_first_connection_is_left_to_the_script(init):
    forbid_automatic_start()
    auto_init_hook.auto_init_ray()
    init.assert_called_once_with()


@pytest.mark.e2e
def test_a_generation_that_outlives_ray_ends_without_starting_it(init, checkpoints):
    config = RolloutConfig(colocate=False)
    with (
        mock.patch.object(ray, "is_initialized", lambda: True),
        mock.patch.multiple(Generation, _start_cells=mock.DEFAULT, prepare_for_generation=mock.DEFAULT),
        mock.patch("megatron_rollout.generation.Dispatcher"),
    ):
        generation = Generation(config, lambda _: [SimpleNamespace()], hf_checkpoint=str(checkpoints["qwen3"]))
    generation.__del__()
    assert not generation.cells
    init.assert_not_called()


def test_a_thread_of_a_fleet_that_outlives_ray_gets_an_error(init):
    with mock.patch.object(ray, "is_initialized", lambda: True):
        Fleet("trainer", [0], lambda _: [], timeouts=CellTimeouts(), step=int, log=mock.Mock())
    with pytest.raises(ray.exceptions.RaySystemError, match="not been started"):
        ray.put(0)
    init.assert_not_called()


def test_a_generation_that_is_left_at_exit_is_silent():
    program = """if True:
        from megatron_rollout.generation import Generation
        generation = Generation.__new__(Generation)
        generation.cells = {0: None}  # Shutting this down would raise.
    """
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize(("variable", "address"), [(None, "local"), ("local", "local"), ("127.0.0.1:1", "127.0.0.1:1")])
def test_a_temporary_connection_starts_only_a_protected_node(init, monkeypatch, variable, address):
    monkeypatch.setenv("RAY_ADDRESS", variable or "")
    monkeypatch.setattr(services, "find_bootstrap_address", lambda _: None)
    with placement.connected_ray():
        ray.shutdown.assert_not_called()
    assert init.call_args.kwargs["address"] == address and init.call_args.kwargs["include_dashboard"] is False
    ray.shutdown.assert_called_once()


@pytest.mark.parametrize(("variable", "runs_uv"), [(None, False), ("1", True)])
def test_workers_do_not_run_uv_again_although_ray_was_imported_first(init, monkeypatch, variable, runs_uv):
    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    monkeypatch.setattr(ray._private.ray_constants, name, True)
    monkeypatch.setenv(name, variable) if variable else monkeypatch.delenv(name)
    placement.start_ray()
    assert getattr(ray._private.ray_constants, name) is runs_uv
