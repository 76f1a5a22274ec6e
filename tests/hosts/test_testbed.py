"""The testbed leaves the real torch_memory_saver to a machine with a GPU, wherever its driver is installed."""

from types import SimpleNamespace

import pytest

from tests.chaos.testbed import no_gpu

HOOKS = {
    "start_without_memory_saver": "add_default_ray_env_vars",
    "stand_in_for_memory_saver": "torch_memory_saver",
    "preload_nothing": "get_binary_path_from_package",
}


@pytest.mark.parametrize("has_gpu", [False, True])
@pytest.mark.parametrize("hook", HOOKS)
def test_the_memory_saver_is_replaced_only_without_a_gpu(monkeypatch, hook, has_gpu):
    replaced = []
    monkeypatch.setattr(no_gpu, "on_gpu", lambda: has_gpu)
    monkeypatch.setattr(no_gpu, "_stand_in", lambda module, name, replacement: replaced.append(name))
    getattr(no_gpu, hook)(SimpleNamespace(**{HOOKS[hook]: None}))
    assert replaced == ([] if has_gpu else [HOOKS[hook]])
