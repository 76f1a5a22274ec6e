"""A run's health reaches the framework's real trackers, and its losses and rewards reach the dashboard's files."""

import json

import pytest
from framework_runs import LIMIT_S
from launched import PROTECTED, train

pytestmark = pytest.mark.only("slime")


@pytest.mark.timeout(LIMIT_S + 60)
def test_trackers_show_a_death_in_a_run_with_a_token(tmp_path, monkeypatch):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.setenv("TENSORBOARD_DIR", str(tmp_path / "tensorboard"))
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    options = f"--num-trainer-cells 2 --rollout-num-gpus 1 --use-tensorboard {PROTECTED}"
    options += f" --use-wandb --wandb-mode offline --wandb-dir {tmp_path} --wandb-group a --disable-wandb-random-suffix"
    train(tmp_path, f"{options} --inject-fault backward:SIGKILL:trainer:0@1 --max-cell-restarts 0", 3)
    assert (tmp_path / "job/protected").exists()

    rows = [json.loads(line) for line in (tmp_path / "events/metrics.jsonl").read_text().splitlines()]
    board = EventAccumulator(str(tmp_path / "tensorboard"), purge_orphaned_data=False).Reload()

    def curve(name):
        return [point.value for point in sorted(board.Scalars(name), key=lambda point: point.step)]

    counts = dict(
        live_trainer_cells=[2, 1, 1], live_rollout_cells=[1, 1, 1], cell_deaths=[0, 1, 1], redone_steps=[0, 1, 1]
    )
    for name, expected in counts.items():
        assert curve(f"perf/{name}") == [row[f"perf/{name}"] for row in rows] == expected
    assert curve("perf/goodput") == pytest.approx([row["perf/goodput"] for row in rows])
    assert rows[0]["perf/goodput"] == 1 > rows[1]["perf/goodput"]
    assert rows[2]["train/loss"] == pytest.approx(sum(curve("train/loss")[4:]) / 2, abs=1e-6)
    assert all(0 < row["rollout/reward"] < 1 for row in rows)
    suffixes = {path.name.split("-", 4)[4] for path in tmp_path.glob("wandb/offline-run-*-*-????????")}
    assert len(suffixes) == 2, "the folders of the cells must differ even if they start in the same second"
    assert any(b"perf/goodput" in path.read_bytes() for path in tmp_path.glob("wandb/offline-*/*.wandb"))
