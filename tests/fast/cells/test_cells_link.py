"""The NCCL link against a simulated NCCL library. tests/gpu/test_cells_nccl.py covers the real one."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from dist_utils import wait_for

from megatron_rollout.distributed import nccl
from trainer_hooks.cells.ranks import collectives as group_module
from trainer_hooks.cells.ranks import link as link_module
from trainer_hooks.cells.ranks.collectives import CrossCellGroup, GroupError, StoreServer
from trainer_hooks.cells.ranks.link import NcclLink
from trainer_hooks.cells.supervision.health import CellTimeouts

IN_PROGRESS, REMOTE_ERROR = 7, 6


class Library:
    """Moves no data. Every communicator reports `status`, and with `stalls` a kernel runs until the first abort."""

    def __init__(self):
        self.status, self.stalls, self.launched = 0, False, 0
        self.ids, self.aborted = [], threading.Event()

    def ncclGetUniqueId(self, unique_id):
        unique_id._obj.internal[:] = range(-64, 64)
        return 0

    def ncclCommInitRankConfig(self, handle, world, unique_id, rank, config):
        assert config._obj.blocking == 0
        handle._obj.value = rank + 1
        self.ids.append(list(unique_id.internal))
        return IN_PROGRESS

    def ncclCommGetAsyncError(self, handle, status):
        status._obj.value = self.status
        return 0

    def ncclSend(self, *arguments):
        return IN_PROGRESS

    ncclAllReduce = ncclSend

    def ncclCommAbort(self, handle):
        self.aborted.set()

    def ncclGetErrorString(self, result):
        return b"remote process exited"

    def ncclGetLastError(self, handle):
        return b""

    def synchronize(self):
        self.launched += 1
        if self.stalls:
            self.aborted.wait(60)


@pytest.fixture
def library(monkeypatch):
    library = Library()
    monkeypatch.setattr(nccl, "_library", lambda: library)
    stream = SimpleNamespace(cuda_stream=1, synchronize=library.synchronize)
    monkeypatch.setattr(torch.cuda, "Stream", lambda *_, **__: stream)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(group_module, "GlooLink", NcclLink)
    return library


@pytest.fixture
def cells(library):
    groups = [CrossCellGroup("actor", timeouts=CellTimeouts(collective_s=0.2, transfer_stall_s=60)) for _ in range(2)]
    with closing(StoreServer()) as store, ThreadPoolExecutor() as threads:

        def configure():
            list(threads.map(lambda rank: groups[rank].configure(store.address, 1, rank, 2), range(2)))

        yield SimpleNamespace(groups=groups, configure=configure, submit=threads.submit)
        for group in groups:
            group.abort("the test is over")
            group.close()


def test_a_forming_communicator_is_aborted(library, cells):
    library.status = IN_PROGRESS
    forming = cells.submit(cells.configure)
    wait_for(lambda: len(library.ids) == 2)
    assert library.ids == [list(range(-64, 64))] * 2
    cells.groups[0].abort("a cell died")
    with pytest.raises(GroupError, match="a cell died"):
        forming.result(120)
    assert library.aborted.wait(120)


def test_a_stall_after_all_cells_arrived_meets_the_deadline(library, cells):
    cells.configure()
    library.stalls = True
    first = cells.submit(cells.groups[0].all_reduce, [torch.ones(1)])
    time.sleep(0.5)
    assert not first.done(), "the other cell may only be slow"
    with pytest.raises(GroupError, match="although all cells have arrived"):
        cells.groups[1].all_reduce([torch.ones(1)])
    assert library.aborted.wait(120)


def test_an_asynchronous_error_ends_a_running_kernel(library, cells):
    cells.configure()
    library.stalls = True
    sending = cells.submit(cells.groups[0].send, torch.ones(1), 1)
    wait_for(lambda: library.launched)
    library.status = REMOTE_ERROR
    with pytest.raises(GroupError, match="remote process exited"):
        sending.result(120)


def test_leaving_does_not_drop_the_last_message(library, cells, monkeypatch):
    monkeypatch.setattr(link_module, "_LINGER_S", 60)
    cells.configure()
    cells.groups[1].send(torch.ones(1), 0)
    leaving = cells.submit(cells.groups[1].close)
    assert not library.aborted.wait(0.3)
    cells.groups[0].close()
    leaving.result(120)
    assert library.aborted.is_set()
