"""A resume applies the load options that are new, or refuses them, and repeats none that it has outgrown."""

import shutil
from types import SimpleNamespace

import pytest
from experiments import Experiment, no_ray, run_baseline  # noqa: F401
from saving_runs import going_back_in_place

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import read_events
from trainer_hooks.frameworks.checkpoints import role_saver


@pytest.fixture(params=[True, False], ids=["in-place", "from-initial"])
def run(tmp_path, request):
    """A run with the checkpoints 0 to 3."""
    run = Experiment(tmp_path, "a", in_place=request.param)
    run.launch(4)
    return run


def files(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("step", [0, 1])
def test_a_rollback_is_refused_with_the_options_of_its_branch(run, tmp_path, step):
    before = files(tmp_path)
    with pytest.raises(
        ConfigError, match=f"rollout 3, but the command adds --ckpt-step {step}.* --from {run.output}:N"
    ):
        run.launch(1, options=f"--ckpt-step {step}")
    assert files(tmp_path) == before and run.launch(1) == 4


def test_the_step_of_an_earlier_releases_rollback_is_not_repeated(run):
    with going_back_in_place():
        run.launch(1, options="--ckpt-step 1")
    assert run.launch(1, options="--ckpt-step 1") == 3 and run.is_right and run.problems() == []


@pytest.mark.parametrize("flag", ["--no-load-optim", "--no-load-rng"])
def test_a_part_is_left_out_only_of_the_checkpoints_from_before_the_option(run, flag):
    def left_out(killed):
        run.launch(1, killed, options=flag)
        return [f"--no-load-{part}" for part in ("optim", "rng") if getattr(run.args, f"no_load_{part}")]

    assert [left_out("before"), left_out(""), left_out("")] == [[flag], [flag], []]


@pytest.mark.parametrize("options", ["--ckpt-step 7", "--finetune", "--start-rollout-id 0", "--load {other}"])
def test_a_refusal_is_one_line_with_the_two_choices_and_changes_no_file(run, tmp_path, options):
    run_baseline(tmp_path / "other", 2)
    before = files(tmp_path)
    with pytest.raises(ConfigError) as refused:
        run.launch(1, options=(options := options.format(other=tmp_path / "other")))
    (line,) = refused.value.problems
    assert f"adds {options}. To resume the run, leave that out" in line and "--from" in line and "\n" not in line
    assert files(tmp_path) == before and run.launch(1) == 4


def test_new_runs_can_begin_after_the_framework_alone_has_continued_and_destroy_nothing(run, tmp_path):
    run_baseline(run.save, 7)
    before = files(run.save)
    with pytest.raises(ConfigError) as refused:
        run.launch(1)
    assert refused.match("belongs to another run|checkpoints of another run|not in the event log")
    for name, options, first in (
        ("b", f"--load {run.save}", 7),
        ("c", f"--load {run.save} --ckpt-step 3", 4),
        ("d", "", 0),
    ):
        new = Experiment(tmp_path, name)
        new.save = tmp_path / f"save-{name}"
        starts = [new.launch(1, killed, options=options) for killed in ("", "before", "")]
        assert starts == [first, first + 1, first + 1] and new.is_right and new.problems() == []
    assert files(run.save) == before


def test_a_branch_notes_the_step_that_it_began_with(tmp_path):
    run_baseline(parent := tmp_path / "parent", 6)
    run = Experiment(tmp_path, "a")
    options = f"--load {parent} --ckpt-step 2"
    assert [run.launch(1, "before", options=options), run.launch(3, options=options)] == [3, 3]
    assert [event["rollout_id"] for event in read_events(run.output / "events.jsonl") if event.kind == "loaded"] == [
        2,
        2,
    ]
    with pytest.raises(ConfigError, match="the command adds --ckpt-step 4"):
        run.launch(1, options=f"--load {parent} --ckpt-step 4")
    moved = shutil.move(parent, tmp_path / "moved")
    assert run.launch(0, options=f"--load {moved} --ckpt-step 2") == 6


def test_options_that_agree_with_the_resume_are_accepted(run):
    assert run.launch(1, options=f"--load {run.save} --ckpt-step 3 --start-rollout-id 4") == 4


def test_a_new_initial_model_is_not_loaded(run, tmp_path):
    assert run.launch(1, options=f"--load {tmp_path}/staged") == 4 and run.is_right


def test_a_run_of_an_earlier_release_is_not_rolled_back_by_an_option_that_it_may_have_had(
    tmp_path, monkeypatch, caplog
):
    run = Experiment(tmp_path, "a", in_place=True)
    with monkeypatch.context() as patched:
        real = role_saver.Settings
        unlogged = dict(load_options=None, position_directory="", options_digest="", earlier_drivers=())
        old = lambda args: SimpleNamespace(checkpoint_identity=real(args).checkpoint_identity, **unlogged)  # noqa: E731
        patched.setattr(role_saver, "Settings", old)
        run.launch(4)
    assert [run.launch(1, options="--ckpt-step 1 --no-load-optim") for _ in range(2)] == [4, 5]
    assert "--ckpt-step has no effect" in caplog.text and "--no-load-optim has no effect" in caplog.text
    assert not run.args.no_load_optim


def test_the_first_command_resumes_after_a_launch_without_its_options(tmp_path):
    run = Experiment(tmp_path, "a")
    first = "--no-load-optim --finetune --start-rollout-id 0"
    assert [run.launch(1, options=options) for options in (first, "", first)] == [0, 1, 2]
    assert not run.args.no_load_optim


@pytest.mark.parametrize(("rank", "said"), [(0, "--no-load-optim applies"), (8, "--no-load-optim has no effect")])
def test_the_run_says_whether_it_leaves_out_the_optimizer(run, caplog, rank, said):
    run.more["lora_rank"] = rank
    run.launch(0, options="--no-load-optim")
    assert said in caplog.text and run.args.no_load_optim == (rank == 0)
