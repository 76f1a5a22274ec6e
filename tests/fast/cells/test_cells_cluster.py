"""The driver under cluster conditions: pauses, skew, stragglers, faulty GPUs and lost nodes. Ranks are threads."""

import math
import random
import threading
import time
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray
import torch
from cells_threads import batches, split
from dist_utils import wait_for
from fake_nodes import Nodes
from train_groups import PATIENT, QUICK, after, group_of, train, weights, whole

from megatron_rollout import ray_utils
from megatron_rollout.sharding import split_train_data_by_dp
from trainer_hooks.audit import audit
from trainer_hooks.audit.cli import main as audit_command
from trainer_hooks.cells import train_group
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.ranks.early_stop import count_stop_points
from trainer_hooks.cells.rejoin import Rejoin
from trainer_hooks.cells.stragglers import Stragglers
from trainer_hooks.cells.supervision import calls
from trainer_hooks.cells.supervision.fleet import RestartPolicy, State
from trainer_hooks.cells.supervision.health import CellTimeouts, DeathCause, DeathKind, Pulse
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.frameworks.checkpoints.saves import Saver
from trainer_hooks.log import read_events


def fail_with(text):
    def fail(*_):
        raise RuntimeError(text)

    return fail


def logged(log, kind, *fields):
    return [tuple(event[name] for name in fields) for event in read_events(log.path) if event.kind == kind]


def amend_votes(worker, fields):
    """Override fields of the worker's votes with `fields(samples of the step)`."""
    step, next_vote, samples = worker._step, worker.next_vote, []

    def recording_step(at, given):
        samples[:] = given
        step(at, given)

    def amended(*args):
        vote = next_vote(*args)
        return vote if vote.position is None else replace(vote, **fields(samples))

    worker._step, worker.next_vote = recording_step, amended


def test_cells_that_pause_together_survive_and_the_last_cell_has_its_own_timeout(tmp_path):
    with group_of(2, tmp_path / "log", timeouts=replace(QUICK, last_cell_s=1.5)) as (group, log):
        for cell in group.live:
            cell.actors[0].worker.stopped = True
        wait_for(lambda: group.cells[0].heartbeat.pulse.silent_s > 2 * QUICK.detection_s or len(group.live) < 2)
        assert len(group.live) == 2
        wait_for(lambda: not group.live)
        with pytest.raises(NoLiveCells):
            group.gather()
        assert all("silent for" in detail for (detail,) in logged(log, "cell_dead", "detail"))


def test_missed_heartbeats_count_only_while_another_cell_responds():
    pulse = Pulse(CellTimeouts(heartbeat_s=1, heartbeat_misses=3))
    assert not any(pulse.judge(None, 1.0, last=True) for _ in range(500))
    assert [pulse.judge(None, 1.0) is None for _ in range(3)] == [True, True, False]


def test_a_death_does_not_kill_a_cell_whose_ranks_are_skewed(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "_GRACE_S", 0.05)
    with group_of(2, tmp_path / "log", ranks=2, timeouts=PATIENT) as (group, log):
        late, data = group.cells[0].actors[1].worker, batches(1, 5)
        step = late._step
        late._step = lambda *args: (time.sleep(0.4), step(*args))
        group.cells[1].actors[0].worker.arm("backward", "SIGKILL")
        train(group, log, 0, data)
        assert weights(group)[0] == after(data)
        assert logged(log, "cell_dead", "cell") == [(1,)]


@pytest.mark.parametrize("rebalance", [True, False])
def test_a_straggler_is_named_and_gets_a_smaller_share(rebalance, tmp_path):
    requested = []

    def recording_split(data, cells, shares=None):
        requested.append(shares)
        return [replace(share, tokens=100) for share in split(data, cells)]

    with group_of(3, tmp_path / "log", timeouts=PATIENT, split=recording_split, rebalance=rebalance) as (group, log):
        for cell, seconds in zip(group.live, (10.0, 40.0, 10.0), strict=True):
            amend_votes(cell.actors[0].worker, lambda _, seconds=seconds: {"compute_s": seconds})
        for rollout, samples in enumerate(batches(3, 6)):
            train(group, log, rollout, [samples])
        assert logged(log, "straggler", "cell", "speed") == [(1, 0.25)]
    assert requested == [None, None, [1.0, 0.25, 1.0] if rebalance else None]


@pytest.mark.parametrize(
    ("seconds", "stop_points", "rebalance", "at_step", "starts_over"),
    [
        (500.0, 10, True, 0, True),
        (500.0, 10, True, 1, False),
        (500.0, 10, False, 0, False),
        (500.0, 2, True, 0, False),
        (500.0, 0, True, 0, False),
        (0.1, 10, True, 0, False),
    ],
)
def test_a_batch_starts_over_with_a_replacement_only_if_it_ends_sooner(
    seconds, stop_points, rebalance, at_step, starts_over, tmp_path
):
    def sized_split(data, cells):
        return [replace(share, tokens=120 // cells, stop_points=stop_points) for share in split(data, cells)]

    with group_of(2, tmp_path / "log", split=sized_split, rebalance=rebalance) as (group, log):
        data, may_start, is_up = batches(4, 6), threading.Event(), threading.Event()
        survivor, victim = (cell.actors[0].worker for cell in group.live)
        for worker in (survivor, victim):
            amend_votes(worker, lambda _: {"compute_s": seconds})
        train(group, log, 0, data[:2])
        step, next_vote, up, asked = survivor._step, survivor.next_vote, group.up, threading.Event()

        def step_after_the_start(at, samples):
            if at.step_index == at_step:
                assert asked.wait(60.0)  # A real step lasts until the driver waits for its vote.
                may_start.set()
                assert is_up.wait(60.0)
                wait_for(lambda: group._linked or survivor.cells.aborted >= survivor.cells.number)
            step(at, samples)

        survivor._step, survivor.next_vote = step_after_the_start, lambda *args: asked.set() or next_vote(*args)
        group.build, group.up = lambda cell: may_start.wait(60.0), lambda cell: (up(cell), is_up.set())
        victim.die()
        wait_for(lambda: group.cells[1].state is State.STARTING)
        train(group, log, 1, data[2:])
        attempts = [cells for rollout, cells in logged(log, "attempt", "rollout_id", "cells") if rollout == 1]
        assert attempts == ([[0], [0, 1], [0, 1]] if starts_over else [[0], [0]])
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=2)
    assert audit(read_events(tmp_path / "log")).problems == []


@pytest.mark.parametrize(("rebalance", "comes"), [(True, True), (True, False), (False, False)])
def test_a_batch_waits_once_for_a_replacement_if_the_previous_one_came_in_time(rebalance, comes, tmp_path, monkeypatch):
    def sized_split(data, cells):
        return [replace(share, tokens=120 // cells) for share in split(data, cells)]

    with group_of(2, tmp_path / "log", timeouts=PATIENT, split=sized_split, rebalance=rebalance) as (group, log):
        data, may_start, waits = batches(4, 6), threading.Event(), []
        patience_s = group._rejoin.patience_s

        def recording_patience(**batch):
            if not patience_s(**batch):
                return 0.0
            waits.append(batch["joining"])
            if comes:
                may_start.set()
            return 60.0 if comes else 0.01

        def replace_cell_1():
            may_start.clear()
            group.mark_dead(group.cells[1], DeathCause(DeathKind.EXCEPTION, "a test"))
            wait_for(lambda: group.launch_due() or group.cells[1].state is State.STARTING)

        monkeypatch.setattr(group._rejoin, "observe", lambda *_: None)
        Rejoin.observe(group._rejoin, 120, 1000.0)
        group._rejoin.patience_s, group.build = recording_patience, lambda cell: may_start.wait(60.0)
        replace_cell_1()
        train(group, log, 0, data[:1])  # No replacement has been timed yet.
        may_start.set()
        whole(group)
        wait_for(lambda: group._missed_since is None)
        train(group, log, 1, data[1:2])
        replace_cell_1()
        train(group, log, 2, data[2:3])
        train(group, log, 3, data[3:])
        later = [0, 1] if comes else [0]
        assert logged(log, "attempt", "cells") == [([0],), ([0, 1],), (later,), (later,)]
        assert waits == ([1] if rebalance else [])
        may_start.set()
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        log.append("run_finished", rollouts=4)
    assert audit(read_events(tmp_path / "log")).problems == []


def test_the_wait_for_a_replacement_follows_the_previous_one_and_stays_below_its_gain():
    rejoin, found = Rejoin(), []
    rejoin.observe(1000, 180.0)  # Two cells need 90 s and three need 60 s.
    for late_s in (0.1, 5.0, 20.0, 29.5):
        rejoin.observe_arrival(late_s)
        found.append(rejoin.patience_s(tokens=1000, cells=2, joining=1))
        assert rejoin.patience_s(tokens=1000, cells=3, joining=0) == 0
    assert found == pytest.approx([1, 10, 29, 0])


def test_the_gain_of_starting_over_counts_lost_work_and_ignores_a_slow_first_batch():
    rejoin, batch = Rejoin(), dict(tokens=1000, cells=2, joining=1, stop_points=30)
    assert rejoin.gain_s(elapsed_s=0.0, **batch) == 0
    rejoin.observe(1000, 900.0)
    rejoin.observe(2000, 360.0)
    # Two cells need 90 s and three need 60 s. Stopping takes up to 3 s.
    assert [rejoin.gain_s(elapsed_s=t, **batch) for t in (0.0, 20.0, 26.5, 40.0)] == pytest.approx([27, 7, 0, 0])


def test_schedules_that_cannot_be_interrupted_have_no_stop_points():
    def count(**options):
        return count_stop_points(SimpleNamespace(**{"pipeline_model_parallel_size": 1} | options), [8, 8])

    assert (count(), count(pipeline_model_parallel_size=4)) == (16, 4)
    assert count(virtual_pipeline_model_parallel_size=2) == count(overlap_moe_expert_parallel_comm=True) == 0


def test_shares_follow_a_stragglers_speed_until_it_recovers():
    rng, stragglers = random.Random(0), Stragglers()

    def batch(speeds):
        data = {"tokens": [range(rng.randint(100, 4000)) for _ in range(256)]}
        args = SimpleNamespace(balance_data=True, global_batch_size=128)
        shards = split_train_data_by_dp(args, data, dp_size=3, weights=stragglers.weights(range(3)))
        assert sorted(row for shard in shards for row in shard["partition"]) == list(range(256))
        tokens = {cell: sum(map(len, shard["tokens"])) for cell, shard in enumerate(shards)}
        seconds = {cell: 5 + tokens[cell] / (2000 * speed) for cell, speed in enumerate(speeds)}
        stragglers.observe(tokens, seconds)
        return max(seconds.values()) / min(seconds.values())

    batch([1, 0.1, 1]), batch([1, 1, 1])
    assert not stragglers.speeds, "one slow batch is only a pause"
    imbalance = [batch([1, 0.3, 1]) for _ in range(4)]
    assert imbalance[0] > 3 and imbalance[-1] < 1.05
    batch([1, 1, 1]), batch([1, 1, 1])
    assert stragglers.weights(range(3)) is None


@pytest.mark.parametrize(("cells", "wrong"), [(3, 0), (2, 1)])
def test_a_cell_with_diverged_weights_is_healed_before_the_step(cells, wrong, tmp_path):
    with group_of(cells, tmp_path / "log", timeouts=PATIENT) as (group, log):
        worker, data = group.cells[wrong].actors[0].worker, batches(1, 5)
        worker.weights = 99
        amend_votes(worker, lambda _: {"fingerprint": 99})
        train(group, log, 0, data)
        whole(group)
        assert weights(group) == dict.fromkeys(range(cells), after(data))
        assert logged(log, "cell_dead", "cell", "cause") == [(wrong, "diverged")]


def test_a_gpu_that_alone_produces_nan_is_excluded_and_its_cell_moves_to_a_spare(tmp_path, monkeypatch):
    nodes, data = Nodes(monkeypatch, 2, 2), batches(1, 6)
    with group_of(2, tmp_path / "log", ranks=2, nodes=nodes) as (group, log):
        amend_votes(group.cells[1].actors[1].worker, lambda _: {"nonfinite": True, "cause": "not finite"})
        train(group, log, 0, data)
        assert weights(group) == {0: after(data)}
        assert (group.cells[1].state, group.cells[1].cause.kind) == (State.GIVEN_UP, DeathKind.NON_FINITE)
        assert logged(log, "gpus_excluded", "cell", "gpus") == [(1, "GPU 1 of b")]
        wait_for(lambda: nodes.is_asked_for_one)
        nodes.add("z")
        wait_for(lambda: group.cells[1].alive)
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data)) and nodes.of_cell(1) == "z"
    assert audit(read_events(log.path), unfinished=True).problems == []


@pytest.mark.parametrize("cells", [2, 3])
def test_a_sample_that_produces_nan_excludes_no_gpu(cells, tmp_path):
    with group_of(cells, tmp_path / "log", timeouts=PATIENT) as (group, log):
        for cell in group.live:
            amend_votes(cell.actors[0].worker, lambda samples: {"nonfinite": 0 in samples, "cause": "not finite"})
        with pytest.raises(train_group.StepFailed, match="not finite"):
            train(group, log, 0, batches(1, 6))
        assert len(group.live) == cells


def test_nan_that_does_not_repeat_is_an_ordinary_failure(tmp_path):
    data = batches(4, 6)
    with group_of(2, tmp_path / "log") as (group, log):
        for rollout in range(4):
            once = iter([{"nonfinite": True}])
            amend_votes(group.cells[1].actors[0].worker, lambda _, once=once: next(once, {}))
            train(group, log, rollout, data[rollout:][:1])
            whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        assert logged(log, "cell_dead", "cell", "cause") == [(1, "non_finite_gradients")] * 4
        assert logged(log, "gpus_excluded") == []


def test_a_cell_on_a_lost_node_spends_no_restarts_and_returns_with_a_new_node(tmp_path, monkeypatch):
    nodes, data = Nodes(monkeypatch, 2, 1), batches(1, 6)
    with group_of(2, tmp_path / "log", timeouts=replace(PATIENT, start_s=0.5), nodes=nodes) as (group, log):
        nodes.lose("b")
        group.cells[1].actors[0].worker.die()
        train(group, log, 0, data)
        assert group.coming(soon=True) == []
        whole(group)  # Even the policy "wait" gives up after start_s.
        assert logged(log, "cell_restarted") == []
        nodes.add("z")
        wait_for(lambda: group.cells[1].alive)
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))


def test_an_ecc_error_excludes_the_gpu_of_the_rank_that_reports_it_at_once(tmp_path, monkeypatch):
    data = batches(1, 4)
    with group_of(2, tmp_path / "log", ranks=2, nodes=Nodes(monkeypatch, 2, 2)) as (group, log):
        group.cells[1].actors[1].worker._step = fail_with("CUDA error: uncorrectable ECC error encountered")
        train(group, log, 0, data)
        assert weights(group) == {0: after(data)} and group.cells[1].state is State.GIVEN_UP
        assert logged(log, "gpus_excluded", "cell", "gpus") == [(1, "GPU 1 of b")]


@pytest.mark.parametrize("cells", [2, 3])
def test_an_error_that_stays_with_its_cell_gets_the_cell_replaced_and_the_shares_return(cells, tmp_path):
    def leak(*_):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.16 GiB")

    data = batches(1, 6)
    with group_of(cells, tmp_path / "log", wait=True) as (group, log):
        group.cells[1].actors[0].worker._step = leak
        train(group, log, 0, data)
        assert weights(group) == dict.fromkeys(range(cells), after(data))
        assert logged(log, "cell_dead", "cell", "cause") == [(1, "exception")] and logged(log, "gpus_excluded") == []
        assert logged(log, "trained", "samples")[-cells:] == [(share.samples[0],) for share in split(data, cells)]


@pytest.mark.parametrize("wait", [False, True])
def test_a_cell_whose_replacement_fails_too_stays_out_of_that_batch(wait, tmp_path):
    def occupy(cell):
        cell.actors[0].worker._step = fail_with("CUDA out of memory. Process 4711 has 30.00 GiB memory in use.")

    data = batches(2, 6)
    with group_of(3, tmp_path / "log", wait=wait) as (group, log):
        occupy(group.cells[1])
        group.build = occupy
        group.on_split = lambda: wait_for(lambda: group.cells[1].alive)
        train(group, log, 0, data[:1])
        assert logged(log, "attempt", "cells")[-1] == ([0, 2],) and len(logged(log, "cell_dead")) <= 2
        wait_for(lambda: group.cells[1].alive)
        del group.cells[1].actors[0].worker._step
        train(group, log, 1, data[1:])
        assert weights(group) == dict.fromkeys(range(3), after(data))


def test_an_error_whose_message_varies_gets_its_cell_replaced(tmp_path):
    names = iter("abcdefgh")
    with group_of(2, tmp_path / "log") as (group, log):
        group.cells[1].actors[0].worker._step = lambda *_: fail_with(f"too many open files: /tmp/{next(names)}")()
        train(group, log, 0, batches(1, 4))
        assert logged(log, "cell_dead", "cell") == [(1,)]


@pytest.mark.parametrize("cells", [1, 2])
def test_a_lack_of_memory_in_all_cells_restarts_the_run(cells, tmp_path):
    with group_of(cells, tmp_path / "log") as (group, log):
        for cell in group.live:
            cell.actors[0].worker._step = fail_with("CUDA out of memory. Tried to allocate 290.00 MiB.")
        with pytest.raises(NoLiveCells, match="fails whenever it is tried: .*out of memory"):
            train(group, log, 0, batches(1, 4))


@pytest.mark.parametrize("in_step", [True, False])
def test_an_ecc_error_in_the_last_cell_names_its_gpu_and_restarts_the_run(in_step, tmp_path):
    with group_of(1, tmp_path / "log", ranks=2) as (group, log):
        first, second = (actor.worker for actor in group.cells[0].actors)
        first.sleep = lambda: None
        second.sleep = second._step = fail_with("CUDA error: uncorrectable ECC error encountered")
        with pytest.raises(NoLiveCells, match="cell 0 was the last: .*uncorrectable ECC"):
            train(group, log, 0, batches(1, 4)) if in_step else group.on_all(lambda actor: actor.sleep.remote(), 60)
        assert logged(log, "gpus_excluded", "gpus") == [("the devices of rank 1 on elsewhere",)]


def test_an_ecc_error_without_its_rank_is_an_ordinary_failure(tmp_path):
    with group_of(2, tmp_path / "log", ranks=2) as (group, log):
        group.build = fail_with("CUDA error: uncorrectable ECC error encountered")
        group.cells[1].actors[0].worker.die()
        wait_for(lambda: len(logged(log, "cell_dead")) > 2)
        del group.build
        whole(group)
        assert len(group.live) == 2 and logged(log, "gpus_excluded") == []


def test_a_cell_that_has_healed_gets_its_own_probe_in_the_next_outage(tmp_path):
    with group_of(3, tmp_path / "log") as (group, _):
        group.mark_dead(group.cells[2], DeathCause(DeathKind.CUT_OFF))
        whole(group)
        for index in (1, 2):
            group.mark_dead(group.cells[index], DeathCause(DeathKind.EXIT))
        wait_for(lambda: len(group.those(State.EMPTY)) == 2)
        waiting = group.cells[2]
        group.close()
        group.on_heal = lambda cell, _: cell.index == 1 and group.mark_dead(cell, DeathCause(DeathKind.FAILED_HEAL))
        group.heal_replacements()
        assert waiting.state is State.READY


def test_an_error_that_follows_its_samples_ends_the_run_and_names_them(tmp_path):
    def unless_bad(step):
        return lambda at, samples: fail_with("bad input")() if 4 in samples else step(at, samples)

    with group_of(3, tmp_path / "log") as (group, log):
        for cell in group.live:
            cell.actors[0].worker._step = unless_bad(cell.actors[0].worker._step)
        with pytest.raises(train_group.StepFailed, match=r"bad input \(the error follows the samples 1, 4\)"):
            train(group, log, 0, batches(1, 6))
        assert len(group.live) == 3


def test_wait_outlasts_the_restarts_and_the_audit_says_when_it_has_ended(tmp_path, capsys):
    restarts = RestartPolicy(max_restarts=1, backoff_s=0.0, retry_s=0.05, lost_share=math.inf)
    with group_of(2, tmp_path / "log", wait=True, restarts=restarts) as (group, log):
        group.build = fail_with("the model directory cannot be read")
        log.listeners.append(
            lambda one: (one.kind, one.get("incarnation")) == ("cell_restarted", 5) and delattr(group, "build")
        )
        group.mark_dead(group.cells[1], DeathCause(DeathKind.EXIT))
        train(group, log, 0, batches(1, 4))
        assert len(logged(log, "cell_given_up")) == 3 and logged(log, "attempt", "cells") == [([0, 1],)]
        assert "inexact" not in audit(read_events(log.path), unfinished=True).counts
        group.build = fail_with("the model directory cannot be read")
        group.timeouts = replace(PATIENT, start_s=0.3)
        group.mark_dead(group.cells[1], DeathCause(DeathKind.EXIT))
        train(group, log, 1, [[7, 8]])
    assert audit_command([str(log.path), "--unfinished"]) == 0
    assert "its bits do not repeat" in capsys.readouterr().out


def test_a_process_that_survives_sigkill_blocks_neither_the_run_nor_its_gpus(tmp_path, monkeypatch):
    stuck = threading.Event()

    def fail(*_):
        stuck.set()
        raise TimeoutError("processes [7] are still there")

    with group_of(2, tmp_path / "log", timeouts=replace(PATIENT, start_s=0.5)) as (group, log):
        monkeypatch.setattr(ray_utils, "kill_actors", fail)
        group.cells[1].actors[0].worker.die()
        assert stuck.wait(120)
        whole(group)
        wait_for(lambda: group.cells[1].alive)
        monkeypatch.undo()
        assert logged(log, "gpus_excluded") == []


def test_a_fingerprint_tie_trusts_the_cell_with_finite_gradients(tmp_path):
    with group_of(2, tmp_path / "log") as (group, log):
        amend_votes(group.cells[0].actors[0].worker, lambda _: {"fingerprint": 99, "nonfinite": True})
        train(group, log, 0, batches(1, 5))
        assert logged(log, "cell_dead", "cell") == [(0,)]


def test_a_connection_reset_is_only_a_missed_heartbeat(tmp_path):
    with group_of(1, tmp_path / "log") as (group, _):
        group.close()
        heartbeat = group.cells[0].heartbeat
        heartbeat._asked = Future()
        heartbeat._asked.set_exception(ray.exceptions.ActorUnavailableError("reset", None))
        assert [(heartbeat.check(), heartbeat.responsive) for _ in range(2)] == [(None, False), (None, True)]


def test_asynchronous_saves_stay_on_one_cell(tmp_path):
    with group_of(2, tmp_path / "log") as (group, _):
        saver = Saver(SimpleNamespace(async_save=True, save=str(tmp_path)), group)
        group.cells[1].actors[0].worker.save_model = lambda rollout, force_sync: "cell 1"
        group.suspend(0)
        assert saver.save(0, force_sync=False) == ["cell 1"]
        group.resume(0)
        whole(group)
        assert saver.save(1, force_sync=False) == ["cell 1"]


def test_a_cell_whose_gpu_fails_in_a_step_is_replaced(tmp_path):
    with group_of(2, tmp_path / "log") as (group, log):
        data = batches(1, 4)
        group.cells[1].actors[0].worker._step = fail_with("CUDA error: unspecified launch failure")
        train(group, log, 0, data)
        whole(group)
        assert weights(group) == dict.fromkeys(range(2), after(data))
        assert logged(log, "cell_dead", "cell") == [(1,)]


def test_an_outage_during_a_replacement_excludes_nothing_and_the_cell_is_retried(tmp_path, monkeypatch):
    nodes = Nodes(monkeypatch, 2, 1)
    restarts = RestartPolicy(max_restarts=2, backoff_s=0.0, retry_s=0.05)
    with group_of(2, tmp_path / "log", nodes=nodes, restarts=restarts) as (group, log):
        group.build = fail_with("the model directory cannot be read")
        group.cells[1].actors[0].worker.die()
        wait_for(lambda: len(logged(log, "cell_given_up")) >= 2)
        assert nodes.of_cell(1) == "b" and logged(log, "gpus_excluded") == []
        del group.build
        wait_for(lambda: group.cells[1].alive)
        train(group, log, 0, batches(1, 4))
        assert len(group.members) == 2 and group.restarts[1].at_steps == [] and not nodes.is_asked_for_one


def test_with_wait_a_commit_on_rotated_shares_is_logged_as_inexact(tmp_path):
    with group_of(3, tmp_path / "log", wait=True) as (group, log):
        worker = group.cells[1].actors[0].worker
        steps = iter([fail_with("it passes"), fail_with("it passes"), worker._step])
        worker._step = lambda *given: next(steps)(*given)
        train(group, log, 0, batches(1, 6))
        assert logged(log, "committed", "inexact") == [(True,)] and len(group.live) == 3


def test_a_heal_that_runs_out_of_memory_says_nothing_about_the_gpus(tmp_path):
    with group_of(2, tmp_path / "log", restarts=RestartPolicy(backoff_s=600.0)) as (group, _):
        group.cells[0].actors[0].worker.state = fail_with("CUDA out of memory")
        group.mark_dead(group.cells[1], DeathCause(DeathKind.EXIT))
        wait_for(lambda: group.cells[1].alive)
        group.heal_replacements()
        assert group.cells[1].cause.kind is DeathKind.FAILED_HEAL and not group.cells[1].suspect


def test_crashes_alone_exclude_nothing(tmp_path):
    restarts = RestartPolicy(max_restarts=1, backoff_s=0.0, retry_s=0.0)
    with group_of(2, tmp_path / "log", restarts=restarts) as (group, log):
        for _ in range(3):
            whole(group)
            group.mark_dead(group.cells[1], DeathCause(DeathKind.EXIT))
        assert len(logged(log, "cell_given_up")) == 2 and logged(log, "gpus_excluded") == []


def test_a_replacement_waits_until_the_old_rank_on_another_node_has_exited(tmp_path):
    exited = threading.Event()
    looks = []

    def wait(timeout_s):
        looks.append(timeout_s)
        if not exited.is_set():
            raise TimeoutError("it still holds its GPU")

    with group_of(2, tmp_path / "log") as (group, _):
        old = group.cells[1]
        old.remote = SimpleNamespace(wait=wait)
        group.mark_dead(old, DeathCause(DeathKind.NO_HEARTBEAT))
        wait_for(lambda: len(looks) > 3 or group.cells[1] is not old)
        assert group.cells[1] is old
        exited.set()
        wait_for(lambda: group.cells[1].alive)


def test_a_death_that_cannot_be_logged_is_still_handled(tmp_path, monkeypatch):
    with group_of(2, tmp_path / "log") as (group, log):
        with monkeypatch.context() as full_disk, pytest.raises(RuntimeError, match="No space"):
            full_disk.setattr(log, "append", lambda kind, **_: kind == "cell_dead" and fail_with("No space left")())
            group.mark_dead(cell := group.cells[1], DeathCause(DeathKind.EXIT))
        assert not cell.ending and cell.actors[0].worker.dead.is_set()
        whole(group)
        assert len(group.live) == 2


def test_a_run_starts_with_the_cells_that_come_up(tmp_path, monkeypatch):
    failing = {1}
    monkeypatch.setattr(TrainGroup, "build", lambda self, cell: cell.index in failing and fail_with("no GPU")())
    with group_of(2, tmp_path / "log") as (group, log):
        train(group, log, 0, batches(1, 4))
        assert [cell.index for cell in group.members] == [0]
    failing.add(0)
    with pytest.raises(RuntimeError, match="no GPU"), group_of(2, tmp_path / "other"):
        pass
