"""The testbed's memory saver keeps the rules of the real one, which a machine with a GPU gets."""

import sys
from types import SimpleNamespace

import pytest
import torch

from tests.chaos.testbed import memory_saver, no_gpu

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


@pytest.fixture
def saver(monkeypatch):
    """A memory saver that raises where it would end the process."""
    monkeypatch.setattr(memory_saver, "_exit", sys.exit)
    return memory_saver.MemorySaver()


def test_a_pause_destroys_memory_without_a_backup_and_hides_the_rest(saver):
    outside = torch.ones(4)
    with saver.region(tag="weights"):
        lost, view_of_outside = torch.ones(4, dtype=torch.bfloat16), outside[:2]
    with saver.region(tag="state", enable_cpu_backup=True):
        kept = torch.arange(4.0)
    saver.pause(tag="weights")
    assert lost.isnan().all() and not kept.isnan().any() and saver.get_cpu_backup(kept) is None
    saver.pause(tag="state")
    assert kept.isnan().all() and saver.get_cpu_backup(kept[1:3]).tolist() == [1, 2]
    lost.fill_(7), kept.fill_(7)
    saver.resume(tag="state"), saver.resume(tag="weights")
    assert lost.isnan().all() and kept.tolist() == [0, 1, 2, 3] and view_of_outside.tolist() == [1, 1]


@pytest.mark.parametrize(
    ("calls", "failure"),
    [
        ([("pause", None), ("pause", "weights")], "weights is paused already"),
        ([("pause", "default"), ("resume", None)], "weights is not paused"),
        ([("pause", None), ("resume", None), ("resume", "default")], "default is not paused"),
    ],
)
def test_a_second_pause_or_resume_is_fatal(saver, calls, failure):
    with saver.region(tag="weights"):
        _weights = torch.ones(4)  # Memory that is freed has no state.
    saver.resume(tag="a tag without memory")
    with pytest.raises(SystemExit, match=failure):
        for name, tag in calls:
            getattr(saver, name)(tag)
