"""The hint and --tune-memory name only flags that the framework's parser accepts, and tuning needs a bound."""

import importlib
import json
import sys

import pytest
from scripts import alone

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.launcher import launch, memory_flags
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU, faster_flags
from trainer_hooks.frameworks.seam.adapter import installed_adapter

STOCK = """--recompute-granularity full --recompute-method uniform --recompute-num-layers 1 --colocate
    --sglang-mem-fraction-static 0.7 --input-key prompt --rm-type random --rollout-max-response-len 24
    --data-pad-size-multiplier 1 --rollout-num-gpus-per-engine 1 --prompt-data DIR/prompts.jsonl"""


class Planned(Exception):
    """Ends a launch after its parse, with the flags that it may name and the plan's line."""


def planned(words, typed):
    def apply_and_end(*arguments):
        args, _, line = memory_flags.apply_tuning(*arguments)
        raise Planned(faster_flags(args), line)

    sys.argv, launch.apply_tuning, memory_flags.runs_as_command = (
        ["train.py", *words, *typed],
        apply_and_end,
        lambda: True,
    )
    launch.typed_words[:] = typed
    launch.install(installed_adapter(FRAMEWORK))
    try:
        importlib.import_module(f"{FRAMEWORK}.utils.arguments").parse_args()
    except (Planned, ConfigError) as end:
        return end.args


@pytest.fixture
def plan(dense, tmp_path):
    importlib.import_module(f"{FRAMEWORK}.backends.megatron_utils.actor")  # The forked processes share the import.
    # The tokenizer has a token for each character. The longest prompt is neither the first nor the last.
    rows = [json.dumps({"prompt": prompt}) for prompt in ("ab", "abcdefghij", "abcd")]
    (tmp_path / "prompts.jsonl").write_text("\n".join(rows))
    (tmp_path / "config.yaml").write_text("recompute_method: uniform")

    def of(script, ours="--run-dir DIR/run"):
        script, ours = (line.replace("DIR", str(tmp_path)).split() for line in (f"{STOCK} {script}", ours))
        return alone(planned, options(dense, *script, generates=True), ours)

    return of


@pytest.mark.parametrize(
    ("script", "flags"),
    [
        ("--offload", [KEEP_ACTIVATIONS]),  # It wins over --no-offload-train.
        ("--custom-config-path DIR/config.yaml", [STAY_ON_GPU]),
        pytest.param("--rematerialize-param-from-master-weight", [KEEP_ACTIVATIONS], marks=pytest.mark.only("miles")),
        pytest.param("--offload-train-target disk", [KEEP_ACTIVATIONS], marks=pytest.mark.only("miles")),
    ],
)
def test_a_flag_that_the_parser_refuses_or_overrides_is_not_named(plan, script, flags):
    assert plan(script) == (flags, "")


def test_tuning_is_planned_for_the_longest_prompt_and_response_and_not_without_a_bound(plan):
    flags, line = plan("", "--run-dir DIR/run --tune-memory")
    assert flags == [KEEP_ACTIVATIONS, STAY_ON_GPU] and "up to 34 tokens" in line
    flags, line = plan(
        "--custom-generate-function-path experiment.reward", "--run-dir DIR/run --tune-memory --offload-train"
    )
    assert flags == [KEEP_ACTIVATIONS], "the user's own option wins"
    assert line.startswith("off") and line.endswith("no known bound with --custom-generate-function-path")
    assert "add --run-dir" in str(plan("", "--tune-memory"))
