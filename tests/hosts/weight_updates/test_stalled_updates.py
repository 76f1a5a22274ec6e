"""The framework's own weight update stops waiting for a server that hangs, long before its own timeout."""

import cells
import pytest
from fake_engines import BroadcastingActor, ManagerWithoutSpares, RecordingEngine

from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.options import timeouts

pytestmark = pytest.mark.only("slime")


class HangingEngine(RecordingEngine):
    """A file makes it hang, because the ranks have their own copies of this handle."""

    @property
    def hangs_in(self):
        hangs = self.path.with_suffix(".hangs").exists()
        return ("update_weights_from_distributed", "destroy_weights_update_group") if hangs else ()


def test_a_server_that_hangs_in_an_update_is_stopped_and_costs_no_cell(dense, tmp_path, monkeypatch):
    from trainer_hooks.frameworks.slime.driver import pool

    monkeypatch.setattr(pool, "EXIT_S", 0.0)
    monkeypatch.setattr(timeouts, "MARGIN_S", 12.0)
    engines = [HangingEngine(tmp_path / str(number)) for number in range(2)]
    manager = ManagerWithoutSpares([(engine, 1, number) for number, engine in enumerate(engines)])
    with cells.cells_of(dense, tmp_path, manager=manager, actor=BroadcastingActor) as (group,):
        group.update_weights()
        group.async_train(0, cells.rollout_data(group, 0))
        (tmp_path / "0.hangs").touch()
        group.args.cross_cell_timeout = 2.0
        group.update_weights()
    events = read_events(tmp_path / "events.jsonl")
    assert [(event["side"], event["cell"]) for event in events if event.kind == "cell_dead"] == [("rollout", 0)]
    assert "no progress in phase 'refit'" in next(event["cause"] for event in events if event.get("ok") is False)
    assert [event["rollout_cell"] for event in events if event.get("ok") and event["version"] == 2][-1] == 1
