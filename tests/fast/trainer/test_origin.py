"""Where a launch of the built-in trainer begins. The checkpoints here hold only the driver's state."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from trainer_hooks.events.log import EventLog
from trainer_hooks.trainer.checkpoint_files import check_decay, checkpoint_of, goes_on, loadable, loaded_state
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.origin import choose_start


def store(run, *rollouts, save=None, finished=False, **recorded):
    """Leave what a launch leaves that has saved `rollouts`."""
    with EventLog(Path(run, "events.jsonl")) as log:
        log.append("run_started", run=run, trainer_cells=1, rollout_cells=1, **({"save": f"../{save}"} if save else {}))
        for rollout in rollouts:
            path, steps = checkpoint_of(Path(save or f"{run}/checkpoints"), rollout), {"actor": [rollout, 0]}
            state = dict(run=run, shards="", rollout_id=rollout, version=1, data={}, steps=steps, files={})
            path.mkdir(parents=True)
            (path / "run.json").write_text(json.dumps(state | recorded))
            log.append("checkpoint", checkpoint=path.name, steps=steps, version=1)
        if finished:
            log.append("run_finished", rollouts=rollouts[-1] + 1)


@pytest.fixture
def begin(tmp_path, monkeypatch):
    """Return a function that gives the checkpoint with which a command begins. Run A has finished, and B has not."""
    monkeypatch.chdir(tmp_path)
    store("A", 1, 3, 5, finished=True)
    store("B", 7, 9, origin="../A:3")
    store("C", 2, 4, save="elsewhere")
    for run, source in (("A", "A/checkpoints/rollout-0000001"), ("C", "elsewhere/rollout-0000002")):
        shutil.copytree(source, f"copy-of-{run}/{Path(source).name}")

    def begin(command):
        monkeypatch.setattr(sys, "argv", ["trainer", *shlex.split(command)])
        args = begin.args = parse_args(sys.argv[1:])
        before = set(tmp_path.rglob("*"))
        try:
            choose_start(args)
        finally:
            assert set(tmp_path.rglob("*")) == before
        return args.load and loaded_state(args) and str(loadable(args)[-1].relative_to(tmp_path))

    return begin


@pytest.mark.parametrize(
    ("point", "checkpoint"),
    [
        ("A", "A/checkpoints/rollout-0000005"),
        ("A:1", "A/checkpoints/rollout-0000001"),
        ("A/checkpoints/:3", "A/checkpoints/rollout-0000003"),
        ("A/checkpoints/rollout-0000003", "A/checkpoints/rollout-0000003"),
        ("C", "elsewhere/rollout-0000004"),
        ("C:2", "elsewhere/rollout-0000002"),
    ],
)
def test_from_selects_one_checkpoint(begin, point, checkpoint):
    assert begin(f"--output-dir new --save-interval 2 --from {point}") == checkpoint
    assert len(loadable(begin.args)) == 1 and not goes_on(begin.args)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--from A:2", "those of the rollouts 1, 3, 5"),
        ("--from A/checkpoints/rollout-0000003:1", "has no complete checkpoint"),
        ("--from A/checkpoint", "is no directory"),
        ("--from typo:1", "is no directory"),
        ("--from A --load B/checkpoints", "choose one"),
        ("--load A", "no complete checkpoint; --from takes"),
    ],
)
def test_a_start_that_selects_nothing_is_refused(begin, options, message):
    with pytest.raises(ValueError, match=message):
        begin(f"--output-dir new {options}")


@pytest.mark.parametrize("point", ["A", "A:5"])
def test_a_branch_does_not_fall_back_from_a_damaged_checkpoint(begin, point):
    Path("A/checkpoints/rollout-0000005/run.json").write_text("{")
    with pytest.raises(ValueError, match="--from .*5/run.json is damaged"):
        begin(f"--output-dir new --from {point}")


@pytest.mark.parametrize(
    ("command", "checkpoint"),
    [
        ("--output-dir A --save-interval 2 --from A:1 --save-hf A/hf", "A/checkpoints/rollout-0000001"),
        ("--output-dir=A --from=A:1", "A/checkpoints/rollout-0000001"),
        ("--output-dir A --save new --from A:3", "A/checkpoints/rollout-0000003"),
        ("--output-dir new --save A/checkpoints --from A:1", "A/checkpoints/rollout-0000001"),
        ("--output-dir A --save-interval 2 --load copy-of-A", "copy-of-A/rollout-0000001"),
        ("--output-dir A --save new --load copy-of-A", "copy-of-A/rollout-0000001"),
        ("--output-dir C --save new --load copy-of-C", "copy-of-C/rollout-0000002"),
        ("--output-dir A --load B/checkpoints", "B/checkpoints/rollout-0000009"),
        ("--output-dir B --save-interval 2 --from B:7", "B/checkpoints/rollout-0000007"),
        ("--output-dir B --save-interval 2 --from A:1", "A/checkpoints/rollout-0000001"),
        ("--output-dir B --save-interval 2 --load A/checkpoints", "A/checkpoints/rollout-0000005"),
        ("--output-dir C --save elsewhere --from C:2", "elsewhere/rollout-0000002"),
    ],
)
def test_going_back_in_place_is_refused_with_the_command_of_a_branch(begin, command, checkpoint):
    with pytest.raises(ValueError, match="begin a branch with: python -m trainer_hooks.trainer") as raised:
        begin(f"{command} --seed 3")
    assert begin(str(raised.value).partition("trainer_hooks.trainer")[2]) == checkpoint
    args = begin.args
    assert args.seed == 3 and not any(
        Path(path).exists() for path in (args.output_dir, args.save, args.save_hf) if path
    )
    assert args.save_hf is None or args.save_hf.startswith(args.output_dir)


@pytest.mark.parametrize("command", ["--output-dir A", "--output-dir A --save new", "--output-dir C --save-interval 2"])
def test_a_new_run_does_not_take_the_directory_of_one_with_checkpoints(begin, command):
    with pytest.raises(ValueError, match=r"--output-dir: .* holds checkpoints of another run.* \(--load "):
        begin(command)


@pytest.mark.parametrize("options", ["--from A:3", "", "--from A:3 --load B/checkpoints"])
def test_a_branch_resumes_from_its_own_checkpoint_without_its_parent(begin, options):
    shutil.rmtree("A")
    assert begin(f"--output-dir B --save-interval 2 {options}") == "B/checkpoints/rollout-0000009"
    assert goes_on(begin.args) and begin.args.origin == "../A:3"


def test_a_branch_knows_its_parent_wherever_that_lies(begin):
    begin("--output-dir D --from A:3")
    store("D", 7, origin=begin.args.origin, parent=begin.args.parent)
    Path("A").rename("moved")
    assert begin("--output-dir D --save-interval 2 --from moved:3") == "D/checkpoints/rollout-0000007"
    for other in ("moved:1", "C"):
        with pytest.raises(ValueError, match="has not begun there"):
            begin(f"--output-dir D --save-interval 2 --from {other}")


def test_the_command_of_a_finished_branch_is_told_how_to_extend_it(begin):
    store("B", 11, finished=True, origin="../A:3")
    with pytest.raises(ValueError, match=r"resume it \(--load .*B/checkpoints\)"):
        begin("--output-dir B --save-interval 2 --from A:3")


def test_a_run_may_move_its_checkpoints_or_begin_a_new_log(begin):
    shutil.copytree("A/checkpoints", "moved")
    assert begin("--output-dir A --load moved --save moved") == "moved/rollout-0000005"
    assert begin("--output-dir A --load A/checkpoints --save new") == "A/checkpoints/rollout-0000005"
    assert begin("--output-dir new --load A/checkpoints --save A/checkpoints") == "A/checkpoints/rollout-0000005"


def test_runs_that_an_earlier_release_has_rolled_back_or_branched_resume(begin):
    with EventLog("A/events.jsonl") as log:  # It has loaded the copy of rollout 1, and saves beside that.
        log.append("run_started", run="A", trainer_cells=1, rollout_cells=1)
        log.append("restored", checkpoint="rollout-0000001", steps={"actor": [1, 0]}, version=1, lost_rollouts=[])
    assert begin("--output-dir A --save copy-of-A") == "copy-of-A/rollout-0000001" and goes_on(begin.args)
    store("old-branch", 7)
    assert begin("--output-dir old-branch --save-interval 2 --load A/checkpoints").startswith("old-branch")


@pytest.mark.parametrize(
    ("options", "saved", "remedy"),
    [
        ("", {}, None),
        ("--num-rollout 20", {}, None),
        ("--num-rollout 6", {}, None),
        ("--num-rollout 4 --num-steps-per-rollout 1", {}, None),
        ("--num-steps-per-rollout 8", {}, None),
        ("--num-steps-per-rollout 2", {}, 24),
        ("--num-steps-per-rollout 3", {}, 28),
        ("--num-steps-per-rollout 2 --lr-decay-iters 24", {}, None),
        ("--num-steps-per-rollout 2 --lr-decay-style constant", {}, None),
        ("--lr-decay-iters 20", {}, None),
        ("--lr-decay-iters 16", {}, 32),
        ("--lr-decay-iters 10", {"lr_decay_steps": 10}, None),
        ("--lr-decay-iters 10", {"lr_decay_steps": 10, "lr_decay_style": "constant"}, 32),
        ("--num-steps-per-rollout 2", {"lr_decay_steps": 16}, 24),
    ],
)
def test_a_schedule_that_ends_only_through_a_change_is_refused(options, saved, remedy):
    """The checkpoint is halfway through 8 rollouts of 4 steps."""
    args = parse_args(f"--lr-decay-style cosine --num-rollout 8 --num-steps-per-rollout 4 {options}".split())
    saved = dict(num_steps=16, lr_decay_steps=32, lr_decay_style="cosine", lr_warmup_steps=0) | saved
    if remedy is None:
        check_decay(args, "actor", saved, 4)
        return
    with pytest.raises(ValueError, match=f"has decayed to --min-lr .* pass --lr-decay-iters {remedy}$"):
        check_decay(args, "actor", saved, 4)
