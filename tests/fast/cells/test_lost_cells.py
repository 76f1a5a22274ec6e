"""The run goes on around cells that lose their node, do not exit or do not start. Ranks are threads."""

import math
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cells_threads import batches
from dist_utils import wait_for
from fake_nodes import Nodes
from train_groups import PATIENT, after, fail_with, group_of, logged, train, weights, whole

from megatron_rollout.runtime import ray_utils
from trainer_hooks.audit import audit
from trainer_hooks.audit.cli import main as audit_command
from trainer_hooks.cells.supervision.fleet import RestartPolicy
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.events.log import read_events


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
    assert "not bitwise reproducible" in capsys.readouterr().out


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
