"""What the launcher decides about a LoRA run of Miles: what cannot work, and which checkpoint it continues."""

import json
import shutil
from argparse import Namespace

import pytest
from fake_framework import MILES

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.checkpoints import adapters, directories, resume
from trainer_hooks.frameworks.checkpoints.damage import damage_of_checkpoint
from trainer_hooks.frameworks.checkpoints.identity import identity_of
from trainer_hooks.frameworks.miles.lora.options import base_options, prepare_adapter
from trainer_hooks.frameworks.miles.rules import RULES
from trainer_hooks.frameworks.options.rules import CELLS, ROLLOUTS
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs import folders

MOMENTS = "adapter/adapter_state/0.distcp"


@pytest.fixture(autouse=True)
def miles():
    use_adapter(MILES)


def options(**changes):
    args = Namespace(
        lora_rank=4, lora_alpha=8, lora_type="lora", num_trainer_cells=2, tensor_model_parallel_size=1, ref_load="base",
        load="base", save=None, ckpt_step=None, finetune=False, debug_rollout_only=False, use_critic=False,
    )  # fmt: skip
    vars(args).update(changes)
    return args


def save(args, rollout, former_ranks=0):
    """Write a checkpoint as a cell does."""
    checkpoint = directories.path_of(args.save, rollout)
    (checkpoint / MOMENTS).parent.mkdir(parents=True)
    for name in (MOMENTS, "adapter/training_state.json"):
        (checkpoint / name).write_text("state")
    adapters.write_manifest(checkpoint, args, ["digest"] * former_ranks, files={MOMENTS: "digest"})
    directories.track(args.save, rollout)
    return checkpoint


def resumed(args, load=None):
    prepare_adapter(args, load or args.load)
    return Settings(args).resumed_adapter


@pytest.mark.parametrize(
    ("feature", "changes", "flag"),
    [
        (CELLS, dict(use_critic=True), "--lora-rank"),
        (CELLS, dict(overlap_param_gather=True), "--overlap-param-gather"),
        (CELLS, dict(multi_lora=True), "--multi-lora"),
        (ROLLOUTS, dict(multi_lora=True), "--multi-lora"),
        (ROLLOUTS, dict(lora_adapter_path="adapter", debug_skip_weight_update=True), "--lora-adapter-path"),
    ],
)
def test_what_cannot_work_gets_one_line(feature, changes, flag):
    (line,) = filter(None, (rule.problem(options(**changes)) for rule in RULES[feature]))
    assert line.startswith(flag)


def test_an_updated_reference_model_must_have_the_base_weights(tmp_path):
    assert resumed(options(ref_update_interval=2)) is None
    with pytest.raises(ConfigError, match="--ref-load must be the base model base"):
        resumed(options(ref_update_interval=2, ref_load="other"))


def test_a_restart_selects_the_adapter_and_keeps_the_base_model(tmp_path):
    def launch():
        args = options(save=str(tmp_path / "saved"), output_dir=str(tmp_path), finetune=True, lora_adapter_path="first")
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
    assert not (tmp_path / "saved" / folders.TRACKER).exists(), "Miles alone would look for a whole model"

    args, resumes = launch()
    assert resumes and resumed(args, "base") == (str(checkpoint), "first") and identity_of(first.save, 0) == identity
    assert base_options("base") == {} and base_options(args.load) == {"load": None, "ckpt_step": None}

    (checkpoint / "adapter/training_state.json").write_text("saved by Miles alone")
    with pytest.raises(ValueError, match="has the checkpoints of another run"):
        launch()


def test_load_continues_the_checkpoint_of_another_run_if_it_fits(tmp_path):
    save(options(save=str(tmp_path)), 1, former_ranks=1)
    checkpoint = save(options(save=str(tmp_path)), 3)
    assert resumed(options(load=str(tmp_path), tensor_model_parallel_size=2)) == (str(checkpoint), None)
    for changes, message in (
        (dict(lora_rank=8), "--lora-rank 4, not 8"),
        (dict(ckpt_step=1, tensor_model_parallel_size=2), "--tensor-model-parallel-size 1, not 2"),
        (dict(ckpt_step=2), "iter_0000002 cannot be loaded"),
        (dict(finetune=True), f"replace both by --lora-adapter-path {checkpoint}/adapter"),
    ):
        with pytest.raises(ConfigError, match=message):
            resumed(options(load=str(tmp_path), **changes))
    (checkpoint / folders.ADAPTER_MARK).write_text(json.dumps({"format": 99}))
    with pytest.raises(ConfigError, match="upgrade megatron-rollout"):
        resumed(options(load=str(tmp_path)))


def test_a_lost_file_is_named_and_an_earlier_checkpoint_can_be_chosen(tmp_path):
    first, latest = (save(options(save=str(tmp_path)), rollout) for rollout in (0, 3))
    shutil.rmtree((latest / MOMENTS).parent)
    assert damage_of_checkpoint(str(tmp_path), 3, with_optimizer=True) == [f"{latest / MOMENTS} is missing"]
    assert resumed(options(load=str(tmp_path), ckpt_step=0)) == (str(first), None)


def test_adapters_are_not_saved_among_whole_models(tmp_path):
    directories.track(str(tmp_path), 3)
    with pytest.raises(ConfigError, match="holds checkpoints of a whole model"):
        resumed(options(save=str(tmp_path)))
