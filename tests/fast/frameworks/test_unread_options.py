"""The launcher refuses what a framework's parsers skip. These parsers work together as slime's do."""

from argparse import ArgumentParser

import pytest

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.launcher.unread_options import refuse_unknown, used_parsers
from trainer_hooks.frameworks.options.args import add_launcher_arguments


def check(line):
    argv = line.split(" ")
    main = add_launcher_arguments(ArgumentParser(allow_abbrev=False))
    main.add_argument("--rollout-num-gpus-per-engine")
    main.add_argument("--min-lr", type=float)
    early, of_sglang = ArgumentParser(), ArgumentParser()
    early.add_argument("--debug-train-only", action="store_true")
    early.add_argument("--load-debug-rollout-data")
    early.add_argument("--rollout-num-gpus-per-engine")
    of_sglang.add_argument("--sglang-mem-fraction-static")
    with used_parsers() as used:
        for parser in (early, main):
            parser.parse_known_args(argv)
    ArgumentParser().parse_known_args([])
    assert used == [early, main]
    refuse_unknown(argv, [main, of_sglang], used, "slime")


@pytest.mark.parametrize(
    "line",
    [
        "--lean-steps --scratch-dir=DIR --min-lr -1",
        "--load-debug-rollout-data DUMP --rollout-num-gpus-per-engine 2 --debug-train-only",
        "--sglang-mem-fraction 0.7",  # That parser takes shortened names.
        "--lean-steps  --min-lr 0",
    ],
)
def test_what_any_parser_reads_is_accepted(line):
    check(line)


@pytest.mark.parametrize(
    ("line", "named", "hint"),
    [
        ("--lean_steps", "--lean_steps", "did you mean --lean-steps?"),
        ("--scratch DIR", "--scratch", "did you mean --scratch-dir?"),
        ("--num-trainer-cell 2 --run DIR", "--num-trainer-cell, --run", "did you mean --num-trainer-cells?"),
        ("--sglang-mem_fraction_static=0.7", "--sglang-mem_fraction_static", "did you mean --sglang-mem-fraction-static?"),
        ("--debug-train", "--debug-train", "did you mean --debug-train-only?"),
        ("--rollout-num-gpus-per-eng 2", "--rollout-num-gpus-per-eng", "did you mean --rollout-num-gpus-per-engine?"),
        ("--lean-steps false", "false", "--help lists the options"),
        ("-min-lr 0", "-min-lr, 0", "--help lists the options"),
    ],
)  # fmt: skip
def test_what_no_parser_reads_is_refused(line, named, hint):
    with pytest.raises(ConfigError) as refusal:
        check(line)
    assert refusal.value.problems == [f"slime does not know {named} and would ignore it; {hint}"]
