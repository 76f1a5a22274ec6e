"""The driver's calls into a busy rollout manager."""

import pickle
import threading
from dataclasses import replace

import pytest

from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.slime.servers.link import LinkServer


class Target:
    def __init__(self):
        self.released = threading.Event()

    def block(self):
        return self.released.wait(60)

    def release(self):
        self.released.set()

    def fail(self, text):
        raise ValueError(text)


@pytest.fixture
def server():
    target = Target()
    server = LinkServer(target, "127.0.0.1", 60.0)
    yield server
    target.release()
    server.close()


def test_calls_overlap_and_carry_their_errors(server):
    link = pickle.loads(pickle.dumps(server.link))
    threading.Timer(0.05, link.release).start()
    assert link.block() is True
    with pytest.raises(ValueError, match="no such server"):
        link.fail("no such server")


def test_a_caller_without_the_key_runs_nothing(server):
    with pytest.raises(NoLiveEngines):
        replace(server.link, key=b"wrong").release()
    assert not server._target.released.is_set()


def test_a_silent_or_dead_manager_restarts_the_run(server):
    with pytest.raises(NoLiveEngines) as silent:
        replace(server.link, timeout_s=1.0).block()
    server.close()
    with pytest.raises(NoLiveEngines) as dead:
        server.link.release()
    assert all("the rollout manager does not answer" in fatal_loss(one.value) for one in (silent, dead))
