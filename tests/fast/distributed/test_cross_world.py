"""A refit's first broadcast, in which NCCL blocks until the trainer connects, cannot hang a server."""

import os
import threading

import pytest
import torch
import torch.distributed as dist

from megatron_rollout.distributed import cross_world, parallel
from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferFailed, TransferTimeout


@pytest.fixture
def blocked_broadcast(monkeypatch):
    release, interrupted = threading.Event(), threading.Event()
    monkeypatch.setattr(dist, "broadcast", lambda *_, **__: release.wait(30))
    monkeypatch.setattr(cross_world, "end_waits", lambda group: interrupted.set())
    yield
    release.set()
    assert interrupted.wait(30), "an operation that starts late must be aborted too"


def test_the_first_broadcast_has_a_deadline(blocked_broadcast):
    link = CrossWorldGroup(name="weights", rank=1, world_size=2, timeout_s=0.1, backend="gloo")
    with pytest.raises(TransferTimeout, match="connecting to the other ranks"):
        link.post_broadcast(torch.zeros(1))


def test_a_dead_trainer_is_noticed_before_the_deadline(blocked_broadcast):
    server, port = parallel.serve_store("127.0.0.1")
    link = CrossWorldGroup(name="weights", rank=1, world_size=2, store=dist.TCPStore("127.0.0.1", port), backend="gloo")
    del server
    with pytest.raises(TransferFailed, match="posting a broadcast failed"):
        link.post_broadcast(torch.zeros(1))


def test_the_world_is_created_without_torchs_fatal_dump(monkeypatch):
    seen, name = [], "TORCH_NCCL_DUMP_ON_TIMEOUT"
    monkeypatch.setenv(name, "1")
    monkeypatch.setattr(dist, "init_process_group", lambda *_, **__: seen.append(os.environ[name]))
    parallel.init_world(dist.HashStore(), rank=0, world_size=1)
    assert seen == ["0"]
