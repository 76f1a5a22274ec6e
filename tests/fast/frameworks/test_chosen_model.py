"""Which model a run trains: its initial weights, the settings that a resume keeps, and its RoPE."""

import json
import re
import shutil
import sys
from argparse import Namespace
from unittest import mock

import fake_framework
import pytest
import torch
from saving_runs import Killed, Script
from torch.distributed import checkpoint as distributed

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.resume import prepare_resume, prepare_without_cells
from trainer_hooks.frameworks.launcher.origin import parse_with_origin
from trainer_hooks.frameworks.launcher.scratch import parse_into_scratch
from trainer_hooks.frameworks.options.rope import use_rope_scaling
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import TRACKER

SIZES = dict(
    model_type="llama", num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=2, vocab_size=8
)
YARN = dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=64)
LLAMA_3_1 = dict(
    rope_type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=8192
)


def model(directory, **config):
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(json.dumps(SIZES | config))
    return str(directory)


@pytest.fixture
def directories(tmp_path, monkeypatch):
    """Two models, a conversion, and two runs' checkpoints in the working directory."""
    monkeypatch.chdir(tmp_path)
    model(tmp_path / "hf")
    for name, latest in dict(converted="release", sft="99", run="3").items():
        (tmp_path / name).mkdir()
        (tmp_path / name / TRACKER).write_text(latest)


@pytest.mark.parametrize(
    ("command", "options", "loaded"),
    [
        ("--load hf --load new --save new", {}, "hf"),
        ("--load sft --save old --load=new --save new", {}, "sft"),
        ("--load hf --load sft --load missing --load new", {}, "sft"),
        ("--load converted --save converted --load new --save new", {}, "converted"),
        ("--load sft --load run --save run", {}, "run"),
        ("--load run --save run/ --load new --save new", {}, "new"),
        ("--load sft --load=", {}, ""),
        ("--load hf --load new", {"critic_load": None}, "new"),  # Miles ignores a Hugging Face model in --load.
        ("--load sft --load run --save run --scratch-dir trial", {"save": "run", "scratch_dir": "trial"}, "sft"),
    ],
)
def test_an_empty_last_load_does_not_hide_the_initial_weights(directories, monkeypatch, command, options, loaded):
    monkeypatch.setattr(sys, "argv", ["train.py", *command.split()])
    last = command.replace("=", " ").rpartition("--load ")[2].partition(" ")[0]
    args = Namespace(**dict(load=last, ref_load="base", scratch_dir=None, dry_run=False) | options)
    use_adapter(fake_framework.MILES if "critic_load" in options else fake_framework.SLIME)
    monkeypatch.setattr(fake_framework, "validate_args", lambda args: (args, args.load))

    def parse():
        return parse_into_scratch(lambda: fake_framework.validate_args(args)[1])

    assert parse_with_origin(parse) == loaded


def test_a_start_over_beside_one_roles_checkpoint_returns_to_those_weights(directories, tmp_path, monkeypatch):
    script = Script(tmp_path, use_critic=True)
    with mock.patch.object(script, "before_script_save", side_effect=[None, Killed]), pytest.raises(Killed):
        script.run_in_cells(2)
    monkeypatch.setattr(sys, "argv", ["train.py", "--load", "converted", "--load", script.options["load"]])
    args = script.parse()
    with mock.patch.dict("trainer_hooks.frameworks.checkpoints.resume._resumed"):
        assert not prepare_resume(args) and (args.load, args.finetune) == ("converted", True)


def launch(script, rollouts):
    if script.options["cells"]:
        return script.run_in_cells(rollouts)
    prepare_without_cells(args := script.parse())
    with mock.patch.object(script, "parse", lambda more: args):
        script.run_alone(rollouts)


@pytest.mark.parametrize("run", [dict(cells=True), dict(cells=False), dict(cells=True, lora_rank=8)], ids=str)
@pytest.mark.parametrize(
    ("options", "config", "named"),
    [
        ({"rotary_base": 500}, {}, r"--rotary-base 10000 \(now 500\)"),
        ({"qk_layernorm": True}, {}, r"--qk-layernorm False \(now True\)"),
        ({}, {"rope_theta": 500.0}, r"config.json's rope_theta 10000.0 \(now 500.0\)"),
        ({}, {"rope_scaling": YARN}, r"config.json's rope_scaling \{\} \(now .*yarn"),
        ({}, {"num_hidden_layers": 2}, r"config.json's num_hidden_layers 1 \(now 2\)"),
    ],
)
def test_a_resume_with_another_model_is_refused_by_name(tmp_path, run, options, config, named):
    given = dict(hf_checkpoint=model(tmp_path / "hf", rope_theta=1e4), rotary_base=10000, qk_layernorm=False)
    script = Script(tmp_path, **given | run)
    launch(script, 2)
    script.options |= options
    model(tmp_path / "hf", **{"rope_theta": 1e4} | config)
    with pytest.raises(
        ConfigError, match=f"iter_0000001 was trained with {named}.* a new --output-dir and a new --save"
    ):
        launch(script, 2)
    script.options |= dict(output_dir=f"{tmp_path}/longer", save=f"{tmp_path}/longer/save")
    launch(script, 2)
    assert script.trainers["actor"].loaded == 1


@pytest.mark.parametrize("cells", [True, False])
def test_a_model_that_was_moved_quantized_and_saved_by_a_newer_transformers_resumes(tmp_path, cells):
    old = dict(rope_theta=10000, rope_scaling={"type": "yarn", "factor": 4, "original_max_position_embeddings": 64})
    script = Script(tmp_path, cells=cells, hf_checkpoint=model(tmp_path / "hf", **old))
    launch(script, 2)
    shutil.rmtree(tmp_path / "hf")
    new = dict(rope_parameters=YARN | {"rope_theta": 1e4}, quantization_config={"quant_method": "fp8"}, head_dim=4)
    script.options["hf_checkpoint"] = model(tmp_path / "moved", **new)
    launch(script, 2)
    assert script.trainers["actor"].loaded == 1


def test_a_checkpoint_without_a_record_is_compared_by_its_options(tmp_path):
    script = Script(tmp_path, cells=False, rotary_base=500)
    script.run_alone(2)
    torch.save({"args": Namespace(rotary_base=10000)}, path_of(tmp_path / "save", 1) / "common.pt")
    with pytest.raises(ConfigError, match=r"--rotary-base 10000 \(now 500\)"):
        launch(script, 0)
    script.options["num_rollout"] = 0
    prepare_without_cells(script.parse())


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("rows", [1, 40])
def test_an_actor_does_not_load_the_critic_that_has_overwritten_it(tmp_path, rows):
    script = Script(tmp_path, cells=False)
    script.run_alone(2)
    distributed.save({"output_layer.weight": torch.ones(rows, 8)}, checkpoint_id=path_of(tmp_path / "save", 1))
    script.options["use_critic"] = True
    if rows > 1:
        prepare_without_cells(script.parse())
        return
    with pytest.raises(ConfigError, match="iter_0000001 holds a critic, and not the actor"):
        prepare_without_cells(script.parse())


def test_without_cells_the_roles_do_not_resume_from_different_rollouts(tmp_path):
    script = Script(tmp_path, cells=False, use_critic=True)
    launch(script, 4)
    shutil.rmtree(path_of(tmp_path / "save_critic", 3))
    track(f"{tmp_path}/save_critic", 1)
    with pytest.raises(ConfigError, match=f"both have saved, such as 1, into {tmp_path}/save/{TRACKER}"):
        launch(script, 2)
    track(f"{tmp_path}/save", 1)
    launch(script, 2)


@pytest.mark.parametrize(
    ("config", "options", "is_added"),
    [
        ({}, {}, False),
        ({"rope_scaling": YARN}, {}, True),
        ({"rope_scaling": LLAMA_3_1}, {}, True),
        ({"rope_scaling": LLAMA_3_1}, {"use_rope_scaling": True}, True),
        ({"rope_scaling": LLAMA_3_1 | {"factor": 32.0}}, {"use_rope_scaling": True}, True),
        ({"rope_scaling": YARN}, {"megatron_to_hf_mode": "bridge"}, True),
        ({"rope_scaling": YARN}, {"train_backend": "fsdp"}, False),
        ({"rope_scaling": YARN}, {"custom_model_provider_path": "own.model"}, False),
        ({"rope_scaling": YARN, "model_type": "unknown"}, {}, True),
        ({"rope_scaling": YARN, "model_type": "unknown"}, {"spec": ["own", "layers"]}, False),
        ({"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}, "model_type": "unknown"}, {}, False),
    ],
)
def test_the_trainer_applies_or_checks_the_rope_scaling(tmp_path, config, options, is_added):
    args = Namespace(hf_checkpoint=model(tmp_path, max_position_embeddings=16384, **config), **options)
    use_rope_scaling(mock.Mock(obstacle=lambda feature: ""), args)
    assert Settings(args).init_hooks == ("trainer_hooks.frameworks.rank.rope.install",) * is_added


@pytest.mark.parametrize(
    ("kind", "options", "problem"),
    [
        ("RotaryEmbedding", dict(rotary_percent=1.0), "by 8 and the trainer by 1,"),
        ("RotaryEmbedding", dict(rotary_percent=1.0, rotary_base=500000, rope_scaling=True), ""),
        ("YarnRotaryEmbedding", dict(scaling_factor=1.0), "by 8 and the trainer by 1,"),
        ("YarnRotaryEmbedding", dict(scaling_factor=40.0), "the trainer by 40, .* --rotary-scaling-factor 8"),
        ("YarnRotaryEmbedding", dict(scaling_factor=8.0), ""),
    ],
)
def test_a_trainer_with_another_scaling_is_refused(one_rank, kind, options, problem):
    (message,) = one_rank.run(_scaling_problem, kind, options)
    assert re.search(problem, message) if problem else not message


def _scaling_problem(rank, world, kind, options):
    import torch
    from megatron.core.models.common import embeddings
    from megatron_ranks import use_layout

    from trainer_hooks.frameworks.rank.rope import check_scaling

    use_layout()
    try:
        check_scaling(torch.nn.Sequential(getattr(embeddings, kind)(64, use_cpu_initialization=True, **options)), 8.0)
    except ConfigError as error:
        return str(error)
    return ""


def test_a_release_without_a_hook_for_it_is_refused(tmp_path):
    installed = mock.Mock(obstacle=lambda feature: "its options are frozen", adapter=fake_framework.MILES)
    with pytest.raises(ConfigError, match="scales RoPE.* its options are frozen. Use Miles v0.2.1"):
        use_rope_scaling(installed, Namespace(hf_checkpoint=model(tmp_path, rope_scaling=YARN)))
