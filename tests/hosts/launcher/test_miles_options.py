"""What Miles v0.2.1 gets for our options, and what the launcher refuses there. No job starts."""

import importlib
import sys
from fnmatch import fnmatch

import pytest
from installed_framework import start
from scripts import alone

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.command_line import typed_words
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.options.rules import RULES
from trainer_hooks.frameworks.seam.adapter import adapter, installed_adapter, use_adapter

pytestmark = [pytest.mark.only("miles"), pytest.mark.contract]
ENGINE = "--rollout-backend megatron"
CELLS = "--num-trainer-cells 2 --actor-num-gpus-per-node 2"
ONE_STEP = "--global-batch-size 16 --use-dynamic-batch-size --max-tokens-per-gpu 256"
MILES_CELLS = "--run-dir DIR --actor-num-gpus-per-node 2 --use-fault-tolerance --ft-components train"
LORA = "--lora-rank 4 --target-modules o_proj"
SERVERS = ["rollout", "weight_update"]


@pytest.fixture
def words(dense, tmp_path):
    importlib.import_module("miles.backends.megatron_utils.actor")  # The forked processes share the import.
    return lambda line: options(
        dense, *live_options(dense), *line.replace("DIR", str(tmp_path)).split(), generates=True
    )


def configuration(words, names):
    """Return these fields of the frozen configuration that Miles' script receives."""
    sys.argv = ["train.py", *words]
    typed_words[:] = [word for word in words if word == "--load="]  # It counts only before the script.
    install(installed_adapter("miles"))
    config = importlib.import_module("miles.utils.arguments").parse_args()
    fields = importlib.import_module("trainer_hooks.frameworks.miles.hooks").flattened_config(config)
    return {name: fields[name] for name in names}


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            ENGINE,
            dict(use_fault_tolerance=False, update_weight_transfer_mode="broadcast", custom_checkpointer_path=None),
        ),
        ("--run-dir DIR", dict(ft_components=SERVERS, indep_dp=False, log_probs_backend="torch")),
        ("--run-dir DIR --colocate --use-fault-tolerance", dict(use_fault_tolerance=False)),
        (f"--run-dir DIR {CELLS}", dict(ft_components=SERVERS, indep_dp=False)),
        (f"{MILES_CELLS} {ONE_STEP}", dict(ft_components=["train", *SERVERS], indep_dp=True)),
        (f"{MILES_CELLS} {CELLS}", dict(ft_components=SERVERS, indep_dp=False)),
        ("--low-memory-logprobs", dict(log_probs_backend="fused")),
        ("--lean-steps --use-kl-loss", dict(zero_advantage_has_no_gradient=True, use_kl_loss=True)),
        ("--lean-steps --use-kl-loss --kl-loss-coef 0.1", dict(zero_advantage_has_no_gradient=False)),
    ],
)
def test_an_option_turns_on_the_feature_of_miles(words, line, expected):
    assert alone(configuration, words(line), list(expected)) == expected


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("--save DIR --save-interval 1", "None"),
        ("--run-dir DIR --save-debug-event-data elsewhere", "DIR/dumps/events"),
        (f"{MILES_CELLS} {ONE_STEP} --num-rollout 0 --load=", "DIR/evaluations/*/events"),
    ],
)
def test_only_the_user_and_miles_checkers_get_its_debug_log(words, tmp_path, line, directory):
    (chosen,) = alone(configuration, words(line), ["save_debug_event_data"]).values()
    assert fnmatch(str(chosen), directory.replace("DIR", str(tmp_path)))


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        (MILES_CELLS, "use --global-batch-size 16"),
        (f"{MILES_CELLS} {ONE_STEP} --colocate", "to train in our cells instead, add --num-trainer-cells 2"),
        (f"--run-dir DIR {CELLS} --keep-old-actor", "leave it out, or use one cell"),
        (f"{ENGINE} --true-on-policy {LORA}", "--true-on-policy excludes --lora-rank"),
        (f"{ENGINE} --max-rollouts-ahead 1", "train_async.py with --fully-async"),
        ("--run-dir DIR --skip-zero-advantages", "use --lean-steps"),
    ],
)
def test_a_refusal_names_the_remedy(words, line, remedy):
    assert remedy in alone(start, words(line)).error


def unknown_options_of_rules(words):
    sys.argv = ["train.py", *words]
    chosen = use_adapter(installed_adapter("miles"))
    found = []
    chosen.script_options = lambda args, parsed: found.append(args)
    install(chosen)
    importlib.import_module("miles.utils.arguments").parse_args()
    rules = [rule for table in (RULES, adapter().rules) for rules in table.values() for rule in rules]
    view = importlib.import_module("trainer_hooks.frameworks.seam.option_view").view
    return sorted({rule.flag for rule in rules if rule.name not in view(found[0])})


def test_every_rule_names_an_option_of_this_release(words):
    assert alone(unknown_options_of_rules, words(ENGINE)) == []
