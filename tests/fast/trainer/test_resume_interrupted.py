"""The same command with the same --output-dir resumes an unfinished run of the built-in trainer."""

import json

import pytest

from megatron_rollout.model.checkpoint import INDEX
from megatron_rollout.runtime.directories import STAGING, publish, stage
from trainer_hooks.events.log import EventLog
from trainer_hooks.trainer.export import note_owner
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.setup import prepare
from trainer_hooks.trainer.task import task_options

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
def test_a_run_without_a_checkpoint_starts_over_with_a_warning(output, caplog):
    (output / "checkpoints/rollout-0000001/run.json").unlink()
    assert start(SAVING).args.load is None
    assert (output / "events.jsonl.1").exists() and "up to rollout 2 cannot be resumed" in caplog.text


def export(directory, run=None):
    """Leave what a run leaves in its --save-hf. Earlier releases did not name the `run`."""
    stage(directory)
    if run:
        note_owner(str(directory), run)
    (directory / STAGING / INDEX).write_text("{}")
    publish(directory, last=INDEX)


@pytest.mark.e2e
def test_only_the_run_that_has_written_an_export_replaces_it(output, tmp_path):
    for name in ("first", "second", None):
        export(tmp_path / f"of-{name}", name)
    assert start(f"{SAVING} --save-hf of-first").args.load
    with pytest.raises(ValueError, match="of-None holds an export that does not name its run; choose a new"):
        start(f"{SAVING} --save-hf of-None")
    in_place = f"--output-dir other --load {output}/checkpoints --save {output}/checkpoints"
    for options in (
        f"{SAVING} --save-hf of-second",
        "--output-dir other --save-hf of-first",
        f"{in_place} --save-hf of-first",
    ):
        with pytest.raises(ValueError, match="--save-hf: .* holds the export of another run; choose a new"):
            start(options)
    with EventLog(output / "events.jsonl") as log:
        log.append("run_finished", rollouts=3)
    again = f"{SAVING} --load {output}/checkpoints --save-hf of-first --num-rollout"
    for rollouts in (0, 3):
        with pytest.raises(ValueError, match="holds this run's export after 3 rollouts"):
            start(f"{again} {rollouts}")
    assert start(f"{again} 4").args.load


@pytest.mark.e2e
def test_a_branch_that_would_train_nothing_is_refused(output):
    with pytest.raises(ValueError, match="--from: .* has trained 2 rollouts, so --num-rollout 2 leaves none"):
        start(f"--output-dir branch --from {output} --num-rollout 2")
    assert not (output.parents[1] / "branch").exists()
    assert start(f"--output-dir branch --from {output} --num-rollout 0 --save-hf exported").args.from_rollout == 1


@pytest.mark.e2e
def test_a_resume_with_another_rope_is_refused_but_a_new_run_may_change_it(output):
    state, config = output / "checkpoints/rollout-0000001/run.json", output / "task/checkpoint/config.json"
    state.write_text(json.dumps(json.loads(state.read_text()) | {"configs": start(SAVING).args.configs}))
    assert start(SAVING).args.load
    settings = json.loads(config.read_text())
    settings["rope_parameters"]["rope_theta"] = 500.0
    config.write_text(json.dumps(settings))
    with pytest.raises(ValueError, match=r"was trained with rope_theta 10000.0 \(now 500.0\); .* a new --output-dir"):
        start(SAVING)
    task = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in task_options(output / "task").items())
    longer = f"--output-dir longer --load {output}/checkpoints {task} --warmup-steps 1 --rollout-max-response-len 4"
    assert start(longer).args.configs["rope_theta"] == 500
