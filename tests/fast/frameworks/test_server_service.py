"""The supervisor's thread in a rollout manager, with simulated servers that answer at once. The test is the driver."""

import asyncio
import math
import threading
import time
from argparse import Namespace
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest
from dist_utils import wait_for
from simulated_servers import ServerWorld

from trainer_hooks.frameworks.driver import manager_watch
from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.slime.driver.pool import ServerPool
from trainer_hooks.frameworks.slime.driver.updates import UpdatingCells
from trainer_hooks.frameworks.slime.servers import manager as manager_module
from trainer_hooks.frameworks.slime.servers import service
from trainer_hooks.frameworks.slime.servers.control import LogEntry, ServerReport
from trainer_hooks.stop.listener import listener


class InstantWorld(ServerWorld):
    worker_types = {}
    positions = [(SimpleNamespace(needs_offload=False), None)] * 2

    def later(self, longest_s, work):
        future = Future()
        try:
            future.set_result(work())
        except (RuntimeError, TimeoutError) as error:
            future.set_exception(error)
        return future


class Framework:
    """Its rollouts and evaluations lose all servers, and then send one request that is not retried."""

    def __init__(self, args, world):
        self.args = args
        self.world = world
        self.servers = {"default": SimpleNamespace(router_ip="router", router_port=3000)}

    def _get_updatable_server(self):
        return self.servers["default"]

    def generate(self, rollout_id):
        for process in self.world.processes:
            process.alive = False
        wait_for(lambda: len(self._service.dead_urls) == 2)
        return asyncio.run(self._request())

    eval = generate

    async def _request(self):
        def route(request):
            versions = {process.version for process in self.world.reachable()}
            return httpx.Response(200 if versions else 503, json=sorted(versions))

        async with httpx.AsyncClient(transport=httpx.MockTransport(route)) as client:
            return (await client.post("http://router:3000/generate")).raise_for_status().json()

    def dispose(self): ...


@pytest.fixture
def start(monkeypatch):
    world = InstantWorld()
    managers = []
    monkeypatch.setattr(httpx.AsyncClient, "send", httpx.AsyncClient.send)  # The service patches it.
    monkeypatch.setattr(manager_module.CellProcess, "begin_process", lambda self: None)
    monkeypatch.setattr(service, "ActorLauncher", lambda *_: world)
    monkeypatch.setattr(service, "HttpRouter", lambda *_: world.router)

    def start(max_cell_restarts=5):
        args = Namespace(
            cell_start_timeout=30.0, max_cell_restarts=max_cell_restarts, rollout_external=False, offload_rollout=False
        )
        managers.append(manager_module.with_mixin(manager_module.SupervisingManager, Framework)(args, world))
        managers[0]._service.follow_hardware(world.places)
        update(managers[0])
        return managers[0]

    yield start
    managers[0].dispose()


def update(manager):
    manager._service.prepare_update(0, False)
    for process in manager.world.members():
        process.version = 1
    manager._service.end_update(1)


@pytest.mark.parametrize("method", ["generate", "eval"])
def test_a_request_waits_until_the_trainers_have_given_weights_to_a_new_server(start, method):
    manager = start()
    control = manager._service
    assert not control.begin_rescue()
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(getattr(manager, method), 0)
        wait_for(lambda: control.report(0).needs_trainer)
        assert control.begin_rescue()
        update(manager)
        assert not reply.done(), "the script would use the trainers while they still send"
        control.end_rescue("")
        assert reply.result(60) == [1]
    kinds = [entry.kind for entry in control.report(0).entries]
    if method == "eval":
        assert (kinds.pop(0), kinds.pop()) == ("generation_began", "generation_ended")
    assert kinds[:3] == ["cell_dead", "cell_dead", "cell_restarted"]
    assert control.report(3 if method == "eval" else 2).entries[0].kind == "cell_restarted"


def test_the_router_gets_a_rescued_server_only_once_its_kv_cache_is_back(start):
    manager = start()
    vars(manager.args).update(offload_rollout=True, cell_progress_timeout=60.0)
    control = manager._service
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(manager.generate, 0)
        wait_for(control.begin_rescue)
        update(manager)
        reachable = manager.world.reachable()
        control.end_rescue("")
        assert reply.result(60) == [1]
    assert not reachable


@pytest.mark.parametrize("method", ["generate", "eval"])
def test_without_restarts_the_loss_of_all_servers_restarts_the_run(start, method):
    with pytest.raises(NoLiveEngines) as lost:
        getattr(start(max_cell_restarts=0), method)(0)
    assert "--max-cell-restarts" in fatal_loss(lost.value)


def test_the_rollout_ends_with_the_verdict_on_broken_weights(start):
    manager = start()
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(manager.generate, 0)
        wait_for(lambda: manager._service.report(0).needs_trainer)
        manager._service.policy.broken_weights = "the trainer's weights are not finite"
        with pytest.raises(NoLiveEngines) as lost:
            reply.result(60)
    assert fatal_loss(lost.value) == "the trainer's weights are not finite"


def test_a_rescue_that_fails_ends_the_wait(start):
    manager = start()
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(manager.generate, 0)
        wait_for(manager._service.begin_rescue)
        manager._service.end_rescue("no trainer cell is left")
        with pytest.raises(NoLiveEngines, match="no trainer cell is left") as lost:
            reply.result(60)
    assert lost.value.__cause__ is None, (
        "the request has gone to the router, which takes seconds for each of 60 retries"
    )
    update(manager)
    assert manager._service.failure == "", "the script may have gone on, and a later update has succeeded"


def status_error(status):
    request = httpx.Request("POST", "http://router:3000/generate")
    return httpx.HTTPStatusError(f"status {status}", request=request, response=httpx.Response(status))


def lose_servers(manager):
    for process in manager.world.processes:
        process.alive = False
    wait_for(manager._service.begin_rescue)
    update(manager)
    manager._service.end_rescue("")


def lose_router(manager):
    routing = manager._service.policy.routing
    timed_out = Future()
    timed_out.set_exception(TimeoutError())
    with mock.patch.object(manager.world.router, "change", return_value=timed_out):
        wait_for(lambda: routing.listed is None)
    wait_for(lambda: routing.settled)


@pytest.mark.parametrize(
    "lose, error, loss",
    [
        (lose_servers, status_error(503), "all rollout servers have died"),
        (lose_servers, httpx.ConnectError("refused"), "all rollout servers have died"),
        (lose_router, httpx.ConnectError("refused"), "the router does not answer"),
        (lose_servers, status_error(400), ""),
        (lose_servers, ValueError("a bug in the reward function"), ""),
    ],
)
def test_a_request_that_failed_in_an_outage_restarts_the_run_although_the_outage_is_over(start, lose, error, loss):
    manager = start()

    def loss_after(outage):
        def generate(rollout_id):
            outage(manager)
            raise error

        with pytest.raises(Exception) as failed:
            manager._generating(generate, 0)
        assert error in (failed.value, failed.value.__cause__)
        return fatal_loss(failed.value)

    assert loss_after(lose) == loss
    assert loss_after(lambda _: None) == "", "the outage was that of an earlier generation"


def test_a_death_is_in_the_event_log_while_the_replacement_still_starts(start, monkeypatch):
    manager, kinds = start(), []
    launch, launched = manager.world.start, threading.Event()

    def start_forever(number, slots):
        launched.set()
        return launch(number, slots)[0], Future()

    monkeypatch.setattr(manager.world, "start", start_forever)
    log = SimpleNamespace(append=lambda kind, **_: kinds.append(kind))
    pool = ServerPool(Namespace(colocate=True, rollout_manager_timeout=600.0), mock.Mock(), None, log)
    pool.control = manager._service
    pool.watch(rescue=print)
    try:
        manager.world.processes[0].alive = False
        wait_for(lambda: launched.is_set() and kinds)
    finally:
        pool.finish()
    assert kinds == ["cell_dead"]


def test_a_stop_frees_the_trainers_from_an_emergency_update_that_waits_for_a_server(monkeypatch):
    has_started = threading.Event()

    def wait_for_a_server(*_):
        monkeypatch.setattr(listener, "cause", "SIGTERM")
        has_started.wait(60)

    pool = ServerPool(Namespace(colocate=True, on_cell_failure="wait"), None, None, None)
    pool.control = mock.Mock(prepare_update=wait_for_a_server, report=lambda _: ServerReport())
    cells = SimpleNamespace(
        _pool=pool, _has_trained=False, next_rollout=1, run=SimpleNamespace(trainers=threading.RLock())
    )
    cells._update = SimpleNamespace(send=lambda rollout, same_weights: pool.repair(rollout))
    with ThreadPoolExecutor(1) as threads:
        threads.submit(UpdatingCells._rescue, cells).result(30)
    has_started.set()
    pool.control.end_rescue.assert_called_once_with("the run is being stopped")


@pytest.mark.parametrize(
    ("earlier_s", "evaluation", "given_s", "limit_h"),
    [([], False, None, 6), ([0, 0], False, None, 6), ([5, 9, 60], False, None, 1), ([3600, 1, 2, 3], False, None, 3),
     ([5, 9, 60], True, None, 6), ([5, 9, 60], False, 36000, 10)],
)  # fmt: skip
def test_the_time_that_a_generation_gets(monkeypatch, earlier_s, evaluation, given_s, limit_h):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("trainer_hooks.cells.supervision.limits.time", clock)
    watch = manager_watch.GenerationWatch(Namespace(rollout_manager_timeout=given_s), poll_s=math.inf)
    for rollout, seconds in enumerate(earlier_s):
        for kind in ("generation_began", "generation_ended"):
            watch.see(kind, dict(rollout_id=rollout, evaluation=False, seconds=seconds))
    clock.now += 10**6
    assert not watch.overdue(), "nothing is being generated"
    watch.see("generation_began", dict(rollout_id=7, evaluation=evaluation))
    clock.now += limit_h * 3600 - 1
    assert not watch.overdue()
    clock.now += 2
    assert f"rollout 7 has not ended in {limit_h}.0 h" in watch.overdue()


def test_two_threads_of_the_driver_lose_no_entry_of_the_log():
    """The supervisor deletes what a request acknowledges, so an older request must not arrive after a newer one."""
    acknowledged = []
    first_is_sent = threading.Event()

    def report(received):
        if not first_is_sent.is_set():
            first_is_sent.set()
            time.sleep(0.2)
        acknowledged.append(received)
        return ServerReport([LogEntry("weight_versions", {})])

    pool = ServerPool(Namespace(colocate=True), None, None, SimpleNamespace(append=lambda kind: None))
    pool.control = SimpleNamespace(report=report)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(pool.log_events)
        first_is_sent.wait(60)
        pool.log_events()
        pool.log_events()
    assert acknowledged == [0, 1, 2]
