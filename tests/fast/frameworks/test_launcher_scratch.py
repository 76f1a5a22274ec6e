"""--scratch-dir, with a parser that derives options as the frameworks do.

tests/hosts/launcher/test_scratch.py has the real ones.
"""

import base64
import copy
import json
import sys
from argparse import Namespace
from pathlib import Path

import fake_framework
import pytest
import yaml

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.launcher.scratch import parse_into_scratch
from trainer_hooks.frameworks.options.path_options import OVERRIDE_FILES, READ, TURNED_OFF, WRITTEN, listed_name
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.runs.folders import TRACKER

STORED = Path(__file__).parents[2] / "hosts/stored"


@pytest.fixture
def scratch(tmp_path):
    return tmp_path / "scratch"


@pytest.fixture(params=["changes", "copies"])
def parse(scratch, monkeypatch, request):
    """Return a function that parses options. The framework's validation sets those in `derived`, in slime on a copy."""
    use_adapter(fake_framework.SLIME if request.param == "copies" else fake_framework.MILES)

    def parse(derived=(), flag="--scratch-dir", **options):
        def validate(args):
            args = copy.deepcopy(args) if request.param == "copies" else args
            vars(args).update(derived, validated_load=args.load)
            return args, "restore plan"

        args = Namespace(
            **{"scratch_dir": str(scratch), "ref_load": "/initial", "load": None, "dry_run": False} | options
        )
        monkeypatch.setattr(fake_framework, "validate_args", validate)
        monkeypatch.setattr(sys, "argv", ["train.py", f"{flag}={args.scratch_dir}"])
        return parse_into_scratch(lambda: fake_framework.validate_args(args)[0])

    return parse


def checkpoint(directory, latest="499"):
    directory.mkdir()
    (directory / TRACKER).write_text(latest)
    return str(directory)


def test_the_tables_list_real_options_and_each_once():
    known = {listed_name(name) for path in STORED.glob("options_*.txt") for name in path.read_text().split()}
    assert {*WRITTEN, *READ, *TURNED_OFF, *map(listed_name, OVERRIDE_FILES)} - known == set()
    assert not READ & WRITTEN.keys()


@pytest.mark.parametrize("derived", [False, True])
def test_every_output_moves_and_no_input_does(parse, scratch, derived):
    outputs = {prefix + name: f"/real/{name}" for name in WRITTEN for prefix in ("", "sglang_", "eval_sglang_")}
    inputs = {name: f"/real/{name}" for name in READ - {*OVERRIDE_FILES, "custom_config_path"}}
    found = vars(parse(outputs, **inputs) if derived else parse(**outputs, **inputs))
    assert [name for name in outputs if not Path(found[name]).is_relative_to(scratch)] == []
    assert {name: found[name] for name in inputs} == inputs
    places = [found[name] for name in WRITTEN if found[name] != str(scratch)]
    assert len(set(places)) == len(places)


def test_outputs_keep_their_fields_and_those_that_are_off_stay_off(parse, scratch):
    args = parse(
        save=None,
        save_hf="/real/{rollout_id}/hf",
        save_debug_rollout_data="../{rollout_id}/../../{rollout_id}.pt",
        save_debug_train_data="/real/{rank}/{rollout_id:04d}.pt",
        sglang_log_requests_target=["stdout", "/real"],
        dumper_fwd_only=["enable=true", "dir=/real"],
    )
    assert (args.save, args.output_dir, args.save_hf) == (None, str(scratch), f"{scratch}/save_hf/{{rollout_id}}")
    assert args.save_debug_rollout_data == f"{scratch}/rollout_data/{{rollout_id}}.pt"
    assert args.save_debug_train_data == f"{scratch}/train_data/{{rank}}_{{rollout_id:04d}}.pt"
    assert args.sglang_log_requests_target == ["stdout", f"{scratch}/log_requests_target"]
    assert args.dumper_fwd_only == ["enable=true"]


@pytest.mark.parametrize(("given", "mode"), [(None, "offline"), ("online", "offline"), ("disabled", "disabled")])
def test_no_tracker_reaches_the_real_runs(parse, scratch, given, mode):
    args = parse(use_wandb=True, wandb_mode=given, wandb_dir=None, use_tensorboard=True, use_mlflow=True)
    assert (args.wandb_mode, args.wandb_dir) == (mode, str(scratch))
    assert not args.use_tensorboard and not args.use_mlflow


def test_the_run_starts_over_instead_of_resuming_the_real_one(parse, tmp_path):
    real, critic = checkpoint(tmp_path / "real"), checkpoint(tmp_path / "real_critic")
    args = parse(load=f"{real}/", save=real, critic_load=critic, ckpt_step=499, start_rollout_id=500)
    assert [args.validated_load, args.critic_load, args.ckpt_step, args.start_rollout_id] == [None] * 4


@pytest.mark.parametrize("case", ["another run", "converted", "only model"])
def test_a_checkpoint_that_the_run_begins_with_is_still_read(parse, tmp_path, case):
    load = checkpoint(tmp_path / "load", "release" if case == "converted" else "499")
    options = {"another run": {"save": "/real"}, "converted": {}, "only model": {"ref_load": None}}[case]
    args = parse(**{"load": load, "save": load, "ckpt_step": 7} | options)
    assert (args.validated_load, args.ckpt_step) == (load, 7)


def test_the_overrides_of_roles_and_servers_move_in_a_copy_of_their_file(parse, scratch, tmp_path):
    critic = checkpoint(tmp_path / "critic")
    roles = [
        {"role": "actor", "args": {"load": "/initial", "save_hf": "/real/{rollout_id}"}},
        {"role": "critic", "overrides": {"load": critic, "save": critic, "lr": "1e-5"}},
    ]
    (path := tmp_path / "roles.yaml").write_text(text := json.dumps({"megatron": roles}))
    servers = {"sglang": [{"server_groups": [{"overrides": {"crash-dump-folder": "/real"}}]}]}
    inline = "base64:" + base64.b64encode(json.dumps(servers).encode()).decode()
    args = parse(megatron_config_path=str(path), sglang_config=inline)
    assert yaml.safe_load(Path(args.megatron_config_path).read_text())["megatron"] == [
        {"role": "actor", "args": {"load": "/initial", "save_hf": f"{scratch}/actor/save_hf/{{rollout_id}}"}},
        {"role": "critic", "overrides": {"save": f"{scratch}/critic/save", "lr": "1e-5"}},
    ]
    assert f"crash-dump-folder: {scratch}/servers/crash_dump_folder" in Path(args.sglang_config).read_text()
    assert path.read_text() == text


@pytest.mark.parametrize("name", ["load", "critic_load", *OVERRIDE_FILES])
def test_a_custom_config_may_set_outputs_but_nothing_that_is_needed_earlier(parse, scratch, tmp_path, name):
    (path := tmp_path / "custom.yaml").write_text("save: /real")
    assert parse({"save": "/real"}, custom_config_path=str(path)).save == f"{scratch}/save"
    path.write_text(f"{name}: /real")
    with pytest.raises(ConfigError, match=f"cannot follow --{name.replace('_', '-')} in --custom-config-path"):
        parse({name: "/real"}, custom_config_path=str(path))


def test_only_a_new_directory_or_an_earlier_trials_is_accepted(parse, scratch, tmp_path):
    parse()
    (scratch / "events.jsonl").touch()
    parse()
    real = checkpoint(tmp_path / "real")
    problems = {real: "has other files", f"{real}/{TRACKER}/new": "cannot be written", f"{real}/{{0}}": "braces"}
    for directory, problem in problems.items():
        with pytest.raises(ConfigError, match=problem):
            parse(scratch_dir=directory)
    assert [path.name for path in Path(real).iterdir()] == [TRACKER]


def test_what_cannot_move_is_named(parse, caplog):
    parse(agent_log_dir="/real/agents", prompt_data="/real/prompts")
    assert "agent_log_dir, and leaves it at /real/agents" in caplog.text and "prompt_data" not in caplog.text
    for external in ({"rollout_external": True}, {"sglang_router_ip": "router"}):
        with pytest.raises(ConfigError, match="cannot isolate external servers or routers"):
            parse(**external)
    with pytest.raises(ConfigError, match="multi-LoRA"):
        parse({"multi_lora": True})


def test_an_abbreviation_of_the_flag_counts_and_other_commands_are_left_alone(parse, scratch):
    assert parse(flag="--scratch", save="/real").save == f"{scratch}/save"
    assert parse(flag="--save", scratch_dir=None, save="/real").save == "/real"
