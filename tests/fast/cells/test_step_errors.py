"""An error in a step follows either its cell or its samples, and the driver finds out which. Ranks are threads."""

import pytest
import torch
from cells_threads import batches, split
from dist_utils import wait_for
from train_groups import after, fail_with, group_of, logged, train, weights, whole

from trainer_hooks.cells import train_group
from trainer_hooks.cells.quorum import NoLiveCells
from trainer_hooks.cells.supervision.fleet import State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind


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


def test_with_wait_a_commit_on_rotated_shares_is_logged_as_inexact(tmp_path):
    with group_of(3, tmp_path / "log", wait=True) as (group, log):
        worker = group.cells[1].actors[0].worker
        steps = iter([fail_with("it passes"), fail_with("it passes"), worker._step])
        worker._step = lambda *given: next(steps)(*given)
        train(group, log, 0, batches(1, 6))
        assert logged(log, "committed", "inexact") == [(True,)] and len(group.live) == 3
