"""The numbers that a run's loss reads are checked before any cell trains, and no others."""

import math
from argparse import Namespace

import numpy as np
import pytest
import torch

from trainer_hooks.frameworks.batches.loss_inputs import BAD_NUMBERS, BadSample, check_numbers, find_bad_numbers
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.restart.losses import failure_of, fatal_loss, loses_trainers
from trainer_hooks.frameworks.restart.policy import Progress, decide
from trainer_hooks.frameworks.seam.settings import SETTINGS

NAN = math.nan
LOGPROBS = [[-1.0], [-0.5, NAN], [], [-2.0]]


def error_of(columns, *, rows=range(4), zeroes_bad=False, **options):
    """Return the error of a batch of four samples in rollout 7, or None."""
    args = Namespace(**dict(loss_type="policy_loss", check_for_nan_in_loss_and_grad=True) | options)
    batch = dict(rewards=[0.0, 1.0, 0.0, 1.0], sample_indices=[20, 21, 22, 23]) | columns
    try:
        return check_numbers(args, 7, {BAD_NUMBERS: find_bad_numbers(args, batch)}, rows, zeroes_bad=zeroes_bad)
    except BadSample as error:
        return error


@pytest.mark.parametrize("column", [list, np.array, lambda rewards: torch.tensor(rewards, dtype=torch.float64)])
@pytest.mark.parametrize("value", [NAN, math.inf, -math.inf, 1e39])
def test_the_error_names_the_sample_whose_reward_has_spoiled_its_group(column, value):
    error = error_of(dict(raw_reward=column([0, value, 0, 1]), rewards=column([NAN, value, 0, 1])))
    assert str(error).startswith(f"sample 7.1 (Sample.index 21) has {value} in `rewards`")


@pytest.mark.parametrize(
    ("field", "option"),
    [
        ("rollout_log_probs", "use_rollout_logprobs"),
        ("rollout_log_probs", "use_tis"),
        ("teacher_log_probs", "use_opd"),
        ("opd_reverse_kl", "use_opd"),
    ],
)
@pytest.mark.parametrize("row", [list, torch.tensor])
def test_logprobs_count_only_if_the_loss_reads_them(field, option, row):
    columns = {field: list(map(row, LOGPROBS))}
    assert error_of(columns) is None
    assert f"sample 7.1 (Sample.index 21) has nan in `{field}`" in str(error_of(columns, **{option: True}))


@pytest.mark.parametrize(
    ("columns", "options"),
    [
        (dict(raw_reward=[NAN, {"score": 1}, None, "good"]), {}),
        (dict(rewards=[NAN] * 4), dict(loss_type="sft_loss")),
        (dict(rewards=[NAN] * 4), dict(custom_advantage_function_path="own.advantages")),
        (dict(rewards=[0, 0, 0, NAN]), dict(rows=range(2))),
        (dict(rollout_log_probs=LOGPROBS), dict(use_tis=True, custom_tis_function_path="own.tis")),
        (dict(rollout_log_probs=[[-math.inf]] * 4), dict(use_tis=True)),
    ],
)
def test_a_value_that_cannot_reach_the_gradient_passes(columns, options, caplog):
    assert error_of(columns, **options) is None and not caplog.text


@pytest.mark.parametrize("options", [dict(zeroes_bad=True), dict(check_for_nan_in_loss_and_grad=False)])
def test_a_run_that_the_framework_alone_would_continue_only_names_the_sample(options, caplog):
    assert error_of(dict(rewards=[0, NAN, 0, 0]), **options) is None
    assert "sample 7.1 (Sample.index 21) has nan in `rewards`" in caplog.text


@pytest.mark.parametrize(("wrapped", "is_checked"), [("slime.loss.vanilla_tis_function", True), ("own.tis", False)])
def test_the_tis_function_that_rollouts_ahead_wrap_decides(wrapped, is_checked):
    options = {"custom_tis_function_path": "ours", SETTINGS: {"given_tis_function_path": wrapped}}
    assert bool(error_of(dict(rollout_log_probs=LOGPROBS), use_tis=True, **options)) == is_checked


@pytest.mark.parametrize("option", ["use_critic", "normalize_advantages", "use_tis"])
def test_zeroed_advantages_do_not_protect_a_critic_the_whitening_or_tis(option):
    assert error_of(dict(rewards=[NAN, 0, 0, 0], rollout_log_probs=LOGPROBS), zeroes_bad=True, **{option: True})


def test_the_run_keeps_its_trainers_and_ends_only_if_the_same_rollout_is_bad_again():
    first, second = error_of(dict(rewards=[NAN, 0, 0, 0])), error_of(dict(rewards=[0, 0, math.inf, 0]))
    assert fatal_loss(first) == str(first) and not loses_trainers(first)
    state = decide(RestartState(), failure_of(first, ""), Progress(6, 7), 6).state
    assert decide(state, failure_of(second, ""), Progress(7, 8), 6).state is not None
    end = decide(state, failure_of(second, ""), Progress(6, 7), 6)
    assert end.state is None and "sample 7.2" in end.message
