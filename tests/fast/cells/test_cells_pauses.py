"""A pause, skewed ranks or a reset connection kills no healthy cell. Ranks are threads."""

import time
from concurrent.futures import Future
from dataclasses import replace

import pytest
import ray
from cells_threads import batches
from dist_utils import wait_for
from train_groups import PATIENT, QUICK, after, group_of, logged, train, weights

from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision import calls
from trainer_hooks.cells.supervision.health import CellTimeouts, Pulse


def test_cells_that_pause_together_survive_and_the_last_cell_has_its_own_timeout(tmp_path):
    with group_of(2, tmp_path / "log", timeouts=replace(QUICK, last_cell_s=1.5)) as (group, log):
        for cell in group.live:
            cell.actors[0].worker.stopped = True
        wait_for(lambda: group.cells[0].heartbeat.pulse.silent_s > 2 * QUICK.detection_s or len(group.live) < 2)
        assert len(group.live) == 2
        wait_for(lambda: not group.live)
        with pytest.raises(NoLiveCells):
            group.gather()
        assert all("sent no heartbeat for" in detail for (detail,) in logged(log, "cell_dead", "detail"))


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


def test_a_connection_reset_is_only_a_missed_heartbeat(tmp_path):
    with group_of(1, tmp_path / "log") as (group, _):
        group.close()
        heartbeat = group.cells[0].heartbeat
        heartbeat._asked = Future()
        heartbeat._asked.set_exception(ray.exceptions.ActorUnavailableError("reset", None))
        assert [(heartbeat.check(), heartbeat.responsive) for _ in range(2)] == [(None, False), (None, True)]
