"""--scratch-dir in the real frameworks: every path option is classed, and a run changes nothing outside that directory."""

import argparse
import functools
import json
import re
import sys
from pathlib import Path

import pytest
from framework_modules import framework_module
from framework_runs import LIMIT_S, running
from installed_framework import installed
from real_run import contents

from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.frameworks.launcher.scratch import parse_into_scratch
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.path_options import READ, WRITTEN, listed_name
from trainer_hooks.runs.folders import TRACKER, tracked

IN_NAME = re.compile(r"(^|_)(paths?|dir|folder|save|load|dump|config|checkpoint|uri)(_|$)|(?<!pro)file")
IN_HELP = re.compile(r"(?i)\b(paths?|dir|director(y|ies)|folders?|files?|filenames?|yaml)\b")
#: Options that those patterns find, but that name no path. Some are JSON, a part of a URL, or a part of a file's name.
NO_PATHS = """
    cell_save_timeout config_snapshot_name cuda_graph_config debug_tensor_dump_inject dynamo_config engram_config
    extra_high_precision_layers_megatron fastapi_root_path heterogeneous_layers_config_encoded_json hi_engram_config
    hisparse_config kv_events_config load_publish_endpoint memory_snapshot_path mm_process_config model_config_parser
    model_loader_extra_config modelexpress_config moe_ascend_ops_config moe_megakernel_backend_config num_trainer_cells
    radix_eviction_policy_config recovery_save_interval rollout_queue_run_id rollout_session_id
    router_health_check_endpoint router_jwt_jwks_uri save_engine_weights_format scratch_dir ssl_keyfile_password
    tinker_public_url torchao_config triton_autotune_config_invariant unified_cache_external_linker_config
    use_session_server uvicorn_access_log_exclude_prefixes
"""
#: Nothing reads the first, the second has become `output_dir` and `save`, and the others' trackers are turned off.
UNUSED = ["file_storage_path", "run_dir", "mlflow_tracking_uri", "tb_project_name"]


def may_name_a_path(action):
    takes_any_text = action.nargs != 0 and not action.choices and action.type not in (int, float)
    return takes_any_text and bool(IN_NAME.search(action.dest) or IN_HELP.search(str(action.help)))


def parse(monkeypatch, job, *more):
    arguments = framework_module("utils.arguments")
    monkeypatch.setattr(sys, "argv", ["train.py", *options(job, *live_options(job), *more, generates=True)])
    parse_ours = functools.partial(arguments.parse_args, add_launcher_arguments)
    return installed().adapter.read(lambda: parse_into_scratch(parse_ours))[0]


def real_outputs(real, job):
    """Write the files of a PPO run that has reached rollout 499, and return its script's options."""
    for name in (f"actor/{TRACKER}", f"critic/{TRACKER}", "details/rollout_data/0.pt", "hf/2/config.json"):
        (real / name).parent.mkdir(parents=True)
        (real / name).write_text("499")
    critic = {"load": f"{job}/iter_0000000", "save": f"{real}/critic"}
    (real / "roles.yaml").write_text(json.dumps({"megatron": [{"role": "critic", "overrides": critic}]}))
    own = {
        "slime": f"--ref-load {job}/hf --megatron-config-path {real}/roles.yaml",
        "miles": f"--critic-load {real}/critic --critic-save {real}/critic",
    }
    return f"""{own[FRAMEWORK]} --load {real}/actor --save {real}/actor --save-interval 3 --advantage-estimator ppo
        --no-offload-train --save-hf {real}/hf/{{rollout_id}} --dump-details {real}/details""".split()


def test_every_option_that_names_a_path_is_classed_as_read_or_written(dense, monkeypatch):
    actions = []
    parse_known_args = argparse.ArgumentParser.parse_known_args

    def note_actions(parser, *given, **named):
        actions.extend(parser._actions)
        return parse_known_args(parser, *given, **named)

    monkeypatch.setattr(argparse.ArgumentParser, "parse_known_args", note_actions)
    parse(monkeypatch, dense)
    found = {listed_name(action.dest) for action in actions if may_name_a_path(action)}
    assert {"save", "save_hf", "prompt_data", "crash_dump_folder", "router_log_dir"} <= found
    unclassed = sorted(found - {*READ, *WRITTEN, *NO_PATHS.split(), *UNUSED})
    assert not unclassed, "add these to options/path_options.py:\n" + "\n".join(unclassed)


def test_no_option_names_the_real_run_after_the_framework_has_parsed_them(dense, tmp_path, monkeypatch, caplog):
    real, scratch = tmp_path / "real", tmp_path / "scratch"
    (tmp_path / "custom.yaml").write_text(f"tensorboard_dir: {real}/traces")
    more = f"--custom-config-path {tmp_path}/custom.yaml --scratch-dir {scratch}".split()
    args = parse(monkeypatch, dense, *real_outputs(real, dense), *more)
    assert {name: value for name, value in vars(args).items() if str(real) in str(value)} == {}
    assert (args.load, args.start_rollout_id, args.finetune) == (args.ref_load, 0, True)
    assert args.save_debug_rollout_data == f"{scratch}/rollout_data/{{rollout_id}}.pt"
    assert "does not know" not in caplog.text


@pytest.mark.slow
@pytest.mark.only("slime")
@pytest.mark.timeout(LIMIT_S + 60)
def test_a_run_with_a_critic_exports_and_dumps_changes_nothing_outside(tmp_path, monkeypatch):
    outside, scratch = tmp_path / "outside", tmp_path / "scratch"
    job = make_job(outside / "job")
    given = [*real_outputs(outside / "real", job), "--num-rollout", "3", "--scratch-dir", str(scratch)]
    prompts = live_options(job)
    given += prompts[prompts.index("--prompt-data") : prompts.index("--rm-type")]
    before = contents(outside)
    monkeypatch.chdir(outside)
    with running(job, tmp_path / "log", *given) as run:
        assert run.wait(LIMIT_S) == 0, (tmp_path / "log").read_text()[-4000:]
    assert contents(outside) == before
    assert (tracked(f"{scratch}/save"), tracked(f"{scratch}/critic/save")) == (2, 2)
    assert list(Path(scratch, "save_hf/2").glob("*.safetensors")) and list(scratch.glob("train_data/2*.pt"))
    assert position_file(f"{scratch}/save", 2).exists()
