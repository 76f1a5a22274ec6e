"""A run of the framework's own script resumes only from its own checkpoints, also if an earlier release wrote them."""

import shutil
import tarfile

import pytest
from framework_runs import LIMIT_S, PYTHON, running
from stored_framework_runs import INTERRUPTED, PRUNED, RECOVERY, STORED, WITH_PROMPTS, launch

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(5 * LIMIT_S)]


def check_resumed(directory, status, output, lost=2):
    """Check that a run has gone on with the rollout that it had `lost`, and return its events."""
    assert status == 0, output[-4000:]
    events = read_events(directory / "events.jsonl")
    assert audit(events).problems == [] and "another run" not in output.lower()
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[lost]]
    return events


def test_two_experiments_with_one_save_directory(dense, tmp_path):
    status, output = launch(dense, tmp_path, "a", INTERRUPTED)
    assert status == 1 and "another run" not in output.lower(), output[-4000:]
    shutil.copytree(tmp_path / "save", tmp_path / "copy", copy_function=shutil.copy)

    status, output = launch(dense, tmp_path, "b", f"{INTERRUPTED} --entropy-coef 5")
    assert status == 1 and f"--save {tmp_path}/save has the checkpoints of another run" in output, output[-4000:]
    assert not (tmp_path / "b/events.jsonl").exists()
    status, output = launch(dense, tmp_path, "b", f"{INTERRUPTED} --entropy-coef 5 --save {tmp_path}/of-b")
    assert status == 1, output[-4000:]
    shutil.copytree(tmp_path / "of-b", tmp_path / "save", dirs_exist_ok=True)

    before = (tmp_path / "a/events.jsonl").read_bytes()
    status, output = launch(dense, tmp_path, "a")
    assert status != 0 and "iter_0000001 belongs to another run" in output, output[-4000:]
    assert (tmp_path / "a/events.jsonl").read_bytes() == before

    events = check_resumed(tmp_path / "a", *launch(dense, tmp_path, "a", f"--save {tmp_path}/copy"))
    first, second = (event for event in events if event.kind == "loaded")
    assert second["identity"] == first["saves_as"] != second["saves_as"]
    saved = [event["identity"] for event in events if event.kind == "checkpoint" and event.get("seconds")]
    assert saved == [first["saves_as"], first["saves_as"], second["saves_as"]]

    status, output = launch(dense, tmp_path, "c", f"--load {tmp_path}/save")  # As in slime's scripts.
    assert status == 0, output[-4000:]
    assert [event["rollout_id"] for event in read_events(tmp_path / "c/events.jsonl") if event.kind == "loaded"] == [1]


@pytest.mark.parametrize("release", ["24cfd57", "373a6b7", "1898d3d", "348bd976"])
def test_a_run_of_an_earlier_release_resumes(dense, tmp_path, release):
    """The release has run `launch` with `INTERRUPTED`. Its first checkpoint is left out."""
    with tarfile.open(STORED / f"{release}-slime-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    *_, saved = (event for event in read_events(tmp_path / "a/events.jsonl") if event.kind == "checkpoint")
    identity = saved.get("identity", "")
    assert bool(identity) == (release != "24cfd57")
    events = check_resumed(tmp_path / "a", *launch(dense, tmp_path, "a"))
    *_, loaded = (event for event in events if event.kind == "loaded")
    assert (loaded["rollout_id"], loaded["identity"]) == (1, identity)


@pytest.mark.parametrize(
    ("stored", "options", "before", "after"),
    [
        ("1898d3d-pruned", PRUNED, [0, 3, 4], [0, 3, 5, 6]),
        ("348bd976-pruned", PRUNED, [0, 2, 3, 4], [0, 2, 3, 5, 6]),
        ("348bd976-recovery", RECOVERY, [1, 3, 4], [1, 3, 4, 5, 6]),  # Its recovery checkpoint 4 has no marker.
    ],
    ids=["1898d3d-pruned", "348bd976-pruned", "348bd976-recovery"],
)
def test_a_run_of_an_earlier_release_resumes_from_a_temporary_checkpoint(tmp_path, stored, options, before, after):
    """Checkpoint 4 was to be replaced by the next one, and the others were to stay."""
    with tarfile.open(STORED / f"{stored}-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")

    def rollouts():
        return sorted(int(path.name[5:]) for path in tmp_path.glob("save/iter_*"))

    assert rollouts() == before
    job = make_job(tmp_path / "job", rollouts=7)
    check_resumed(tmp_path / "a", *launch(job, tmp_path, "a", options), lost=5)
    assert rollouts() == after


@pytest.mark.parametrize(
    ("release", "marked"),
    [
        pytest.param("41f1f28b", [0, 1, 2, 4, 5], id="41f1f28b", marks=pytest.mark.slow),
        pytest.param("d0b159b0", [], id="d0b159b0", marks=pytest.mark.slow),
        pytest.param("50edc53b", [], id="50edc53b", marks=pytest.mark.slow),
        pytest.param("627eff00", [], id="627eff00", marks=pytest.mark.slow),
        pytest.param("51cce94c", [], id="51cce94c"),
    ],
)
def test_a_run_with_dataset_positions_resumes_and_saves_for_recovery(tmp_path, release, marked):
    """The release has marked its recovery checkpoint 4, and stored the position of rollout 5, which it did not finish.

    41f1f28b also wrote a marker for each position that it stored for recovery.
    """
    with tarfile.open(STORED / f"{release}-positions-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    assert (tmp_path / "save/iter_0000004/for_recovery.json").exists()
    markers = {path: path.read_bytes() for path in tmp_path.glob("save/rollout/for_recovery_*.json")}
    assert sorted(path.name for path in markers) == [f"for_recovery_{rollout}.json" for rollout in marked]
    assert (tmp_path / "save/rollout/global_dataset_state_dict_5.pt").exists()

    job = make_job(tmp_path / "job", rollouts=7)
    events = check_resumed(tmp_path / "a", *launch(job, tmp_path, "a", WITH_PROMPTS), lost=5)
    saved = [int(event["checkpoint"][5:]) for event in events if event.kind == "checkpoint" and event.get("seconds")]
    assert saved == list(range(7))
    assert sorted(path.name for path in tmp_path.glob("save/iter_*")) == ["iter_0000003", "iter_0000006"]
    assert {path: path.read_bytes() for path in tmp_path.glob("save/rollout/*.json")} == markers


@pytest.mark.slow
def test_an_evaluation_of_an_older_checkpoint_leaves_the_run_alone(tmp_path):
    job = make_job(tmp_path / "job")
    status, output = launch(job, tmp_path, "a", "--save-interval 2 --recovery-save-interval 1")
    assert status == 0, output[-4000:]
    before = {
        path: path.read_bytes() for name in ("a", "save") for path in (tmp_path / name).rglob("*.*") if path.is_file()
    }

    options = f"""--num-rollout 0 --ckpt-step 1 --num-trainer-cells 1 --output-dir {tmp_path}/a --load {tmp_path}/save
        --save {tmp_path}/save --save-interval 2 --rollout-python {PYTHON} --eval-interval 1
        --eval-prompt-data words {job}/prompts.jsonl --save-debug-rollout-data {tmp_path}/dumps/{{rollout_id}}.pt"""
    with running(job, log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert (tmp_path / "dumps/eval_0.pt").exists() and {path: path.read_bytes() for path in before} == before
    (events,) = map(read_events, tmp_path.glob("a/evaluations/*/events.jsonl"))
    assert [event["rollout_id"] for event in events if event.kind == "loaded"] == [1]
