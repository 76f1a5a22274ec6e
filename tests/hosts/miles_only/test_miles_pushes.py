"""Miles' rollout manager follows the same rules as slime when a weight update keeps failing."""

import cells
import pytest
from fake_engines import ManagerWithoutSpares, RecordingEngine

from trainer_hooks.log import read_events


@pytest.mark.only("miles-rl")
@pytest.mark.parametrize(
    ("fails", "death", "refits"),
    [
        (lambda cell, engine: engine == 1, ("rollout", 1), [(0, 0)]),
        (lambda cell, engine: cell == 0, ("trainer", 0), [(1, 0), (1, 1)]),
    ],
    ids=["server", "cell"],
)
def test_what_keeps_failing_is_replaced(fails, death, refits, dense, tmp_path, monkeypatch):
    from trainer_hooks.frameworks.miles.rollout_manager import cells as managed
    from trainer_hooks.frameworks.miles.rollout_manager import pypi
    from trainer_hooks.frameworks.servers import pool

    class FailingRank(pypi.PypiRank):
        def push(self, version, engines, manager):
            if any(fails(self.cell, int(engine.path.name)) for engine in engines.rollout_engines):
                raise RuntimeError("the network is down")

        def leave_engines(self): ...

    monkeypatch.setattr(pypi, "PypiRank", FailingRank)
    monkeypatch.setattr(managed, "_start_near_driver", lambda *_: None)
    monkeypatch.setattr(managed, "wants_megatron", lambda args: True)
    monkeypatch.setattr(pool, "EXIT_S", 0.0)
    manager = ManagerWithoutSpares([(RecordingEngine(tmp_path / str(number)), 1, number) for number in range(2)])
    with cells.cells_of(dense, tmp_path, manager=manager) as (group,):
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    assert [(event["side"], event["cell"]) for event in events if event.kind == "cell_dead"] == [death]
    found = [(event["trainer_cell"], event["rollout_cell"]) for event in events if event.kind == "refit"]
    assert found[-len(refits) :] == refits
