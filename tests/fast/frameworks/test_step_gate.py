"""What a run may do with code in the trainer that we have not read.

tests/hosts/launcher/test_gates.py has the frameworks' own.
"""

import copy
import json
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.launcher import step_gate
from trainer_hooks.frameworks.launcher.step_gate import gate_omissions, refuse_unread_code, unread_code
from trainer_hooks.frameworks.options.args import TRUST_STEP
from trainer_hooks.frameworks.releases import training_step
from trainer_hooks.frameworks.restart import relaunch
from trainer_hooks.frameworks.seam.settings import Settings

TWO_CELLS, LOW_MEMORY = dict(num_trainer_cells=2), dict(low_memory_logprobs=True)
OWN_SPEC, SHIPPED_SPEC = dict(spec=["mine", "spec"]), dict(spec=["shipped_plugins.layers", "spec"])
#: By the words that name it, unread code as (the framework's edited files, options).
UNREAD = {
    "slime/loss.py": (["slime/loss.py"], {}),
    "--spec mine spec": ([], OWN_SPEC),
    "--custom-advantage-function-path mine.f": ([], dict(custom_advantage_function_path="mine.f")),
    "--custom-model-provider-path mine.f": ([], dict(custom_model_provider_path="mine.f")),
    "--rollout-data-postprocess-path mine.f": ([], dict(rollout_data_postprocess_path="mine.f")),
}


def framework(unread_files=()):
    return SimpleNamespace(version="slime 0.3.1", unread_files=unread_files, obstacle=lambda feature: "")


def options(**given):
    switches = "lean_steps", "skip_zero_advantages", "low_memory_logprobs", "trust_training_step"
    return Namespace(**dict.fromkeys(switches, False) | {"num_trainer_cells": 1} | given)


@pytest.fixture
def shipped(tmp_path, monkeypatch):
    """Provide the folder of a package whose two functions we have read. Importing it fails."""
    (package := tmp_path / "shipped_plugins").mkdir()
    (package / "layers.py").write_text("from . import attention\n")
    (package / "attention.py").write_text("raise ImportError\n")
    files = {file: training_step.digest(package, file) for file in ("layers.py", "attention.py")}
    versions = {"older": dict.fromkeys(files, "0"), "tested": files}
    monkeypatch.setattr(training_step, "KNOWN_FUNCTIONS", tmp_path / "functions.json")
    record = dict.fromkeys(("shipped_plugins.layers.spec", "shipped_plugins.layers.weights"), versions)
    training_step.KNOWN_FUNCTIONS.write_text(json.dumps(record))
    monkeypatch.syspath_prepend(tmp_path)
    return package


@pytest.mark.parametrize("named", UNREAD)
@pytest.mark.parametrize(
    ("feature", "flag", "condition", "remedy"),
    [
        (TWO_CELLS, "--num-trainer-cells 2", "reduces nothing over the data-parallel group", "use one cell"),
        (LOW_MEMORY, "--low-memory-logprobs", "a plain softmax", "leave the option out"),
    ],
)
def test_unread_code_is_refused_unless_the_user_vouches(named, feature, flag, condition, remedy, caplog):
    files, given = UNREAD[named]
    with pytest.raises(ConfigError) as refusal:
        refuse_unread_code(framework(files), options(**given, **feature))
    (line,) = refusal.value.problems
    assert line.startswith(f"{flag} cannot run this: ") and f"has not read: {named}. " in line
    assert condition in line and line.endswith(f"add {TRUST_STEP}, or else {remedy}")
    refuse_unread_code(framework(files), options(**given, **feature, trust_training_step=True))
    (warning,) = caplog.messages
    assert flag in warning and named in warning and condition in warning


@pytest.mark.parametrize("named", UNREAD)
@pytest.mark.parametrize("run", [{}, dict(num_trainer_cells=None), dict(debug_rollout_only=True, **TWO_CELLS)])
def test_one_cell_is_always_allowed(named, run, caplog):
    files, given = UNREAD[named]
    refuse_unread_code(framework(files), options(**given, **run))
    assert not caplog.text


def test_functions_outside_the_trainer_never_count():
    names = "rollout_function", "custom_generate_function", "custom_rm", "custom_reward_post_process"
    names += "dynamic_sampling_filter", "data_source", "custom_agent_function", "custom_rollout_log_function"
    assert not unread_code(framework(), options(**{f"{name}_path": "mine.f" for name in names}))


def test_the_function_behind_our_own_hook_counts():
    args = options(custom_megatron_init_path="trainer_hooks.frameworks.seam.init_hooks.run_init_hooks")
    assert not unread_code(framework(), args)
    Settings(args).given_megatron_init_path = "mine.init"
    assert str(unread_code(framework(), args)) == "--custom-megatron-init-path mine.init"


def test_the_code_of_every_role_counts_once(monkeypatch):
    roles = {"actor": options(**OWN_SPEC), "critic": options(**OWN_SPEC, custom_loss_function_path="mine.f")}
    monkeypatch.setattr(step_gate, "options_by_role", lambda args: roles)
    assert str(unread_code(framework(), options())) == "--spec mine spec, --custom-loss-function-path mine.f"


def test_a_shipped_function_is_read_until_one_of_its_files_changes(shipped):
    args = options(**SHIPPED_SPEC, custom_tis_function_path="shipped_plugins.layers.weights")
    (shipped / "attention.py").write_text("raise ImportError  # A comment.\n")
    assert not unread_code(framework(), args) and "shipped_plugins" not in sys.modules
    assert unread_code(framework(), options(spec=["shipped_plugins.layers", "another_spec"]))
    (shipped / "attention.py").write_text("edited = 1\n")
    unread = unread_code(framework(), args)
    assert unread.step == ("--spec shipped_plugins.layers spec",) and len(unread.functions) == 1


def test_a_shipped_spec_counts_with_the_variable_that_gives_it_state(shipped, monkeypatch):
    variable = "MEGATRON_USE_SGLANG_SPARSE_MLA"
    assert variable in str(unread_code(framework(), options(**SHIPPED_SPEC, train_env_vars={variable: "1"})))
    monkeypatch.setenv(variable, "1")
    assert variable in str(unread_code(framework(), options(**SHIPPED_SPEC)))


@pytest.mark.parametrize("name", ["lean_steps", "skip_zero_advantages"])
def test_no_work_is_omitted_with_an_unread_spec_unless_the_user_vouches(shipped, name, caplog):
    assert gate_omissions(framework(), args := options(**SHIPPED_SPEC, **{name: True})) and getattr(args, name)
    assert not caplog.text
    assert not gate_omissions(framework(), args := options(**OWN_SPEC, **{name: True})) and not getattr(args, name)
    assert "omits nothing" in caplog.text and "--spec mine spec" in caplog.text and TRUST_STEP in caplog.text
    trusted = options(**OWN_SPEC, **{name: True}, trust_training_step=True)
    assert gate_omissions(framework(), trusted) and getattr(trusted, name)


def test_the_flag_vouches_for_no_option_that_the_command_lacks(caplog, capsys):
    args = options(**OWN_SPEC, **TWO_CELLS, trust_training_step=True)
    before = copy.deepcopy(args)
    assert unread_code(framework(), args) and not gate_omissions(framework(), args)
    assert args == before and not caplog.text and capsys.readouterr() == ("", "")


@pytest.mark.parametrize("is_restart", [False, True])
def test_a_run_that_restarts_itself_keeps_the_flag(monkeypatch, is_restart):
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "trainer_hooks.slime", "train.py", TRUST_STEP])
    assert TRUST_STEP in relaunch._command(RestartState(is_restart=is_restart, output_dir="run"))
