"""What a weight update costs in slime when one cell keeps failing, and the lock between pipeline stages."""

import cells
import pytest
import torch.distributed as dist

from trainer_hooks.log import read_events

pytestmark = pytest.mark.only("slime")


@pytest.mark.parametrize("engine_is_at_fault", [False, True])
def test_only_the_failing_cell_pushes_again_and_is_then_replaced(dense, tmp_path, monkeypatch, engine_is_at_fault):
    from trainer_hooks.hosts import slime_cells, slime_engine_pool

    class FailingRank(slime_cells.SlimeRank):
        def push(self, version, engines, *rest):
            if any(engine.path.name == "1" for engine in engines) and (engine_is_at_fault or self.cell == 1):
                raise RuntimeError("the network is down")
            return {}

    monkeypatch.setattr(slime_cells, "SlimeRank", FailingRank)
    monkeypatch.setattr(slime_engine_pool, "_EXIT_S", 0.0)
    manager = cells.Manager([(cells.Engine(tmp_path / str(number)), 1, number) for number in range(2)])
    with cells.cells_of(dense, tmp_path, "--colocate", manager=manager) as (group,):
        if engine_is_at_fault:
            with pytest.raises(RuntimeError, match="did not accept weight version 1: .*the network is down"):
                group.update_weights()
        else:
            group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    pushes = [(e["trainer_cell"], e["rollout_cell"], e["ok"]) for e in events if e.kind == "refit"]
    adopted = [(0, 0, False), (0, 1, False)] * 3 if engine_is_at_fault else [(0, 0, True), (0, 1, True)]
    assert pushes == [(0, 0, True), *[(1, 1, False)] * 3, *adopted]
    assert [event["cell"] for event in events if event.kind == "cell_dead"] == [1]


def test_one_rank_at_a_time_holds_the_cells_lock(monkeypatch):
    from trainer_hooks.hosts.slime_weights import CellLock

    store, locks = dist.PrefixStore("cell", dist.HashStore()), [CellLock(), CellLock()]
    monkeypatch.setattr(dist.distributed_c10d, "_get_default_store", lambda: store)

    def try_lock(rank):
        monkeypatch.setattr(dist, "get_rank", lambda: rank)
        return locks[rank].try_lock()

    assert try_lock(0) and not try_lock(1)
    assert not locks[1].unlock() and not try_lock(1)
    assert locks[0].unlock() and try_lock(1) and not try_lock(0)
