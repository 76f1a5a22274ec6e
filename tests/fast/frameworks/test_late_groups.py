"""The default speculative decoding is off in a run that drops the groups that finish late."""

from argparse import ArgumentParser

import pytest

from megatron_rollout.serve import args as server_args
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.servers.drafts import choose_speculation, log_acceptance

OVER, FILTER = dict(over_sampling_batch_size=64), dict(dynamic_sampling_filter_path="mine.keep")


def chosen(**given):
    args = add_launcher_arguments(ArgumentParser()).parse_args([])
    vars(args).update(
        dict(rollout_batch_size=32, over_sampling_batch_size=32, sglang_speculative_algorithm=None) | given
    )
    choose_speculation(args)
    log_acceptance(args)
    return args


def engine_of(args, checkpoint):
    command = server_command(args)
    flags = command[command.index("megatron_rollout.serve") + 1 :]
    return server_args.make_spec(server_args.parse([*flags, "--model-path", str(checkpoint)])).engine


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        (OVER, "--over-sampling-batch-size"),
        (FILTER, "--dynamic-sampling-filter-path"),
        (dict(rollout_submission_granularity="sample"), "--rollout-submission-granularity"),
        (dict(fully_async=True, max_weight_staleness=0), "--max-weight-staleness"),
    ],
)
def test_it_is_off_and_the_start_says_why(given, cause, checkpoints, capsys):
    args = chosen(**given)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"Speculative decoding is off, because {cause} drops") and "--rollout-drafts" in line
    assert engine_of(args, checkpoints["qwen3"]).speculative_algorithm is args.sglang_speculative_algorithm is None


@pytest.mark.parametrize(
    "given",
    [
        {},
        OVER | FILTER | dict(partial_rollout=True),
        OVER | FILTER | dict(max_rollouts_ahead=1),
        OVER | FILTER | dict(fully_async=True),
        OVER | dict(rollout_drafts=True),
        dict(max_weight_staleness=1),  # Only fully asynchronous rollouts read it.
    ],
)
def test_it_is_on_if_late_groups_are_kept_or_the_user_asks(given, checkpoints, capsys):
    assert engine_of(chosen(**given), checkpoints["qwen3"]).speculative_algorithm == "ngram"
    assert "n-gram drafts is on" in capsys.readouterr().err


def test_a_scripts_own_algorithm_keeps_its_settings(capsys):
    assert not chosen(**OVER, sglang_speculative_algorithm="EAGLE").no_rollout_drafts
    assert capsys.readouterr().err == ""
