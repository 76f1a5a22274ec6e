"""What the launcher refuses or turns off, with the frameworks' own parsers and files. Nothing is trained."""

import re
from pathlib import Path

import pytest
from framework_modules import framework_module
from installed_framework import start
from known_steps import FUNCTIONS, is_shipped
from scripts import alone, import_from

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.options.args import TRUST_STEP
from trainer_hooks.frameworks.releases import training_step

slime = pytest.mark.only("slime")

CHECKOUT = Path(framework_module("utils.arguments").__file__).parents[2]
TWO_CELLS, LOW_MEMORY = "--num-trainer-cells 2", "--low-memory-logprobs"
LEAN = "--lean-steps --num-trainer-cells 1"


def in_checkout(function, *arguments):
    import_from(CHECKOUT)
    return function(*arguments)


def is_known(function):
    return training_step.is_known_function(function)


def has_lean_steps(started):
    return re.search(r"Lean steps: +(on|off)", started.messages)[1] == "on"


@pytest.fixture
def launch(dense, tmp_path):
    """Provide a function that takes further options through the launcher. The testbed does not vouch for `mine`."""
    output = "--output-dir", str(tmp_path / "run")
    return lambda line: alone(in_checkout, start, options(dense, *line.split(), *output, gpus=2))


def test_the_listed_functions_are_those_of_the_tested_release():
    shipped = [function for function in FUNCTIONS[FRAMEWORK].split() if is_shipped(CHECKOUT, function)]
    assert shipped and [function for function in shipped if not alone(in_checkout, is_known, function)] == []


@pytest.mark.parametrize(
    "code",
    [
        "--spec mine layers",
        pytest.param("--rollout-data-postprocess-path mine.change", marks=slime),
        pytest.param("--custom-megatron-init-path mine.init", marks=slime),
    ],
)
def test_unread_code_needs_the_flag_for_several_cells_and_low_memory_logprobs(launch, tmp_path, code):
    error = launch(f"{code} {TWO_CELLS} {LOW_MEMORY}").error
    is_ours = FRAMEWORK == "slime"  # Miles has its own low-memory logprobs.
    assert error.startswith(f"{TWO_CELLS} cannot run this") and (f"; {LOW_MEMORY} cannot run this" in error) == is_ours
    assert error.count(code) == error.count(TRUST_STEP) == 1 + is_ours and not (tmp_path / "run").exists()
    trusted = launch(f"{code} {TWO_CELLS} {LOW_MEMORY} {TRUST_STEP}")
    assert trusted.error == "" and "data-parallel group" in trusted.messages
    assert ("plain softmax" in trusted.messages) == is_ours


def test_an_unread_spec_gets_one_cell_but_omits_nothing(launch):
    started = launch(f"--spec mine layers {LEAN}")
    assert started.error == "" and not has_lean_steps(started) and "--spec mine layers" in started.messages


def test_a_shipped_spec_and_a_reward_function_need_no_flag(launch):
    code = f"--spec {FRAMEWORK}_plugins.models.qwen3_5 get_qwen3_5_spec --custom-rm-path os.getcwd"
    started = launch(f"{code} --lean-steps {TWO_CELLS} {LOW_MEMORY}")
    assert started.error == "" and has_lean_steps(started) and "not read" not in started.messages


@slime
@pytest.mark.parametrize(
    ("overrides", "named"),
    [
        ("{custom_advantage_function_path: mine.advantages}", "--custom-advantage-function-path mine.advantages"),
        ("{fp8: e4m3, fp8_recipe: delayed}", "--fp8-recipe delayed"),
    ],
)
def test_the_options_of_a_role_count(launch, tmp_path, overrides, named):
    (roles := tmp_path / "roles.yaml").write_text(f"megatron: [{{name: default, role: actor, overrides: {overrides}}}]")
    assert named in launch(f"--megatron-config-path {roles} {TWO_CELLS}").error


@slime
@pytest.mark.parametrize(
    "words", ["--lean_steps", "--scratch {directory}/trial", "--num-trainer-cell 2", "--use-critic"]
)
def test_an_option_that_slime_skips_is_refused(launch, tmp_path, words):
    error = launch(words.format(directory=tmp_path)).error
    assert error.startswith(f"slime does not know {words.split()[0]} and would ignore it"), error


@slime
def test_options_that_only_slimes_other_parsers_read_are_accepted(launch):
    assert launch("--train-backend megatron --sglang-mem-fraction 0.5 --router-policy random").error == ""
