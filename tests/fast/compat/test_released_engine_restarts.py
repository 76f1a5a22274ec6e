"""The order of events when the released `EngineRestarts` replaces one of slime's engines. The engines are fakes."""

import threading
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import ray
from dist_utils import wait_for

from trainer_hooks.cells.hardware import Slot
from trainer_hooks.compat.frozen import slime_engine_start
from trainer_hooks.compat.frozen.slime_engine_restarts import EngineRestarts
from trainer_hooks.compat.frozen.slime_engine_start import STARTING
from trainer_hooks.frameworks.servers import _actors

PLACES = {1: [Slot(None, 1, "node", "127.0.0.1", 1)]}
COPY = ["offer_weights", "expect_weights", "send_weights", "receive_weights"]


class Engine:
    def __init__(self, calls):
        self.calls, self.rejects = calls, None

    def __getattr__(self, method):
        def remote(*args, **_):
            if method == "get_url":
                return "http://127.0.0.1:1"
            name = args[0] if method == "call_server" else {"__ray_call__": "register"}.get(method, method)
            self.calls.append(name)
            if name == self.rejects:
                raise ray.exceptions.RayError(name)
            return {}

        return SimpleNamespace(remote=remote)


@dataclass
class Group:
    all_engines: list
    calls: list
    needs_offload: bool = False
    router_ip: str = "127.0.0.1"
    pg: tuple = (None, [0, 1], [0, 1])
    started: threading.Event = field(default_factory=threading.Event)
    nodes_per_engine, gpu_offset = 1, 0
    engines = property(lambda self: self.all_engines)

    def start_engines(self, cursors):
        self.all_engines[1] = Engine(self.calls)
        self.calls.append("register" if self.router_ip else "start")
        assert self.started.wait(60)
        return [], {}


@pytest.fixture
def group(monkeypatch):
    calls = []
    monkeypatch.setattr(ray, "get", lambda value, **_: value)
    monkeypatch.setattr(ray, "kill", lambda _: calls.append("kill"))
    monkeypatch.setattr(slime_engine_start, "live_nodes", lambda: {"node": ""})
    return Group([Engine(calls), None], calls)


@pytest.fixture
def restarts(group):
    restarts = EngineRestarts([(group, 0), (group, 1)], 60)
    restarts.allow(PLACES)
    restarts.begin_generation()
    return restarts


def finish_start(group):
    group.started.set()
    wait_for(lambda: not any(thread.name == "start-engine-1" for thread in threading.enumerate()))


def test_a_replacement_serves_during_generation_and_its_death_is_still_reported(group, restarts):
    restarts.start_allowed()
    finish_start(group)
    assert group.calls == ["start", *COPY, "register"] and all(group.all_engines)
    assert restarts.dead() == [1]
    assert restarts.collect(PLACES, 0) == {} and restarts.dead() == []


@pytest.mark.parametrize(("rejected", "expected"), [(None, [("http://127.0.0.1:1", "register")]), ("send_weights", [])])
def test_a_join_is_announced_only_after_the_replacement_has_registered(group, restarts, rejected, expected):
    joins, group.all_engines[0].rejects = [], rejected
    restarts.on_join = lambda url: joins.append((url, group.calls[-1]))
    restarts.start_allowed()
    finish_start(group)
    assert joins == expected


def test_an_update_does_not_wait_and_no_engine_joins_until_it_is_over(group, restarts):
    restarts.begin_update()
    assert restarts.collect(PLACES, 0) == {1: STARTING}
    finish_start(group)
    assert group.calls == ["start"] and group.all_engines[1] is None
    restarts.begin_generation()
    wait_for(lambda: all(group.all_engines))
    assert group.calls == ["start", *COPY, "register"]


@pytest.mark.parametrize("step", ["offer_weights", "send_weights"])
def test_after_a_failed_copy_the_replacement_waits_for_the_next_update(group, restarts, step):
    group.all_engines[0].rejects = step
    restarts.start_allowed()
    finish_start(group)
    assert group.calls[-1] == step and group.all_engines[1] is None
    assert restarts.collect(PLACES, 0) == {} and group.calls[-1] == step, "it still has the initial weights"
    restarts.end_update()
    assert group.calls[-1] == "register"


def test_a_colocated_replacement_does_not_start_during_training(group, restarts):
    group.needs_offload = True
    restarts.offload()
    restarts.start_allowed()
    finish_start(group)
    assert group.calls == []
    restarts.onload()
    assert restarts.collect(PLACES, 60) == {}
    restarts.end_update()
    assert group.calls == ["start", "release_memory_occupation", "resume_memory_occupation", "register"]


def test_a_colocated_replacement_releases_its_memory_once_before_training(group, restarts):
    group.needs_offload, group.all_engines[0] = True, None
    restarts.start_allowed()
    threading.Timer(0.05, group.started.set).start()
    restarts.offload()
    assert group.calls == ["start", "release_memory_occupation"]
    restarts.collect(PLACES, 0)
    restarts.end_update()
    assert group.calls[2:] == ["resume_memory_occupation", "register"]


def test_an_engine_restarts_only_once_between_updates(group, restarts):
    for _ in range(2):
        restarts.start_allowed()
        finish_start(group)
        group.all_engines[1] = None
    assert group.calls.count("start") == 1
    assert restarts.collect(PLACES, 0) == {1: "its replacement died too"}


def test_a_replacement_on_excluded_gpus_is_killed(group, restarts):
    restarts.start_allowed()
    restarts.cancel(1, "its GPUs were excluded")
    restarts.start_allowed()
    finish_start(group)
    assert group.calls.count("start") == 1 and group.calls[-1] == "kill" and group.all_engines[1] is None


def test_all_engines_are_probed_at_once():
    together, probed = threading.Barrier(32, timeout=60), []
    monitor = SimpleNamespace(
        _server_group=Group([None] * 32, []), _check_engine_health=lambda *_: probed.append(together.wait())
    )
    _actors.probe_generation([monitor])
    assert len(probed) == 32


def test_engines_that_hang_share_one_deadline(monkeypatch):
    waited = []

    def hang(call, timeout):
        waited.append(timeout)
        raise ray.exceptions.GetTimeoutError

    monkeypatch.setattr(ray, "get", hang)
    monkeypatch.setattr(_actors, "time", SimpleNamespace(monotonic=lambda: sum(waited)))
    assert len(dict(_actors.failures(dict.fromkeys(range(8)), 1200))) == 8 and sum(waited) < 1201
