"""Launch scripts and engine groups of the released Miles versions. Each case patches Miles in a process of its own."""

import sys

import pytest
from framework_modules import framework_module
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks import miles
from trainer_hooks.frameworks.launcher.launch import install

pytestmark = pytest.mark.only("miles-0.1", "miles-rl")


def submitted_job():
    utils, commands = framework_module("utils.external_utils.command_utils"), []
    for name in [name for name in vars(utils) if name.startswith("exec_command")]:
        setattr(utils, name, lambda command, **_: commands.append(command) or "0")  # Record, and run nothing.
    miles.submit("--num-trainer-cells 2")
    utils.execute_train("--lr 1", 1, "qwen3-4B")
    return commands[-1]


def rejection(job, more):
    sys.argv = ["train.py", *options(job, *live_options(job), "--rollout-backend", "megatron", *more, generates=True)]
    install(miles.FRAMEWORK)
    with pytest.raises(ValueError) as raised:
        framework_module("utils.arguments").parse_args()
    return str(raised.value)


def test_a_launch_script_submits_the_launcher():
    command = alone(submitted_job)
    assert " -- python3 -m trainer_hooks.miles " in command and command.endswith("--lr 1 --num-trainer-cells 2")


def test_engine_groups_are_checked(dense, tmp_path):
    group = "{worker_type: regular, num_gpus: 2, overrides: {quantization: fp8}}"
    (tmp_path / "groups.yaml").write_text(f"sglang: [{{name: actor, server_groups: [{group}]}}]")
    assert "engines of actor: quantization" in alone(rejection, dense, ["--sglang-config", f"{tmp_path}/groups.yaml"])
