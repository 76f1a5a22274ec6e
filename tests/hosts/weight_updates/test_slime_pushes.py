"""What a weight update costs in slime when one cell keeps failing, and the lock between pipeline stages."""

from concurrent.futures import Future

import cells
import forked
import pytest
import torch.distributed as dist
from fake_engines import ManagerWithoutSpares, RecordingEngine

from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")


def update_with_a_fault(dense, tmp_path, monkeypatch, fails, *options, error=None, **layout):
    """Run an update in which `fails(cell, engine)` decides. Return (cell, engine, success) of each push, and the deaths."""
    from trainer_hooks.frameworks.slime.driver import cells as slime_cells
    from trainer_hooks.frameworks.slime.driver import pool
    from trainer_hooks.frameworks.slime.rank.engine_guard import EngineLost

    class FailingRank(slime_cells.SlimeRank):
        def push(self, version, engines, *rest):
            if any(fails(self.cell, int(engine.path.name)) for engine in engines if engine is not None):
                raise error or EngineLost("the network is down")
            return {}

    monkeypatch.setattr(slime_cells, "SlimeRank", FailingRank)
    monkeypatch.setattr(pool, "EXIT_S", 0.0)
    manager = ManagerWithoutSpares([(RecordingEngine(tmp_path / str(number)), 1, number) for number in range(2)])
    with cells.cells_of(dense, tmp_path, *options, manager=manager, **layout) as (group,):
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    pushes = [(e["trainer_cell"], e["rollout_cell"], e["ok"]) for e in events if e.kind == "refit"]
    return pushes, [(event["side"], event["cell"]) for event in events if event.kind == "cell_dead"]


def test_only_the_failing_cell_pushes_again_and_is_then_replaced(dense, tmp_path, monkeypatch):
    pushes, deaths = update_with_a_fault(dense, tmp_path, monkeypatch, lambda cell, _: cell == 1, "--colocate")
    assert pushes == [(0, 0, True), *[(1, 1, False)] * 2, (0, 1, True), (0, 0, True), (0, 1, True)]
    assert deaths == [("trainer", 1)]


@pytest.mark.parametrize(("count", "options"), [(2, ["--colocate"]), (1, [])])
def test_a_live_engine_that_rejects_the_weights_is_stopped(dense, tmp_path, monkeypatch, count, options):
    pushes, deaths = update_with_a_fault(dense, tmp_path, monkeypatch, lambda _, one: one == 1, *options, cells=count)
    assert pushes[-2:] == [(0, 1, False), (0, 0, True)] and deaths == [("rollout", 1)]


def test_an_error_of_the_trainer_counts_against_its_cell_and_not_the_engine(dense, tmp_path, monkeypatch):
    arguments = dense, tmp_path, monkeypatch, lambda _, engine: engine == 1, "--colocate"
    with pytest.raises(RuntimeError, match="the trainer's own"):
        update_with_a_fault(*arguments, error=NotImplementedError("the trainer's own"))
    deaths = {(e["side"], e["cell"]) for e in read_events(tmp_path / "events.jsonl") if e.kind == "cell_dead"}
    assert deaths == {("trainer", 1)}


def test_weights_that_no_engine_accepts_end_the_run(dense, tmp_path, monkeypatch):
    with pytest.raises(RuntimeError, match="did not accept weight version 1: .*the network is down"):
        update_with_a_fault(dense, tmp_path, monkeypatch, lambda *_: True, "--colocate")


def test_a_rank_stops_waiting_for_an_engine_that_hangs(tmp_path):
    from trainer_hooks.frameworks.slime.rank.engine_guard import EngineGuard

    with forked.cluster(str(tmp_path / "log")):
        (guard := EngineGuard(None, timeout_s=0.01)).get([Future()])
    assert isinstance(guard.error, TimeoutError)


def test_a_cells_rendezvous_port_is_reserved_until_torch_listens_on_it():
    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank, cell_actor

    class Framework:
        _get_current_node_ip_and_free_port = staticmethod(lambda start_port: ("127.0.0.1", start_port))

    ranks = [object.__new__(cell_actor(FrameworkRank, Framework)) for _ in range(8)]
    addresses = {rank._get_current_node_ip_and_free_port(start_port=20000) for rank in ranks}
    assert len([dist.TCPStore(*address, is_master=True) for address in addresses]) == 8


def test_one_rank_at_a_time_holds_the_cells_lock(monkeypatch):
    from trainer_hooks.frameworks.slime.rank.engine_guard import CellLock

    store = dist.PrefixStore("cell", dist.HashStore())
    monkeypatch.setattr(dist.distributed_c10d, "_get_default_store", lambda: store)

    def copy_on(rank):
        monkeypatch.setattr(dist, "get_rank", lambda: rank)
        return CellLock()

    assert copy_on(0).try_lock() and not copy_on(1).try_lock()
    assert not copy_on(1).unlock() and not copy_on(1).try_lock()
    assert copy_on(0).unlock() and copy_on(1).try_lock() and not copy_on(0).try_lock()
