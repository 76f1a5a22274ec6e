"""On a fork that changes the training step, the plugin trains the weights of that fork alone."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from framework_modules import framework_module
from slime_forks import CHANGES, copy_of, insert, make_fork

from trainer_hooks.frameworks.releases.training_step import differing_files

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(1600)]

PACKAGE = Path(framework_module("utils").__path__[0]).parent
LEAN, ONE_CELL, TWO_CELLS = "--lean-steps", "--lean-steps --num-trainer-cells 1", "--num-trainer-cells 2"
#: The fork's options and ours, for which omitted work would change the weights.
OMISSIONS = {
    "--ref-gap-decay 2": LEAN,
    "--kl-through-get 0.1": LEAN,
    "--own-kl 0.1": LEAN,
    "--reference-in-advantages 0.1": LEAN,
    "--nll-coef 0.1": ONE_CELL,
    "--nll-warm-up 0.1": ONE_CELL,
    "--scaled-by-batch 1": ONE_CELL,
    "--layer-loss 0.1": "--skip-zero-advantages --num-trainer-cells 1",
}
HEALS = ("--entropy-step 0.1", "--nll-warm-up 0.1")
EQUAL = 1e-6


def run_cases(tree, cases):
    """Return the results of `tree_cases.py`, with the framework in the directory `tree`."""
    (file := tree / "cases.json").write_text(json.dumps(cases))
    environment = os.environ | {"PYTHONPATH": f"{tree}{os.pathsep}{os.environ['PYTHONPATH']}"}
    command = [sys.executable, Path(__file__).parents[1] / "support/tree_cases.py", file]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=1500)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("change", CHANGES)
def test_the_changed_file_is_named(change, tmp_path):
    assert differing_files(make_fork(PACKAGE, tmp_path, change)) == [f"slime/{CHANGES[change][0]}"]


def test_a_change_in_what_the_loss_imports_is_named(tmp_path):
    fork = copy_of(PACKAGE, tmp_path)
    insert(
        fork / "utils/ppo_utils.py",
        "    ratio = (-ppo_kl).exp()\n    pg_losses1",
        "    advantages = advantages + 0.1\n",
    )
    assert differing_files(fork) == ["slime/utils/ppo_utils.py"]


def test_comments_rewards_and_rollout_functions_are_not_part_of_the_step(tmp_path):
    fork = copy_of(PACKAGE, tmp_path)
    insert(fork / "backends/megatron_utils/loss.py", "    if args.use_opsm:\n        pg_loss =", "\n    # A comment.\n")
    insert(fork / "rollout/rm_hub/__init__.py", "async def async_rm(", "BONUS = 1\n\n\n")
    insert(fork / "rollout/sglang_rollout.py", "async def generate(", "RETRIES = 1\n\n\n")
    assert differing_files(fork) == []


@pytest.fixture(scope="module")
def fork(tmp_path_factory):
    return make_fork(PACKAGE, tmp_path_factory.mktemp("fork"), *CHANGES).parent


@pytest.fixture(scope="module")
def omissions(fork):
    cases = {theirs: (theirs, ours) for theirs, ours in OMISSIONS.items()}
    trusted = {f"trusted {theirs}": (theirs, f"{ours} --trust-training-step") for theirs, ours in OMISSIONS.items()}
    return run_cases(fork, cases | trusted | {"trusted, with no change on": ("", f"{ONE_CELL} --trust-training-step")})


@pytest.mark.slow
@pytest.mark.parametrize("change", OMISSIONS)
def test_no_work_is_omitted_unless_the_user_vouches_for_the_step(omissions, change):
    """The wrongly trusted step shows that the comparison can fail."""
    plain, trusted = omissions[change], omissions[f"trusted {change}"]
    assert plain.get("difference", 1) < EQUAL and not plain["omits"], plain
    assert trusted.get("difference", 0) > 10 * EQUAL and trusted["omits"], trusted


@pytest.mark.slow
def test_a_rightly_trusted_step_omits_work_and_trains_the_same_weights(omissions):
    result = omissions["trusted, with no change on"]
    assert result.get("difference", 1) < EQUAL and result["omits"], result


@pytest.mark.slow
def test_a_heal_copies_a_coefficient_that_the_fork_adapts(fork):
    results = run_cases(fork, {theirs: (theirs, f"{TWO_CELLS} --trust-training-step") for theirs in HEALS})
    assert all(result.get("difference", 1) < EQUAL for result in results.values()), results


@pytest.mark.slow
def test_several_cells_and_low_memory_logprobs_are_refused(fork):
    results = run_cases(fork, {ours: ("", ours) for ours in (TWO_CELLS, "--low-memory-logprobs")})
    for ours, result in results.items():
        assert result.get("refused", "").startswith(f"{ours} cannot run this: "), result
        assert "slime/backends/megatron_utils/loss.py" in result["refused"]
