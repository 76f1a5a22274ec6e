"""Launch scripts, engine groups and cell options of Miles v0.1.0. Each case patches Miles in a process of its own."""

import sys

import pytest
from framework_modules import framework_module
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.adapter import installed_adapter, use_adapter
from trainer_hooks.frameworks.launcher.launch import install

pytestmark = pytest.mark.only("miles-v0.1.0")


@pytest.fixture(scope="module", autouse=True)
def imported_once():
    for name in ("utils.arguments", "backends.megatron_utils.arguments", "ray.placement_group"):
        framework_module(name)


def submitted_job():
    utils, commands = framework_module("utils.external_utils.command_utils"), []
    for name in [name for name in vars(utils) if name.startswith("exec_command")]:
        setattr(utils, name, lambda command, **_: commands.append(command) or "0")  # Record, and run nothing.
    use_adapter(installed_adapter("miles")).submit("--num-trainer-cells 2")
    utils.execute_train("--lr 1", 1, "qwen3-4B")
    return commands[-1]


def parsed(job, more):
    sys.argv = ["train.py", *options(job, *live_options(job), "--rollout-backend", "megatron", *more, generates=True)]
    install(installed_adapter("miles"))
    return framework_module("utils.arguments").parse_args()


def rejection(job, more):
    with pytest.raises(ValueError) as raised:
        parsed(job, more)
    return str(raised.value)


def test_a_launch_script_submits_the_launcher():
    command = alone(submitted_job)
    assert " -- python3 -m trainer_hooks.miles " in command and command.endswith("--lr 1 --num-trainer-cells 2")


def test_engine_groups_are_checked(dense, tmp_path):
    group = "{worker_type: regular, num_gpus: 2, overrides: {quantization: fp8}}"
    (tmp_path / "groups.yaml").write_text(f"sglang: [{{name: actor, server_groups: [{group}]}}]")
    assert "engines of actor: quantization" in alone(rejection, dense, ["--sglang-config", f"{tmp_path}/groups.yaml"])


def cells(job, more):
    args = parsed(job, f"--num-gpus-per-node 4 --actor-num-gpus-per-node 4 --use-fault-tolerance {more}".split())
    return args.num_trainer_cells, args.ft_components, args.indep_dp


def test_miles_own_cell_option_enables_trainer_cells(dense, experts):
    assert alone(cells, experts, "--ft-components train --expert-model-parallel-size 2") == (2, [], False)
    assert alone(cells, dense, "") == (None, ["rollout"], False)
    assert alone(cells, dense, "--ft-components rollout train") == (4, ["rollout"], False)
    assert alone(cells, dense, "--ft-components train --num-trainer-cells 2") == (2, [], False)


def without_its_monitor(job):
    del framework_module("utils.health_monitor").RolloutHealthMonitor._check_engine_health
    return rejection(job, [])


def test_a_miles_without_a_patched_name_is_rejected(dense):
    assert "_check_engine_health" in alone(without_its_monitor, dense)
