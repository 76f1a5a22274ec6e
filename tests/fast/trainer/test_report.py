"""The files in a run's output directory, on fresh starts and on resumes."""

from __future__ import annotations

import json
from argparse import Namespace
from pathlib import Path

import pytest

from megatron_rollout.runtime.directories import set_aside
from trainer_hooks.events.log import EventLog
from trainer_hooks.trainer.checkpoint_files import STATE, check_load, goes_on, shards
from trainer_hooks.trainer.report import Report


def rollouts(report: Report, ids: range) -> None:
    for rollout_id in ids:
        report.begin(rollout_id, live_cells=(1, 1))
        report.add({"rollout/reward": float(rollout_id)})
        report.end(tokens=1, version=1)


def test_a_resumed_run_reports_the_earlier_rollouts_too(tmp_path: Path) -> None:
    first = Report(str(tmp_path), 4)
    rollouts(first, range(3))
    with open(first.path, "a") as file:
        file.write('{"rollout_id": 3, "half')
    second = Report(str(tmp_path), 4)
    rollouts(second, range(2, 4))  # The checkpoint predates the end of the first run.
    assert [row["rollout_id"] for row in second.rows] == [0, 1, 2, 3]
    assert [json.loads(line)["rollout_id"] for line in second.path.read_text().splitlines()] == [0, 1, 2, 2, 3]
    assert second.bar.tasks[0].completed == 4
    assert Report(str(tmp_path), 4).rows == second.rows, "what was done twice counts once"


def test_an_earlier_run_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    set_aside(path)
    for text in ("first", "second"):
        path.write_text(text)
        set_aside(path)
    assert not path.exists()
    assert [(tmp_path / f"events.jsonl.{n}").read_text() for n in (1, 2)] == ["first", "second"]


def options(output: Path, **values: object) -> Namespace:
    layout = dict.fromkeys(("tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size"), 1)
    plain = {"output_dir": str(output), "load": None, "from_rollout": None, "trainer_cell_size": 1}
    return Namespace(**layout | plain | values)


def state(**fields):
    return json.dumps(dict(run="a", shards="", rollout_id=1, version=1, data={}, steps={}, files={}) | fields)


def checkpoint(directory: Path, rollout: int, text: str) -> None:
    (directory / f"rollout-{rollout:07d}").mkdir(parents=True)
    (directory / f"rollout-{rollout:07d}" / STATE).write_text(text)


def test_log_continues_only_with_a_checkpoint_of_the_same_run(tmp_path: Path) -> None:
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    checkpoint(ours, 1, state(run="a"))
    checkpoint(ours, 2, '{"run": "a", "steps": {')  # This one is damaged, so the previous one is used.
    checkpoint(theirs, 1, state(run="b"))
    assert not goes_on(options(tmp_path, load=str(ours))), "there is no log yet"
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="a", trainer_cells=1, rollout_cells=1, checksums=False)
    assert goes_on(options(tmp_path, load=str(ours)))
    assert not goes_on(options(tmp_path, load=str(theirs)))
    assert not goes_on(options(tmp_path))


def test_a_checkpoint_of_another_layout_is_rejected(tmp_path: Path) -> None:
    args = options(tmp_path, load=str(tmp_path), tensor_model_parallel_size=2, trainer_cell_size=2)
    checkpoint(tmp_path, 1, state(shards=shards(options(tmp_path))))
    with pytest.raises(ValueError, match="saved by cells of TP 1, PP 1 and 1 ranks, but this run has TP 2, PP 1 and 2"):
        check_load(args, None)  # type: ignore[arg-type]
