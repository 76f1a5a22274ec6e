"""What --run-dir makes of a script's command line, which features it turns on, and what the plan says."""

import shutil
import sys
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import yaml
from fake_framework import ADAPTERS
from saving_runs import Script, rollouts_in
from test_lean_steps import options

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.cells.ranks.undefined_weights import UndefinedWeights
from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.checkpoints.load_options import given as values_of
from trainer_hooks.frameworks.checkpoints.load_options import initial_load
from trainer_hooks.frameworks.checkpoints.save_schedule import ONLY_AT_THE_END
from trainer_hooks.frameworks.launcher import defaults, run_dir
from trainer_hooks.frameworks.launcher.plan import Plan
from trainer_hooks.frameworks.launcher.run_dir import (
    check_save,
    expand_command_line,
    save_nothing_without_trainer,
)
from trainer_hooks.frameworks.launcher.step_gate import UnreadCode
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter
from trainer_hooks.frameworks.seam.settings import SETTINGS, Settings, describe_optimizer
from trainer_hooks.runs.folders import TRACKER


@pytest.fixture
def expand(tmp_path, monkeypatch):
    """`old` has a checkpoint, and `sft` a converted model. Return a function that expands a command with `--run-dir run`."""
    monkeypatch.chdir(tmp_path)
    for name, latest in (("old", "7"), ("sft", "release")):
        Path(name).mkdir()
        Path(name, TRACKER).write_text(latest)

    def expand(command, diff="--run-dir run"):
        monkeypatch.setattr(sys, "argv", ["train.py", *f"{command} {diff}".split()])
        expand_command_line()
        expanded = [*sys.argv]
        expand_command_line()
        assert sys.argv == expanded, "a second parse changes nothing"

    return expand


def last(flag):
    return (values_of(flag) or [None])[-1]


@pytest.mark.parametrize(
    ("script", "begins_with"),
    [
        ("--ref-load base --load old --save old --load=", None),
        ("--megatron-to-hf-mode bridge --load old --save old --load old", "old"),
        ("--ref-load base --load=new --save=new", None),
        ("--load old --save old", "old"),
        ("--ref-load base --load sft --save sft", "sft"),
        ("--ref-load base --load sft --save new", "sft"),
        ("--ref-load base --load old", "old"),
        ("--ref-load base", None),
        ("--ref-load base --load old --save old --save run/checkpoints", "old"),
        ("--ref-load base --load old --save old --load run/checkpoints --save run/checkpoints", None),
        ("--ref-load base --load sft --save new --load run/checkpoints --save run/checkpoints", "sft"),
        ("--ref-load base --load sft --save old --load old --save run/checkpoints", "old"),
        ("--ref-load base --load sft --load=", None),
    ],
)
def test_the_run_saves_and_resumes_in_its_directory_and_begins_as_the_script_would(
    expand, tmp_path, script, begins_with
):
    expand(script)
    assert last("--load") == last("--save") == str(tmp_path / "run/checkpoints") and last("--output-dir") == "run"
    assert initial_load() == begins_with and not Path("run").exists()


def test_explicit_options_win_and_the_others_keep_their_order(expand):
    expand("--lr 1 --eval-prompt-data a b --save x --seed -1 --num-trainer-cells 2 --save-interval 5")
    assert " ".join(sys.argv).startswith(
        "train.py --lr 1 --eval-prompt-data a b --save x --seed -1 --num-trainer-cells 2"
    )
    assert (values_of("--num-trainer-cells"), values_of("--save-interval")) == (["2"], ["5"])
    expand("")
    assert (last("--num-trainer-cells"), last("--save-interval")) == ("1", str(ONLY_AT_THE_END))


@pytest.mark.parametrize(
    ("command", "added"),
    [
        ("--load old --save old --output-dir x", []),
        ("--num-trainer-cells 1 --save x --save-interval 2", []),
        ("--num-trainer-cells 1 --save x", ["--save-interval", str(ONLY_AT_THE_END)]),
    ],
)
def test_a_command_without_the_option_keeps_its_meaning(expand, command, added):
    expand(command, diff="")
    assert sys.argv[1:] == command.split() + added


@pytest.mark.parametrize(
    ("command", "part"),
    [
        ("--output-dir other", "leave out --output-dir other"),
        ("--ref-load base --load old --save old --ckpt-step 3", "own run is under way in old"),
        ("--megatron-to-hf-mode bridge --load old --save old", "own run is under way in old"),
        ("--megatron-config-path missing.yaml", "no such file"),
    ],
)
def test_a_contradiction_is_refused(expand, command, part):
    with pytest.raises(ConfigError, match=part):
        expand(command)


def test_a_run_that_has_begun_resumes_beside_the_scripts_old_checkpoints(expand):
    Path("run").mkdir()
    Path("run/events.jsonl").touch()
    expand("--ref-load base --load old --save old --ckpt-step 3 --output-dir ./run")
    assert last("--ckpt-step") == "3" and initial_load() is None


def test_a_save_from_the_custom_config_is_refused():
    with pytest.raises(ConfigError, match="cannot replace the `save` in --custom-config-path, which is x"):
        check_save(Namespace(run_dir="run", scratch_dir=None, save="x"))


@pytest.mark.parametrize(
    ("flag", "content"),
    [
        ("--custom-config-path", {"lr": 1}),
        ("--megatron-config-path", {"megatron": [{"role": "actor", "overrides": {"lr": 1}}]}),
    ],
)
def test_a_file_of_the_script_does_not_replace_an_option_of_the_user(expand, monkeypatch, flag, content):
    Path("file.yaml").write_text(yaml.safe_dump(content))
    expand(f"{flag} file.yaml --lr 2")
    monkeypatch.setattr(run_dir, "typed_words", ["--lr", "3"])
    with pytest.raises(ConfigError, match="--lr 3 would be replaced by `lr` in file.yaml"):
        expand(f"{flag} file.yaml --lr 3")


@pytest.mark.parametrize(("run", "save", "interval"), [("run", "new", None), (None, "old", None), (None, "new", 1)])
def test_a_launch_without_a_trainer_writes_no_position_beside_checkpoints(expand, run, save, interval):
    args = Namespace(debug_rollout_only=True, run_dir=run, save=save, save_interval=1, scratch_dir=None)
    save_nothing_without_trainer(args)
    assert args.save_interval == interval


@pytest.mark.parametrize(("load", "kept"), [("old", None), ("sft", "sft")])
def test_a_critic_does_not_save_or_resume_where_the_script_says(expand, load, kept):
    expand(f"--critic-load {load} --critic-save old")
    assert (last("--critic-load"), last("--critic-save")) == (kept, None)
    role = {"role": "critic", "overrides": {"load": load, "save": "old", "lr": 1}}
    Path("roles.yaml").write_text(yaml.safe_dump({"megatron": [role]}))
    for more in ("--dry-run", ""):
        expand(f"--megatron-config-path roles.yaml {more}")
        (copied,) = yaml.safe_load(Path(last("--megatron-config-path")).read_text())["megatron"]
        assert copied["overrides"] == {"lr": 1} | ({"load": kept} if kept else {})
        assert Path("run").exists() == (not more)


@pytest.mark.parametrize(
    ("added", "kept"),
    [("--load=", None), ("--load old", "critic"), ("--save run/checkpoints", "critic"), ("--load other", None)],
    ids=repr,
)
def test_the_scripts_trained_critic_stays_with_its_actor(expand, added, kept):
    for name in ("critic", "other"):
        shutil.copytree("old", name)
    script = "--ref-load base --load old --save old"
    expand(f"{script} --critic-load critic --critic-save critic {added}")
    assert last("--critic-load") == kept
    role = {"role": "critic", "overrides": {"load": "critic", "save": "critic"}}
    Path("roles.yaml").write_text(yaml.safe_dump({"megatron": [role]}))
    expand(f"{script} --megatron-config-path roles.yaml {added}")
    (copied,) = yaml.safe_load(Path(last("--megatron-config-path")).read_text())["megatron"]
    assert copied["overrides"].get("load") == kept


def test_a_training_script_of_the_users_own_gets_no_lean_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(Installed, "_package", tmp_path / "checkout/slime")
    (tmp_path / "checkout").mkdir()
    for name, is_own in (("checkout/train.py", True), ("checkout/mine.py", False), ("train.py", False)):
        (script := tmp_path / name).touch()
        monkeypatch.setattr(sys, "argv", [str(script)])
        reason = defaults_of(monkeypatch)[0]
        assert not reason if is_own else reason.endswith(f"has not read: {script}")


def defaults_of(monkeypatch, framework="slime", unread=((), ()), **given):
    """Return why lean steps, low-memory logprobs and recovery saves are off."""
    monkeypatch.setattr(defaults, "unread_code", lambda *_: UnreadCode(*unread))
    plain = dict(run_dir="run", lean_steps=False, no_lean_steps=False, true_on_policy=False, save="run/checkpoints")
    plain |= dict(low_memory_logprobs=False, no_low_memory_logprobs=False, recovery_save_interval=None)
    args, installed = options(**plain | given), Installed(use_adapter(ADAPTERS[framework]))
    reasons = (
        defaults.choose_lean_steps(installed, args),
        defaults.choose_low_memory_logprobs(installed, args),
        defaults.choose_recovery_saves(args),
    )
    saves = Settings(args).measures_recovery_interval or args.recovery_save_interval
    assert [not reason for reason in reasons] == [args.lean_steps, args.low_memory_logprobs, bool(saves)]
    return reasons


@pytest.mark.parametrize(
    ("given", "parts"),
    [
        ({}, ("", "", "")),
        (dict(run_dir=None), ("neither --run-dir", "neither --run-dir", "neither --run-dir")),
        (dict(run_dir=None, lean_steps=True, low_memory_logprobs=True, recovery_save_interval=2), ("", "", "")),
        (dict(no_lean_steps=True, no_low_memory_logprobs=True, recovery_save_interval=0), ("--no-", "--no-", "0")),
        (dict(framework="miles"), ("", "have not run on a GPU", "")),
        (dict(unread=(("model.py",), ()), trust_training_step=True), ("not read: model.py", "not read: model.py", "")),
        (dict(custom_tis_function_path="own.tis"), ("", "--custom-tis-function-path", "")),
        (dict(rollout_top_p=0.9), ("", "--rollout-top-p 0.9", "")),
        (dict(qk_clip=True), ("because of --qk-clip", "", "")),
        (dict(deterministic=True), ("deterministic", "", "")),
        (dict(rollout_global_dataset=True, data_source_path="own.Source"), ("", "", "--data-source-path")),
        (dict(num_rollout=0), ("trains nothing",) * 3),
    ],
)
def test_a_feature_is_on_unless_something_speaks_against_it(monkeypatch, given, parts):
    reasons = defaults_of(monkeypatch, **given)
    assert [part in reason and bool(part) == bool(reason) for part, reason in zip(parts, reasons, strict=True)] == [
        True
    ] * 3, reasons


def test_the_plan_of_a_resume_changes_no_file(tmp_path):
    script = Script(tmp_path, use_critic=True, num_rollout=10, save_hf=f"{tmp_path}/hf")
    script.run_in_cells(5)
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    args = script.parse()
    vars(args).update(num_trainer_cells=1, scratch_dir=None, lean_steps=False, true_on_policy=False)
    plan = Plan("slime 1", "it is so", "it is so", "it is so")
    plan.loads(args, resume.choose_start(args, resume.read_run(args)))
    lines = plan.describe(args).replace(str(tmp_path), "").splitlines()
    rows = {title.strip(): text.strip() for title, _, text in (line.partition(":") for line in lines[1:])}
    assert len(lines) == 12, "the longest plan also has changed options, the next rate and the metrics of lean steps"
    assert rows["Run"] == "/output, which resumes" and rows["Trains"] == "rollouts 4 to 9"
    assert (
        rows["Loads"] == "the checkpoint /save/iter_0000003; for the critic, the checkpoint /save_critic/iter_0000003"
    )
    assert rows["Saves"] == "to /save and /save_critic: every 2 rollouts, after the last rollout, at a stop or an error"
    assert rows["Lean steps"] == "off, because it is so"
    assert before == {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}


def test_values_that_the_ranks_derive_are_no_changes():
    use_adapter(installed_adapter("slime"))
    given = dict(
        use_critic=False, lr=1.0, num_rollout=10, rollout_batch_size=4, n_samples_per_prompt=4, global_batch_size=8
    )
    given |= dict(critic_lr=1.0, weight_decay_incr_style="constant", start_weight_decay=0.1)
    described = [describe_optimizer(SimpleNamespace(**given, lr_decay_iters=steps)) for steps in (None, 20, 30)]
    assert described[0] == described[1] != described[2]
    assert described[0].keys() == {"--lr", "--num-rollout", "--lr-decay-iters", "--weight-decay-incr-style"}


def measured_run(tmp_path, **options):
    script = Script(tmp_path, save_interval=6, **options)
    script.options[SETTINGS] = {"measures_recovery_interval": True}
    return script


@pytest.mark.parametrize("use_critic", [False, True])
def test_a_user_can_branch_from_the_point_of_a_resume_until_the_script_saves(tmp_path, use_critic):
    script = measured_run(tmp_path, use_critic=use_critic)
    script.run_in_cells(1)
    script.run_in_cells(1)
    assert rollouts_in(tmp_path / "save") == [0, 1]
    script.run_in_cells(4)
    assert rollouts_in(tmp_path / "save") == [5]


def test_weights_that_are_not_finite_replace_no_checkpoint(tmp_path, monkeypatch):
    script = measured_run(tmp_path)
    script.run_in_cells(1)
    monkeypatch.setattr("saving_runs.Trainer.save_model", mock.Mock(side_effect=UndefinedWeights("not finite")))
    script.run_in_cells(2)
    assert rollouts_in(tmp_path / "save") == [0]
