"""Nothing goes on waiting for a peer whose node has gone without a word, and no limit learns from such a wait."""

import os
import threading
from argparse import Namespace
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
import torch.distributed as dist
from dist_utils import wait_for

from megatron_rollout.distributed import cross_world
from megatron_rollout.distributed.cross_world import CrossWorldGroup, TransferTimeout
from megatron_rollout.driver.routers import StaticRouter
from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.fleet import RestartPolicy
from trainer_hooks.cells.supervision.health import CellTimeouts, Phase
from trainer_hooks.cells.supervision.pace import HangTimeouts
from trainer_hooks.cells.supervision.rollout_fleet import RolloutFleet
from trainer_hooks.frameworks.batches.stored_batch import StoredSamples
from trainer_hooks.frameworks.slime.driver.pool import ServerPool
from trainer_hooks.frameworks.slime.rank import engine_guard
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard, EngineProxy


def test_a_receiver_gives_up_when_its_senders_store_is_silent():
    never = threading.Event()
    store = SimpleNamespace(num_keys=lambda: never.wait(60))
    group = CrossWorldGroup(name="test", store=store, timeout_s=60, backend="gloo", silence_s=0.1)
    with pytest.raises(TransferTimeout, match="its store has not answered for 0.1 s"):
        group.wait([lambda limit: never.wait(60)])
    never.set()


def test_a_silent_store_does_not_fail_an_update_whose_buckets_arrive(monkeypatch):
    """A firewall has dropped the idle store connection. The update takes longer than `silence_s`, but no bucket does."""
    monkeypatch.setattr(cross_world, "_PROBE_S", 0.01)
    now, probes, never = [0.0], [], threading.Event()
    monkeypatch.setattr(cross_world, "time", SimpleNamespace(monotonic=lambda: now[0]))
    store = SimpleNamespace(num_keys=lambda: probes.append(1) or never.wait(60))
    group = CrossWorldGroup(name="test", store=store, timeout_s=600, backend="gloo", silence_s=60.0)
    for _ in range(5):
        group.within()
        now[0] += 50.0
        group._supervise("moving weights")
    now[0] += 11.0
    with pytest.raises(TransferTimeout, match="its store has not answered"):
        group._supervise("moving weights")
    wait_for(lambda: probes)
    never.set()


def test_a_receiver_waits_for_a_late_sender_whose_store_answers(monkeypatch):
    monkeypatch.setattr(cross_world, "_PROBE_S", 0.01)
    monkeypatch.setattr(cross_world.distributed_c10d, "_new_process_group_helper", lambda *_, **__: ("group", None))
    monkeypatch.setattr(cross_world.distributed_c10d, "_world", SimpleNamespace(pg_group_ranks={}))
    served = dist.TCPStore("127.0.0.1", 0, 2, is_master=True, wait_for_workers=False)
    group = CrossWorldGroup(name="test", rank=1, world_size=2, host="127.0.0.1", port=served.port, silence_s=2.0)
    group.join()
    threading.Timer(2.5, served.set, ("unique id", "sent")).start()
    assert group._connect(lambda: group._store.get("unique id")) == b"sent"  # NCCL's first operation waits like this.


@pytest.mark.parametrize(("has_trainer", "has_server"), [(False, False), (True, False), (False, True)])
def test_requests_wait_for_a_server_only_while_something_has_the_weights(has_trainer, has_server):
    pool = ServerPool(Namespace(colocate=True, rollout_manager_timeout=600.0), mock.Mock(), None, mock.Mock())
    pool.control = control = mock.Mock()
    control.report.return_value = SimpleNamespace(entries=[], incomplete=True, needs_trainer=False)
    control.roster.return_value = [SimpleNamespace(handle=None), SimpleNamespace(handle="up" if has_server else None)]
    pool.watch(mock.Mock(), lambda: not has_trainer)
    wait_for(lambda: control.report.call_count > 1)
    pool.close()
    pool.threads.join(60)
    assert control.end_rescue.called == (not has_trainer and not has_server)


def test_a_sender_gives_up_a_broadcast_that_nobody_ends():
    guard, aborted = EngineGuard(None, timeout_s=0.05), threading.Event()
    guard.abort = aborted.set
    guard.broadcast(lambda: aborted.wait(60))
    assert aborted.is_set() and isinstance(guard.error, TimeoutError)


@pytest.mark.parametrize("cause", ["timeout", "error reply", "driver"])
def test_a_sender_abandons_a_first_broadcast_that_no_abort_ends(monkeypatch, cause):
    aborted, peer_arrives = [], threading.Event()
    monkeypatch.setattr(engine_guard, "_POLL_S", 0.01)
    monkeypatch.setattr(engine_guard, "abort_group", aborted.append)
    monkeypatch.setattr(ray, "wait", lambda replies, timeout: (replies if cause == "error reply" else [], []))
    monkeypatch.setattr(ray, "get", mock.Mock(side_effect=ray.exceptions.RayError("out of memory")))
    guard = EngineGuard(None, timeout_s=0.05 if cause == "timeout" else 60.0)

    def create_communicator(group):
        if cause == "driver":
            guard.fail(TimeoutError("the driver has interrupted the update"))
        peer_arrives.wait(60)

    def send_bucket():
        replies = [EngineProxy(mock.Mock()).update_weights_from_distributed.remote()]
        guard.post_broadcast(create_communicator, group="weights")
        return replies

    assert guard.broadcast(send_bucket) == [] and aborted == []
    assert isinstance(guard.error, ray.exceptions.RayError if cause == "error reply" else TimeoutError)
    peer_arrives.set()
    wait_for(lambda: aborted == ["weights"])


def test_only_an_abandoned_start_gets_the_lowest_priority():
    thread_ids, priorities_of_aborts, peer_arrives = [], [], threading.Event()

    def start():
        thread_ids.append(threading.get_native_id())
        peer_arrives.wait(60)
        return os.sched_getscheduler(0)

    def give_up():
        if thread_ids:
            raise TransferTimeout("no peer")

    def abort():
        priorities_of_aborts.append(os.sched_getscheduler(0))

    with pytest.raises(TransferTimeout):
        cross_world.start_abandonable(start, give_up, abort)
    assert (os.sched_getscheduler(thread_ids[0]), os.sched_getscheduler(0)) == (os.SCHED_IDLE, os.SCHED_OTHER)
    assert cross_world.start_abandonable(start, peer_arrives.set, abort) == os.SCHED_OTHER
    wait_for(lambda: priorities_of_aborts == [os.SCHED_OTHER])


@pytest.mark.parametrize(("fails", "limit_s"), [("", 3 * 100 + 120), ("early", 3 * 2 + 120), ("late", 3 * 2 + 120)])
def test_the_limit_of_an_update_learns_nothing_from_one_that_fails(fails, limit_s):
    """The driver may hear of the failure before or after the heartbeat that shows the end of the wait."""
    pace, cell = HangTimeouts(CellTimeouts(progress_s=1200.0, progress_margin_s=120.0)), Cell(0, state=State.READY)

    def beat(phase, still_s):
        cell.heartbeat = SimpleNamespace(pulse=SimpleNamespace(phase=phase, still_s=still_s, has_moved=not still_s))
        vars(cell.heartbeat).update(round_s=0.5, responsive=True)
        pace.update([cell])

    for seconds in (2.0, 100.0):
        beat(Phase.REFIT, 0.0)
        beat(Phase.REFIT, seconds)
        for moment in ("early", "late"):
            if seconds > 2.0 and fails == moment:
                pace.note_failed_update(cell)
            beat("", 0.0)
        pace.end_batch([cell])
    assert pace._limits[Phase.REFIT].seconds() == limit_s


@pytest.mark.parametrize("error", [ray.exceptions.ObjectStoreFullError, ray.exceptions.OutOfDiskError])
def test_a_batch_is_not_copied_into_a_full_object_store(monkeypatch, error):
    monkeypatch.setattr(ray, "get", lambda reference, timeout: reference)
    monkeypatch.setattr(ray, "put", mock.Mock(side_effect=["copy", error("no room")]))
    stored = StoredSamples(["sample"], [8], [0], "batch-wide")
    assert stored.copied(1.0) is stored


def test_deterministic_requests_do_not_wait_for_a_server_without_a_node():
    static, has_node = StaticRouter(range(2)), [True, True]
    dispatcher = SimpleNamespace(cell_died=lambda *_: static.cell_down(0), give_up=static.give_up)
    cells = {index: SimpleNamespace(actors=[]) for index in range(2)}
    generation = SimpleNamespace(cells=cells, dispatcher=dispatcher, remove=cells.pop)
    trainers = SimpleNamespace(hardware=SimpleNamespace(available=has_node.__getitem__), cells=range(2))
    trainers.mark_dead = lambda *_: None
    options = dict(restarts=RestartPolicy(), timeouts=CellTimeouts(heartbeat_s=60.0), step=lambda: 0)
    fleet = RolloutFleet(generation, list, trainers, log=SimpleNamespace(append=lambda *_, **__: None), **options)
    try:
        fleet.died(0, "it is silent")
        wait_for(lambda: 0 not in static.up)
        static.submit(GenerationRequest("one", (1,), SamplingParams()))
        fleet.inspect()
        assert static.take() == []
        has_node[0] = False
        fleet.inspect()
        assert [cell for cell, _ in static.take()] == [1]
    finally:
        fleet.close()
