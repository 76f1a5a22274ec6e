"""A cell with wrong results is healed or replaced, and a GPU is excluded only on evidence. Ranks are threads."""

import pytest
from cells_threads import batches
from dist_utils import wait_for
from fake_nodes import Nodes
from train_groups import PATIENT, after, amend_votes, fail_with, group_of, logged, train, weights, whole

from trainer_hooks.audit import audit
from trainer_hooks.cells import train_group
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.fleet import RestartPolicy, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.events.log import read_events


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


def test_an_ecc_error_excludes_the_gpu_of_the_rank_that_reports_it_at_once(tmp_path, monkeypatch):
    data = batches(1, 4)
    with group_of(2, tmp_path / "log", ranks=2, nodes=Nodes(monkeypatch, 2, 2)) as (group, log):
        group.cells[1].actors[1].worker._step = fail_with("CUDA error: uncorrectable ECC error encountered")
        train(group, log, 0, data)
        assert weights(group) == {0: after(data)} and group.cells[1].state is State.GIVEN_UP
        assert logged(log, "gpus_excluded", "cell", "gpus") == [(1, "GPU 1 of b")]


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


def test_a_fingerprint_tie_trusts_the_cell_with_finite_gradients(tmp_path):
    with group_of(2, tmp_path / "log") as (group, log):
        amend_votes(group.cells[0].actors[0].worker, lambda _: {"fingerprint": 99, "nonfinite": True})
        train(group, log, 0, batches(1, 5))
        assert logged(log, "cell_dead", "cell") == [(0,)]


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
