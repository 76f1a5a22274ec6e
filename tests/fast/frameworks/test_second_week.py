"""Going back, branching, changing options and exporting, from the command line to the files that a run leaves."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from launched_runs import Launched
from saving_runs import Script, going_back_in_place, rollouts_in, weights_in

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.checkpoints.directories import SCRIPT_TRACKER, path_of, position_file
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.runs.folders import tracked


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def finished(more=""):
    """Return a script whose run A has the checkpoints 1, 3 and 5."""
    script = Launched(more)
    script.launch("--run-dir A train.py ...")
    return script


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def refuses(script, command, message):
    before = files()
    with pytest.raises(ConfigError, match=message):
        script.launch(command)
    assert files() == before


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("--run-dir B train.py ... --load A --ckpt-step 3", r"holds no model .* replace it by --from A\[:N\]"),
        ("--run-dir B train.py ... --load A/checkpoint", "--load A/checkpoint holds no model"),
        ("--run-dir B train.py ... --load A/checkpoints/iter_0000003", "iter_0000003 holds no model"),
        ("--run-dir AA --num-rollout 0 train.py ...", "--run-dir AA has no checkpoint. Check that path"),
        ("--run-dir B --load typo train.py ...", "--load typo holds no model"),
        ("--run-dir B train.py --ref-load initial --load A --save own", "--load A holds no model"),
        ("--run-dir B --ckpt-step 3 train.py ...", "--ckpt-step 3 selects no checkpoint in initial"),
        ("--run-dir B --load A/checkpoints --ckpt-step 2 train.py ...", "--ckpt-step 2 selects no checkpoint"),
        ("--run-dir B --load A/checkpoints --ckpt-step 0 train.py ...", "--ckpt-step 0 selects no checkpoint"),
        ("--run-dir A --num-rollout 0 --ckpt-step 2 train.py ...", "those of the rollouts 1, 3, 5"),
        ("--run-dir B --from A:2 train.py ...", "those of the rollouts 1, 3, 5"),
        ("--run-dir B --from A:x train.py ...", "N in RUN:N must be the number of a rollout"),
        ("--run-dir B --from A --ckpt-step 3 train.py ...", "leave out --ckpt-step"),
        ("--run-dir B --from A --use-critic train.py ...", "has no checkpoint of a critic"),
        ("--run-dir B --save elsewhere train.py ...", "leave out --save elsewhere"),
        ("--from A train.py ...", "add --run-dir NEW_DIR"),
        ("--run-dir A --from A:1 train.py ...", "the command adds --from .*A:1"),
        ("--run-dir A --ckpt-step 1 train.py ...", "adds --ckpt-step 1.* --run-dir NEW_DIR --from A:N"),
        ("--run-dir A --ckpt-step 3 --save-hf best train.py ...", "--from A:N"),
        ("--run-dir A --lr 2 train.py ...", r"no effect: --lr 1 \(now 2\). Pass a new --run-dir"),
    ],
)
def test_a_command_that_would_load_or_overwrite_something_else_is_refused(command, message):
    refuses(finished("--lr 1"), command, message)


def test_options_before_the_script_win():
    script = finished("--lr 1")
    before = files()
    script.launch("--run-dir A --num-rollout 0 --ckpt-step 1 train.py ...")
    assert script.plan["Trains"] == "nothing" and script.plan["Loads"].endswith("iter_0000001")
    assert before.items() <= files().items()
    assert script.launch("--run-dir A --num-rollout 8 --lr 2 train.py ...") == [5] and script.args.lr == "2"


@pytest.mark.parametrize("model", ["--from A:3", "--load A/checkpoints --ckpt-step 3", "--load="])
def test_a_new_directory_evaluates_the_model_that_the_user_names(model):
    assert finished().launch(f"--run-dir B {model} --num-rollout 0 train.py ...") == [3 if "A" in model else None]


@pytest.mark.parametrize("more", ["--load later --save own", "--load empty --save own", "--load own --save own", ""])
def test_a_scripts_load_that_holds_nothing_yet_starts(more):
    Path("empty").mkdir()
    assert Launched().launch(f"--run-dir A train.py --ref-load initial {more}", 1) == [None]


@pytest.mark.parametrize(
    "branch",
    [
        "--run-dir B --from A:3 train.py ...",
        "--run-dir B --from A/checkpoints:3 train.py ... --finetune --no-load-optim --start-rollout-id 0",
        "--run-dir B --from A:3 train.py ... --critic-load initial",
        "--run-dir B --load A/checkpoints --ckpt-step 3 train.py ...",
    ],
)
@pytest.mark.parametrize("roles", [1, 2])
def test_a_branch_has_both_roles_and_the_position_and_later_resumes_itself(branch, roles):
    script = finished("--use-critic" * (roles == 2))
    parent = files()
    for _ in range(2):  # The first launch ends before it has saved.
        assert script.launch(branch, 1) == [3] * roles and (script.first, script.position_launch) == (4, 1)
    assert not script.args.no_load_optim and "Changes" not in script.plan
    assert script.trainers.get("critic", script.trainers["actor"]).args.load.endswith("_critic") == (roles == 2)
    script.launch(branch)
    assert parent.items() <= files().items() and weights_in("B/checkpoints", 5)[:8] == weights_in("A/checkpoints", 3)
    shutil.rmtree("A")
    assert script.launch(f"--num-rollout 8 {branch}") == [5] * roles and not script.args.no_load_optim


def test_a_branch_can_begin_after_rollout_0_and_cannot_be_moved_later():
    script = finished("--save-interval 1")
    assert script.launch("--run-dir B --from A:0 train.py ...", 1) == [0]
    refuses(script, "--run-dir B --from A:2 train.py ...", "adds --from .*A:2. To resume the run, leave that out")
    assert script.launch("--run-dir B train.py ...", 0) == [1]


@pytest.mark.parametrize("parent", ["moved/A:3", "moved/A", "link:3", "moved/A/checkpoints:3", "gone:3"])
def test_a_branch_knows_its_parent_wherever_both_lie(parent):
    script = finished()
    script.launch("--run-dir other train.py ...")
    script.launch("--run-dir B --from A:3 train.py ...")
    Path("moved").mkdir()
    for name in "AB":
        Path(name).rename(f"moved/{name}")
    Path("link").symlink_to("moved/A")
    assert script.launch(f"--run-dir moved/B --from {parent} train.py ...") == [5]
    refuses(script, "--run-dir moved/B --from other:3 train.py ...", "the command adds --from .*other:3")


def test_a_branch_needs_no_tracker_file_and_writes_none_for_its_parent():
    script = finished("--use-critic")
    for tracker in Path("A").glob("*/latest_checkpointed_iteration.txt"):
        tracker.unlink()
    parent = files()
    assert script.launch("--run-dir B --from A:3 train.py ...") == [3, 3] and script.position_launch == 1
    assert {path: content for path, content in files().items() if path.parts[0] == "A"} == parent


def test_a_run_keeps_its_dumps_and_staged_weights_apart_unless_the_user_names_a_path():
    script, paths = Launched("--dump-details dumps --update-weight-disk-dir fast"), []
    for command in ("--run-dir A", "--run-dir B", "--run-dir A --num-rollout 0", "--run-dir A"):
        script.launch(f"{command} train.py ...")
        paths.append((os.path.relpath(script.args.dump_details), Path(script.args.update_weight_disk_dir)))
    dumps, staged = zip(*paths, strict=True)
    assert dumps[:2] == ("A/dumps", "B/dumps") and dumps[2].startswith("A/evaluations/") and paths[3] == paths[0]
    assert len(set(staged)) == 3 and {path.parent.name for path in staged} == {"fast"}
    script.launch("--run-dir A --dump-details mine train.py ...")
    assert script.args.dump_details == "mine"


def test_a_restart_returns_to_the_checkpoint_that_was_the_newest(monkeypatch):
    script = Launched()
    script.launch("--run-dir A train.py ...", 2)
    assert script.launch("--run-dir B --from A train.py ...", 1) == [1]
    state = RestartState.current()
    script.launch("--run-dir A train.py ...")
    monkeypatch.setenv(*RestartState(is_restart=True, initial_weights=state.initial_weights).variables().popitem())
    assert script.launch("--run-dir B --from A train.py ...", 0) == [1]


def test_a_run_that_had_no_dataset_branches_and_resumes_without_a_position():
    script = finished()
    shutil.rmtree("A/checkpoints/rollout")
    for file in Path("A/checkpoints").glob("*/common.pt"):
        saved = torch.load(file, weights_only=False)
        saved["args"].rollout_global_dataset = False
        torch.save(saved, file)
    assert script.launch("--run-dir B --from A:3 train.py ...") == [3]
    assert script.launch("--run-dir A --num-rollout 8 train.py ...") == [5]


def test_a_branch_needs_its_dataset_position_and_keeps_its_own_checkpoints():
    script = finished()
    position_file("A/checkpoints", 3).unlink()
    refuses(script, "--run-dir B --from A:3 train.py ...", "lacks its dataset position")
    script.launch("--run-dir B --from A:1 train.py ...")
    shutil.rmtree("B/checkpoints")
    refuses(script, "--run-dir B --from A:1 train.py ...", "B/checkpoints/iter_0000005 is missing")


@pytest.mark.parametrize(
    ("choice", "loaded"), [("--from own", 3), ("--load own", 3), ("--save A/checkpoints", 3), ("--load=", None)]
)
def test_a_script_whose_own_run_is_under_way_needs_a_choice(choice, loaded):
    form = "--run-dir A {} train.py ..."
    Script(".", load="own", save="own").run_alone(4)
    script = Launched()
    refuses(script, form.format(""), "own run is under way in own.* add --from own.* add --load=")
    assert script.launch(form.format(choice), 2) == [loaded]
    assert script.launch(form.format(""), 0) == [(loaded or -1) + 2]


def test_the_plan_lists_every_change_and_no_key():
    script = Launched("--lr 1 --prompt-data a --rm-url http://me:first@a/score --wandb-key first")
    script.launch("--run-dir A train.py ...", 2)
    script.launch("--run-dir A --prompt-data b --rm-url http://me:second@b/score --wandb-key second train.py ...", 2)
    assert script.plan["Changes"] == (
        "--prompt-data a (now b), --rm-url http://(hidden)@a/score (now http://(hidden)@b/score). "
        "The new dataset goes on at the old one's position"
    )
    assert not [path for path, content in files().items() if b"first" in content or b"second@" in content]


@pytest.mark.parametrize("template", ["hf/{rollout_id}", "hf"])
def test_each_run_of_a_script_exports_into_its_own_directory(template):
    script = finished(f"--save-hf {template}")
    script.launch("--run-dir B --from A:1 train.py ...")
    exports = [Path(run, template.format(rollout_id=5), "model.safetensors").read_text() for run in "AB"]
    assert exports == ["1", "2"] and not Path("hf").exists()


@pytest.mark.parametrize("template", ["hf/{rollout_id}", "hf"])
def test_a_run_that_has_only_named_a_path_does_not_own_its_branchs_export(template):
    script = Launched("--save-interval 6 --recovery-save-interval 1")
    script.launch(f"--run-dir A --save-hf {template} train.py ...", 4)
    script.launch(f"--run-dir B --from A --save-hf {template} train.py ...")
    refuses(script, f"--run-dir A --save-hf {template} train.py ...", "which this run has not exported")


def test_an_export_that_appears_after_the_launch_is_kept():
    script = Launched()

    def export(rollout):
        if rollout == 2:
            Path("hf/3").mkdir()
            Path("hf/3/model.safetensors").write_text("other")

    script.before_generation = export
    script.launch("--run-dir A --save-hf hf/{rollout_id} train.py ...")
    assert [Path(f"hf/{name}/model.safetensors").read_text() for name in ("3", "3.1")] == ["1", "other"]


def test_a_file_names_the_scripts_last_checkpoint():
    Launched("--recovery-save-interval 1").launch("--run-dir A train.py ...", 3)
    assert (Path("A/checkpoints", SCRIPT_TRACKER).read_text(), tracked("A/checkpoints")) == ("1", 2)
    assert rollouts_in("A/checkpoints") == [1, 2] and path_of("A/checkpoints", 2).is_dir()


def restart(script, command, monkeypatch):
    """Launch `command` again as the launcher does after a failure."""
    state = replace(RestartState.current(), is_restart=True, output_dir=script.args.output_dir)
    monkeypatch.setenv(*state.variables().popitem())
    return script.launch(f"{command} --output-dir {state.output_dir}")


@pytest.mark.parametrize("roles", [1, 2])
def test_a_restarted_evaluation_leaves_the_later_checkpoints_in_place(monkeypatch, roles):
    script = finished("--use-critic" * (roles == 2))
    before = files()
    script.launch(command := "--run-dir A --num-rollout 0 --ckpt-step 1 train.py ...")
    assert restart(script, command, monkeypatch) == [1] * roles and before.items() <= files().items()


@pytest.mark.parametrize("typed", ["", "--output-dir A"])
def test_a_restarted_evaluation_keeps_off_the_runs_export_and_log(monkeypatch, typed):
    script = finished("--save-hf hf")
    before = files()
    script.launch(command := f"--run-dir A {typed} --num-rollout 0 --ckpt-step 1 train.py ...")
    assert restart(script, command, monkeypatch) == [1] and before.items() <= files().items()


@pytest.mark.parametrize("template", ["hf/{rollout_id}", "hf"])
def test_a_run_resumes_after_an_evaluation_before_its_first_export(template):
    script = Launched(f"--save-hf {template} --save-interval 6 --recovery-save-interval 1")
    script.launch("--run-dir A train.py ...", 2)
    script.launch("--run-dir A --num-rollout 0 train.py ...")
    assert script.launch("--run-dir A train.py ...") == [1]


def test_a_branch_loads_no_optimizer_that_the_script_does_not_save():
    script = finished("--no-save-optim --no-save-rng --no-load-optim --no-load-rng")
    script.launch("--run-dir B --from A:3 train.py ...", 0)
    assert script.args.no_load_optim and script.args.no_load_rng


@pytest.mark.parametrize("trained", [0, 1])
@pytest.mark.parametrize("origin", ["--from A:3", "--load A/checkpoints --ckpt-step 3"])
def test_a_branch_without_a_checkpoint_does_not_start_over_from_the_initial_model(origin, trained):
    script = finished()
    script.launch(f"--run-dir B {origin} train.py ...", trained)
    refuses(script, "--run-dir B train.py ...", "began with the checkpoint of rollout 3.* repeat its --from or --load")
    assert script.launch(f"--run-dir B {origin} train.py ...") == [3]


@pytest.mark.parametrize("template", ["best/{rollout_id}", "best"])
def test_a_finished_run_owns_the_export_that_it_has_added(template):
    script = finished()
    for more in ("", "", "--num-rollout 8"):
        assert script.launch(f"--run-dir A --save-hf {template} {more} train.py ...") == [5]
        with EventLog(Path("A/events.jsonl")) as log:
            log.append("run_finished", rollouts=script.args.num_rollout)


def test_no_file_names_a_script_checkpoint_that_was_moved_aside():
    script = finished()
    with going_back_in_place():
        script.launch("--run-dir A --ckpt-step 3 train.py ...", 0)
    assert script.launch("--run-dir A train.py ...", 0) == [3]
    assert rollouts_in("A/checkpoints") == [1, 3] and not Path("A/checkpoints", SCRIPT_TRACKER).exists()


@pytest.mark.parametrize("save", ["own", "A/checkpoints"])
@pytest.mark.parametrize(
    "command",
    [
        "--run-dir B --load A/checkpoints --save B/checkpoints train.py ...",
        "--run-dir B --from A/checkpoints train.py ...",
    ],
)
def test_the_recipes_for_coming_back_to_the_plugin(command, save):
    Launched().launch("--run-dir A train.py ...", 2)
    Script(".", load="A/checkpoints", save="A/checkpoints").run_alone(2)
    script = Launched()
    script.words = script.words.replace("--load own --save own", f"--load A/checkpoints --save {save}")
    assert [script.launch(command, 2) for _ in range(2)] == [[3], [5]]
