"""What the launcher makes of the options that slime v0.4.0 and its main have added."""

import importlib

import pytest
from fake_rollouts import AHEAD, parsed
from framework_modules import framework_module
from installed_framework import start
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options

pytestmark = pytest.mark.only("slime")
ENGINE = "--rollout-backend megatron"


def start_with_slimes_recovery(words):
    importlib.reload(framework_module("ray.training_recovery"))  # An earlier test's cells may have turned it off.
    return start(words)


@pytest.fixture
def launch(dense, tmp_path):
    framework_module("backends.megatron_utils.actor")  # The forked processes share the import.
    return lambda line: alone(
        start_with_slimes_recovery, options(dense, *live_options(dense), *line.split(), generates=True)
    )


def test_a_dump_turns_on_slimes_own_recovery_only_without_cells(launch, tmp_path):
    more = f"{ENGINE} --dump-details {tmp_path}/details --use-precision-aware-optimizer"
    assert launch(more).options["dist_ckpt_optim_fully_reshardable"]
    with_cells = launch(f"{more} --run-dir {tmp_path}/run")
    assert with_cells.error == "" and not with_cells.options["dist_ckpt_optim_fully_reshardable"]


@pytest.mark.parametrize("ours", ["--run-dir {}/run", "--max-rollouts-ahead 1 --use-tis", "--rollout-http-token auto"])
def test_straw_is_refused_in_one_line(launch, tmp_path, ours):
    straw = f"--rollout-data-transport straw --rollout-data-dir {tmp_path}/straw"
    error = launch(f"{ENGINE} {straw} {ours.format(tmp_path)}").error
    assert "--rollout-data-transport straw: " in error and error.endswith("use object-store") and "\n" not in error


def test_score_centering_keeps_its_importance_weights_when_rollouts_run_ahead(dense):
    """slime's loss rejects every other TIS function, including ours that adds a metric."""
    from slime.utils.score_centering import get_score_centering_is_config

    assert get_score_centering_is_config(parsed(dense, f"{AHEAD} --use-score-centering"))["mode"] == "tis"


@pytest.mark.only("slime-main")
def test_an_interpreter_for_sglang_is_refused_with_our_engine(launch):
    error = launch(f"{ENGINE} --sglang-python-executable python3").error
    assert error.endswith("with --rollout-python") and "\n" not in error
