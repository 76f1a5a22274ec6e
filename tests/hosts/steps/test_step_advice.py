"""The hint's measurement of memory agrees with a run without recomputation, which trains the same weights."""

import ctypes
from types import SimpleNamespace

import pytest
import torch
from cells import cells_of, rollout_data
from worlds import TrainActor, distance

from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS
from trainer_hooks.frameworks.rank import gpu_memory

RECOMPUTE = "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1"
pytestmark = [pytest.mark.only("slime"), pytest.mark.slow]


class _MallocInfo(ctypes.Structure):
    _fields_ = [("counters", ctypes.c_size_t * 10)]


def allocated():
    """Return the bytes that this process has from `malloc`, where tensors on the CPU are."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    _, _, _, _, mapped, _, _, in_heap, _, _ = mallinfo().counters
    return mapped + in_heap


class OnFakeGpu(TrainActor):
    """Takes the process's memory for that of a GPU, and measures what a whole forward pass keeps for the backward pass."""

    def init(self, *arguments, **options):
        start = super().init(*arguments, **options)
        gpu_memory._this_gpu = lambda: ("H100", 80 * 10**9)
        torch.cuda.memory_allocated = torch.cuda.max_memory_allocated = lambda *_: allocated()
        self.kept = SimpleNamespace(before=0, by_pass=[])
        self.model[0].register_forward_pre_hook(lambda *_: setattr(self.kept, "before", allocated()))
        self.model[0].register_forward_hook(lambda *_: self.kept.by_pass.append(allocated() - self.kept.before))
        return start

    def most_kept(self):
        return max(self.kept.by_pass)


def train(job, output, more):
    options = f"{RECOMPUTE} {more} --data-pad-size-multiplier 512 --global-batch-size 16 --micro-batch-size 8".split()
    with cells_of(job, output, *options, cells=1, rollouts=4, actor=OnFakeGpu) as (group,):
        for rollout in range(4):
            group.async_train(rollout, rollout_data(group, rollout % 3))
        return [group.call_all(name)[0] for name in ("weights", "most_kept", "gpu_memory")]


@pytest.mark.parametrize(("job", "more"), [("dense", ""), ("experts", "--use-routing-replay")])
def test_the_advised_options_need_the_measured_memory(request, tmp_path, caplog, monkeypatch, job, more):
    for name in ("_WORTHWHILE", "_LEAST_SAVED_S"):  # Without them, the hint does not depend on the machine's speed.
        monkeypatch.setattr(f"trainer_hooks.samples.zero_advantages.{name}", 0.0)
    job = request.getfixturevalue(job)
    weights, kept, measured = train(job, tmp_path / "recomputed", more)
    assert sum(KEEP_ACTIVATIONS in text for text in caplog.messages) == 1
    advised_weights, advised_kept, _ = train(job, tmp_path / "advised", f"{more} {KEEP_ACTIVATIONS}")
    assert sum(KEEP_ACTIVATIONS in text for text in caplog.messages) == 1
    print(f"measured {measured.activations} bytes, and a run without recomputation keeps {advised_kept - kept} more")
    assert measured.tokens == 512
    assert distance(weights, advised_weights) == 0
    assert measured.activations == pytest.approx(advised_kept - kept, rel=0.15)
