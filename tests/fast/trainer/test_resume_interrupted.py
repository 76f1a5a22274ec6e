"""The same command with the same --output-dir resumes an unfinished run of the built-in trainer."""

import json

import pytest

from trainer_hooks.events.log import EventLog
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare

SAVING = "--output-dir runs/default --save-interval 2"


def start(options):
    job = prepare(parse_args(["--rollout-backend", "megatron", *options.split()]))
    job.open.close()
    return job


@pytest.fixture
def output(tmp_path, monkeypatch):
    """The default output directory, with a run whose driver died after a checkpoint."""
    monkeypatch.chdir(tmp_path)
    output = tmp_path / "runs/default"
    state = dict(run="first", rollout_id=1, version=2, steps={}, files={}, shards="TP 1, PP 1 and 1 ranks")
    state["data"] = start(SAVING).prompts.state_dict()
    (output / "checkpoints/rollout-0000001").mkdir(parents=True)
    (output / "checkpoints/rollout-0000001/run.json").write_text(json.dumps(state))
    with EventLog(output / "events.jsonl") as log:
        log.append("run_started", run="first", trainer_cells=1, rollout_cells=1)
        log.append("committed", role="actor", rollout_id=2, step_index=0, attempt=0, quorum_id=1, samples=[0])
    return output


@pytest.mark.e2e
def test_only_an_unfinished_run_in_a_named_directory_resumes(output):
    assert start(SAVING).args.load == str(output / "checkpoints")
    assert [path.name for path in output.glob("events*")] == ["events.jsonl"]
    with pytest.raises(ValueError, match="holds checkpoints of another run"):
        start("--save-interval 2")
    with EventLog(output / "events.jsonl") as log:
        log.append("run_finished", rollouts=3)
    with pytest.raises(ValueError, match="holds checkpoints of another run"):
        start(SAVING)


@pytest.mark.e2e
@pytest.mark.parametrize("saves", [False, True])
def test_commands_that_started_over_in_earlier_releases_still_do(output, saves, caplog):
    if saves:
        (output / "checkpoints/rollout-0000001/run.json").unlink()
    assert start(SAVING if saves else "--output-dir runs/default").args.load is None
    assert (output / "events.jsonl.1").exists()
    assert ("up to rollout 2 cannot be resumed" in caplog.text) == saves
