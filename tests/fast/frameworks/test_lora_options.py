"""What the launcher decides about a LoRA run of Miles: what cannot work, and which checkpoint it continues."""

import json
import shlex
import shutil
from argparse import Namespace

import pytest
from fake_framework import MILES

from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.adapter import use_adapter
from trainer_hooks.frameworks.checkpoints import adapters, directories, resume
from trainer_hooks.frameworks.checkpoints.identity import identity_of
from trainer_hooks.frameworks.miles_0_1 import lora_options
from trainer_hooks.frameworks.miles_0_2.options import engine_command
from trainer_hooks.frameworks.options.rules import CELLS, ROLLOUTS, rule_problems
from trainer_hooks.frameworks.settings import Settings


@pytest.fixture(autouse=True)
def miles():
    use_adapter(MILES)


def options(given_load=None, **changes):
    """Return the options as Miles' validation leaves them."""
    args = Namespace(
        lora_rank=4, lora_alpha=8, lora_type="lora", target_modules=["q_proj"], megatron_to_hf_mode="bridge",
        num_trainer_cells=2, actor_num_nodes=1, actor_num_gpus_per_node=2, rollout_num_gpus=2, colocate=False,
        tensor_model_parallel_size=1, pipeline_model_parallel_size=1, expert_model_parallel_size=1,
        expert_tensor_parallel_size=1, optimizer="adam", debug_train_only=False, check_weight_update_equal=False,
        ref_update_interval=None, ref_load="base", load="base", save=None, ckpt_step=None, finetune=False,
        no_load_optim=False, no_load_rng=False, no_save_optim=False, no_save_rng=False, start_rollout_id=0,
    )  # fmt: skip
    vars(args).update(changes)
    lora_options.separate_base_model(args, given_load)
    return args


def save(args, rollout):
    """Write a checkpoint as a cell of one rank does."""
    checkpoint = directories.path_of(args.save, rollout)
    (checkpoint / "adapter").mkdir(parents=True)
    (checkpoint / "adapter/adapter_megatron_rank0.pt").write_text("weights")
    (state := adapters.state_file(checkpoint, 0)).parent.mkdir()
    state.write_text("moments")
    adapters.write_manifest(checkpoint, args, ["digest"])
    directories.track(args.save, rollout)
    return checkpoint


@pytest.mark.parametrize(
    ("changes", "flag", "also_without_cells"),
    [
        (dict(colocate=True, pipeline_model_parallel_size=2), "--pipeline-model-parallel-size", False),
        (dict(use_critic=True), "--lora-rank", False),
        (dict(megatron_to_hf_mode="raw"), "--lora-rank", False),
        (dict(ref_update_interval=2, ref_load="other"), "--ref-update-interval", False),
        (dict(pipeline_model_parallel_size=2, lora_train_only=True), "--pipeline-model-parallel-size", False),
        (dict(pipeline_model_parallel_size=2), "--pipeline-model-parallel-size", True),
        (dict(colocate=True, num_trainer_cells=1, rollout_num_gpus=4), "--rollout-num-gpus", True),
        (dict(check_weight_update_equal=True), "--check-weight-update-equal", True),
        (dict(lora_adapter_path="/no/such/folder"), "--lora-adapter-path", True),
        (dict(lora_adapter_path="adapter", lora_rank=0), "--lora-adapter-path", True),
    ],
)
def test_what_cannot_work_gets_one_line(changes, flag, also_without_cells):
    (line,) = lora_options.cell_problems(options(**changes))
    assert line.startswith(flag) and "\n" not in line
    assert lora_options.rollout_problems(options(**changes)) == [line] * also_without_cells


@pytest.mark.parametrize(
    "changes",
    [
        {},
        dict(colocate=True),
        dict(colocate=True, num_trainer_cells=1, pipeline_model_parallel_size=2),
        dict(colocate=True, lora_train_only=True),
        dict(ref_update_interval=2),
    ],
)
def test_what_can_work_is_accepted(changes):
    args = options(**changes)
    assert lora_options.cell_problems(args) + lora_options.rollout_problems(args) == []
    assert rule_problems(args, CELLS) == []


def test_multi_lora_stays_rejected():
    for feature in (CELLS, ROLLOUTS):
        (line,) = rule_problems(options(multi_lora=True), feature)
        assert line.startswith("--multi-lora")


def test_servers_get_the_loaded_adapter_from_the_trainer(tmp_path):
    path = save(options(save=str(tmp_path)), 0) / "adapter"
    args = options(lora_adapter_path=str(path), num_trainer_cells=None)
    assert lora_options.rollout_problems(args) + rule_problems(args, ROLLOUTS) == []
    theirs = f"python -m sglang.launch_server --lora-paths miles_lora={path} --enable-lora"
    assert shlex.split(engine_command(lambda: theirs, ["server"])) == ["server", "--enable-lora"]


def test_a_restart_selects_the_adapter_and_keeps_the_base_model(tmp_path):
    def launch():
        args = options(str(tmp_path / "saved"), save=str(tmp_path / "saved"), output_dir=str(tmp_path), finetune=True)
        return args, resume.prepare_resume(args)

    first, _ = launch()
    identity = Settings(first).checkpoint_identity
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="a", trainer_cells=2, rollout_cells=0, checksums=False, generates=False)
        log.append("loaded", role="actor", rollout_id=None, identity=None, saves_as=identity)
        for rollout in range(2):
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            log.append("accepted", rollout_id=rollout, samples=["a"], roles=["actor"])
            log.append("committed", **step, samples=["a"])
    checkpoint = save(first, 0)
    (directories.path_of(first.save, 1) / "adapter").mkdir(parents=True)  # This save was cut off.
    assert not (tmp_path / "saved" / directories.TRACKER).exists(), "Miles alone would look for a whole model"

    args, resumes = launch()
    assert resumes and lora_options.adapter_checkpoint(args) == (0, checkpoint)
    assert lora_options.cell_problems(args) == [], "a restart is not told to drop --finetune"
    assert (args.start_rollout_id, Settings(args).base_model_options["load"]) == (None, "base")
    assert Settings(args).base_model_options["finetune"] and identity_of(first.save, 0) == identity

    (checkpoint / "adapter/adapter_megatron_rank0.pt").write_text("saved by Miles alone")
    with pytest.raises(ValueError, match="belongs to another run"):
        launch()


def test_load_continues_the_checkpoint_of_another_run_if_it_fits(tmp_path):
    checkpoint = save(options(save=str(tmp_path)), 3)
    args = options(str(tmp_path), num_trainer_cells=4, actor_num_gpus_per_node=4)
    assert lora_options.adapter_checkpoint(args) == (3, checkpoint) and args.start_rollout_id is None
    assert lora_options.cell_problems(args) == []
    (line,) = lora_options.cell_problems(options(str(tmp_path), num_trainer_cells=1, lora_rank=8))
    assert "GPUs per trainer cell 1, not 2; --lora-rank 4, not 8" in line
    (line,) = lora_options.cell_problems(options(str(tmp_path), ckpt_step=2))
    assert "iter_0000002 cannot be loaded" in line
    (checkpoint / directories.ADAPTER_MARK).write_text(json.dumps({"format": 99}))
    (line,) = lora_options.cell_problems(options(str(tmp_path)))
    assert "upgrade megatron-rollout" in line


def test_finetuning_from_the_checkpoints_of_an_adapter_names_the_option_that_keeps_it(tmp_path):
    path = save(options(save=str(tmp_path)), 3) / "adapter"
    (line,) = lora_options.cell_problems(options(str(tmp_path), finetune=True))
    assert line.startswith("--finetune") and f"--lora-adapter-path {path}" in line and "\n" not in line
    args = options(str(tmp_path), finetune=True, lora_adapter_path=str(path))
    assert lora_options.cell_problems(args) == [] and (args.load, args.start_rollout_id) == ("base", 0)


def test_an_earlier_checkpoint_can_be_chosen_when_the_latest_is_gone(tmp_path):
    first = save(options(save=str(tmp_path)), 0)
    shutil.rmtree(save(options(save=str(tmp_path)), 3))
    (line,) = lora_options.cell_problems(options(str(tmp_path)))
    assert "iter_0000003 cannot be loaded" in line
    args = options(str(tmp_path), ckpt_step=0)
    assert lora_options.adapter_checkpoint(args) == (0, first) and lora_options.cell_problems(args) == []


def test_adapters_are_not_saved_among_whole_models(tmp_path):
    directories.track(str(tmp_path), 3)
    (line,) = lora_options.cell_problems(options(save=str(tmp_path)))
    assert line.startswith("--save")
