"""When a rank with --offload-train moves its model. Each move of a large model takes seconds."""

import contextlib
from argparse import Namespace
from unittest.mock import Mock

import pytest
import torch

from trainer_hooks.cells.ranks.collectives import GroupError
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.driver.tracking import RunTracker
from trainer_hooks.frameworks.rank import state as rank_state
from trainer_hooks.frameworks.rank.tracking import RankTracker
from trainer_hooks.frameworks.rank.train_actor import FrameworkRank, cell_actor


class Framework:
    def sleep(self):
        self.moves.append("offload")

    def wake_up(self):
        self.moves.append("onload")


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(CellRank, "heal", lambda self, store, number, rank, transfer: self.in_order(transfer))

    def start(*, replacement, defers=True):
        rank = object.__new__(cell_actor(FrameworkRank, Framework))
        rank.moves, rank.cells, rank.awaits_heal = [], None, replacement
        rank.offloading.defers = defers
        rank.sleep()  # The frameworks end their `init` with this.
        rank.awaits_heal = False
        return rank

    return start


@pytest.mark.parametrize("replacement", [False, True])
def test_other_ranks_offload_at_their_start_and_again_after_a_heal(start, replacement):
    rank = start(replacement=replacement, defers=not replacement)
    rank.heal("", 1, 0, lambda: 0)
    assert rank.moves == ["offload", "onload", "offload"]


@pytest.mark.parametrize("fails", [False, True])
def test_a_replacement_offloads_once_after_its_heal_however_that_ends(start, fails):
    def transfer():
        assert rank.moves == []
        if fails:
            raise GroupError("the source died")

    rank = start(replacement=True)
    with pytest.raises(GroupError) if fails else contextlib.nullcontext():
        rank.heal("", 1, 1, transfer)
    assert rank.moves == ["offload"]
    rank.wake_up()
    rank.heal("", 2, 0, lambda: 0)
    assert rank.moves == ["offload", "onload"]


def test_a_replacement_that_joins_a_running_rollout_first_offloads_after_it(start):
    rank = start(replacement=True)
    rank.heal("", 1, 1, lambda: setattr(rank, "_unfinished", True))
    rank.wake_up()
    assert rank.moves == []
    rank.sleep()
    assert rank.moves == ["offload"]


@pytest.mark.parametrize("source_is_awake", [False, True])
def test_a_replacement_ends_its_heal_like_its_source(start, source_is_awake, monkeypatch):
    for name in ("live_optimizer_state", "load_optimizer_state", "random_states", "load_random_states"):
        monkeypatch.setattr(rank_state, name, Mock())
    for name in ("get_rng_state", "set_rng_state"):
        monkeypatch.setattr(torch.cuda, name, Mock())
    source, replacement, sent = start(replacement=False), start(replacement=True), {}
    for rank in (source, replacement):
        rank.model, rank.role, rank.weights_backuper = [], "critic", Mock(backup_tags=[])
        rank.optimizer, rank.opt_param_scheduler, rank.args = Mock(), Mock(), Namespace()
    if source_is_awake:
        source.wake_up()
    source.heal("", 1, 0, lambda: sent.update(source.state()))
    replacement.heal("", 1, 1, lambda: replacement.load_state(sent))
    last = [] if source_is_awake else ["offload"]
    assert (source.moves, replacement.moves) == (["offload", "onload", *last], last)


def test_the_driver_logs_each_move_of_the_rank_that_reports(start, tmp_path):
    rank = start(replacement=False)
    rank.args, rank.tracker = None, RankTracker(Mock())
    rank.wake_up(), rank.wake_up(), rank.sleep()
    actor = Mock(**{"exchange_metrics.remote": rank.exchange_metrics})
    group = Mock(live=[Mock(index=0)], by_cell=lambda cells, call, timeout_s: ({0: [call(cells[0], actor)]}, {}))
    with EventLog(tmp_path / "events.jsonl") as log:
        tracker = RunTracker(log)
        for rollout in range(2):
            rank.tracker.record(rollout, {"train/loss": 1.0}, "train/step")
            tracker.report(group, rollout)
    assert [event["phase"] for event in read_events(log.path)] == ["offload"] * len(rank.moves) == ["offload"] * 3
    assert "phase" not in (tmp_path / "metrics.jsonl").read_text()
