"""Test trainer cells in Miles' own `train.py` on a real Ray cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from framework_runs import LIMIT_S, running

from tests.chaos.slime import DISTANCE, MOVED, distance, weights
from tests.chaos.testbed.job import ROLLOUTS, make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events


def train(job: Path, output: Path, *more: str) -> list[dict[str, Any]]:
    """Run Miles' script on synthetic samples, and return the weights after each rollout."""
    saves = ["--save", f"{output}/saved", "--save-interval", "1", "--save-hf", f"{output}/{{rollout_id}}"]
    output.mkdir()
    given = ["--num-rollout", str(ROLLOUTS), "--disable-rollout-global-dataset", *saves, *more]
    with running(job, output / "log", *given) as run:
        assert run.wait(LIMIT_S) == 0, (output / "log").read_text()[-4000:]
    return [weights(output / str(rollout)) for rollout in range(ROLLOUTS)]


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.parametrize(
    ("job", "asked", "moment", "more"),
    [
        (
            "dense",
            "--trainer-cell-size 2 --use-fault-tolerance --ft-components train",
            "before_vote",
            [],
        ),  # 2 GPUs in all
        ("experts", "--num-trainer-cells 2", "after_step", ["--use-routing-replay"]),
    ],
    ids=["dense", "experts"],
)
def test_cells_match_a_single_rank_despite_a_death(
    job: str, asked: str, moment: str, more: list[str], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    directory = request.getfixturevalue(job)
    kill = ["--inject-fault", f"{moment}:SIGKILL:trainer:1@1", "--output-dir", f"{tmp_path}/events"]
    cells = train(directory, tmp_path / "cells", *asked.split(), *kill, *more)
    report = audit(read_events(tmp_path / "events" / "events.jsonl"))
    assert report.problems == []
    assert report.counts["cell_dead"] == 1
    one = train(directory, tmp_path / "one", *more)
    assert distance(one[0], one[-1]) > MOVED, "the run trains"
    assert max(map(distance, one, cells)) < DISTANCE


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(2 * LIMIT_S)
def test_cells_take_the_partial_step_that_miles_takes(tmp_path: Path) -> None:
    """Each rollout has 14 episodes, of which two have two samples. Miles trains them in steps of 6, 6 and 2."""
    job = make_job(tmp_path / "job")
    for path in job.glob("*.pt"):
        saved = torch.load(path)
        for row, sample in enumerate(saved["samples"]):
            first = saved["samples"][row - 1] if row in (1, 9) else sample
            sample |= {"rollout_id": first["index"], "reward": first["reward"]}
        torch.save(saved, path)
    more = ["--global-batch-size", "6", "--allow-partial-train-step"]
    more += ["--use-dynamic-batch-size", "--max-tokens-per-gpu", "80"]
    cells = train(job, tmp_path / "cells", *more, "--num-trainer-cells", "2", "--output-dir", f"{tmp_path}/events")
    events = read_events(tmp_path / "events" / "events.jsonl")
    assert audit(events).problems == []
    assert [len(event["samples"]) for event in events if event.kind == "committed"] == [7, 7, 2] * ROLLOUTS
    one = train(job, tmp_path / "one", *more)
    print(f"the weights differ by {max(map(distance, one, cells)):.1e}")
    assert distance(one[0], one[-1]) > MOVED, "the run trains"
    assert max(map(distance, one, cells)) < DISTANCE


def documented_conversion(args: Any, samples: list[Any]) -> dict[str, Any]:
    """Return only the columns that Miles' manual asks of --custom-convert-samples-to-train-data-path."""
    return {
        "tokens": [sample.tokens for sample in samples],
        "response_lengths": [sample.response_length for sample in samples],
        "rewards": [sample.reward - 0.5 for sample in samples],
        "raw_reward": [sample.reward for sample in samples],
        "truncated": [0] * len(samples),
        "sample_indices": [sample.index for sample in samples],
        "loss_masks": [[1] * sample.response_length for sample in samples],
    }


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(3 * LIMIT_S)
def test_cells_distill_a_megatron_teacher_on_a_custom_batch_despite_a_death(dense: Path, tmp_path: Path) -> None:
    """The teacher is the policy after a run without one, from which the distilled policy must differ."""
    more = ["--custom-convert-samples-to-train-data-path", f"{__name__}.documented_conversion"]
    undistilled = train(dense, tmp_path / "teacher", *more)
    more += f"--use-opd --opd-type megatron --opd-teacher-load {tmp_path}/teacher/saved --opd-kl-coef 5".split()
    kill = ["--inject-fault", "after_step:SIGKILL:trainer:0@0", "--output-dir", f"{tmp_path}/events"]
    cells = train(dense, tmp_path / "cells", "--num-trainer-cells", "2", "--on-cell-failure", "wait", *kill, *more)
    report = audit(read_events(tmp_path / "events" / "events.jsonl"))
    assert report.problems == []
    assert report.counts["cell_dead"] == 1
    alone = train(dense, tmp_path / "alone", *more)
    print(f"the weights differ by {max(map(distance, alone, cells)):.1e}")
    assert distance(alone[-1], undistilled[-1]) > MOVED, "the teacher changes the result"
    assert max(map(distance, alone, cells)) < DISTANCE
