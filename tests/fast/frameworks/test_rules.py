"""The table of rules, and every option that the adapters read by name, against the frameworks' recorded parsers."""

import ast
import pickle
import sys
from argparse import Namespace
from copy import copy
from pathlib import Path

import pytest

from trainer_hooks.frameworks.options import rules
from trainer_hooks.frameworks.options.rules import RULES, rule_problems
from trainer_hooks.frameworks.settings import Settings

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from framework_uses import option_uses, options_of  # noqa: E402
from name_records import RECORDS, read_record  # noqa: E402

VERSIONS = sorted(path.stem for path in RECORDS.glob("*.json"))
TESTED = [version for version in VERSIONS if "like" not in read_record(version)]
ADAPTERS = [
    *(ROOT / "trainer_hooks/frameworks").rglob("*.py"),
    ROOT / "trainer_hooks/slime.py",
    ROOT / "trainer_hooks/miles.py",
]
ALL_RULES = [(feature, framework, rule) for (feature, framework), own in RULES.items() for rule in own]


def calls(function):
    trees = {path: ast.parse(path.read_text()) for path in ADAPTERS if path.name != "settings.py"}
    nodes = [node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [node for node in nodes if ast.unparse(node.func).endswith(function)]


@pytest.mark.parametrize("version", TESTED)
def test_a_version_has_every_option_that_we_read_except_those_that_its_record_lists(version):
    """A renamed option would silently read as None, and its rule would never fire."""
    ours = option_uses(version)
    assert len(TESTED) == 2 and len(ours.optional) > 50 and len(ours.required) > 50
    absent = (ours.optional | ours.required) - options_of(version)
    assert sorted(absent) == read_record(version)["absent_options"], f"adapt our code, or edit {version}.json"


@pytest.mark.parametrize("version", sorted(set(VERSIONS) - set(TESTED)))
def test_options_that_a_later_version_has_removed_are_read_as_optional(version):
    removed = options_of(read_record(version)["like"]) - options_of(version)
    assert option_uses(version).required & removed == set()


def test_no_option_is_absent_from_every_version():
    """Such a name is misspelled, except this one, which slime sets while it runs."""
    absent = {name for version in TESTED for name in read_record(version)["absent_options"]}
    assert absent.difference(*map(options_of, VERSIONS)) == {"update_weight_start_version"}


def test_a_rule_for_one_framework_names_an_option_of_that_framework():
    for name in ("slime", "miles"):
        own = {rule.name for _, framework, rule in ALL_RULES if framework == name}
        assert own.difference(*(options_of(version) for version in VERSIONS if version.startswith(name))) == set()


def test_the_launcher_applies_every_part_of_the_table():
    applications = calls(("rule_problems", "broken_rules"))
    keys = {tuple(eval(ast.unparse(one), vars(rules)) for one in call.args[1:]) for call in applications}
    assert {(*key, rules.BOTH)[:2] for key in keys} == RULES.keys()


def test_no_stand_in_for_a_framework_function_drops_unknown_arguments():
    """A later release's new argument must be passed on or raise an error. With an unused `**_`, it would have no effect."""
    dropping = set()
    for path in ADAPTERS:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
                used = {name.id for name in ast.walk(node) if isinstance(name, ast.Name)}
                if any(starred and starred.arg not in used for starred in (node.args.vararg, node.args.kwarg)):
                    dropping.add(f"{path.name}: {getattr(node, 'name', 'lambda')}")
    assert dropping <= {
        "actor.py: lambda",  # An updater for a cell without engines.
        "background.py: end_if_killed",  # A signal handler.
        "engine_guard.py: lambda",  # The calls of a dead engine.
        "process.py: stand_by",  # The framework's constructor gets all arguments later.
        "router.py: lambda",  # These find a request's URL, and the request itself is sent whole.
        "server_protocols.py: start_engines",  # A type.
    }


def test_no_option_is_read_with_an_unchecked_default():
    reads = [call for call in calls("getattr") if len(call.args) == 3 and ast.unparse(call.args[0]).endswith("args")]
    assert [ast.unparse(call) for call in reads + calls("args).get")] == []


@pytest.mark.parametrize(("feature", "framework", "rule"), ALL_RULES, ids=lambda one: getattr(one, "flag", one))
def test_a_rule_rejects_its_option_and_nothing_else(feature, framework, rule):
    def problems(value):
        # These options meet the condition of every rule.
        others = dict(colocate=False, debug_train_only=False, num_trainer_cells=2, context_parallel_size=2)
        others |= dict(moe_router_bias_update_rate=0.001)
        others |= dict(save="saved", use_precision_aware_optimizer=True, async_save=True)
        others |= dict(actor_num_nodes=1, actor_num_gpus_per_node=4)
        others["fp8"] = rule.name == "fp8_recipe"
        args = Namespace(**others | {"update_weight_transport": "disk", rule.name: value})
        return rule_problems(args, feature, framework)

    rejected = rule.flag.partition(" ")[2]
    (problem,) = problems(rejected or "other")
    assert problem.startswith(rule.flag) and problem.endswith(rule.remedy)
    assert not rejected or problems([rejected, "other"]) == [problem]
    for value in (None, False, 0, "", *rule.allowed, *(["other"] if rejected else [])):
        assert problems(value) == []


@pytest.mark.parametrize(
    "works",
    [
        dict(optimizer_cpu_offload=True, async_save=False),
        dict(no_save_optim=True, num_trainer_cells=4),
        dict(lora_rank=8),
    ],
)
def test_only_saves_that_would_fail_are_refused(works):
    options = dict(save="saved", dist_ckpt_optim_fully_reshardable=True, use_precision_aware_optimizer=True)
    options |= dict(async_save=True, custom_megatron_post_save_hook_path="own.hook")
    options |= dict(actor_num_nodes=1, actor_num_gpus_per_node=4, num_trainer_cells=2)
    for framework in (rules.BOTH, "miles"):
        assert len(rule_problems(Namespace(**options), rules.CELLS, framework)) == 1
        assert rule_problems(Namespace(**options | works), rules.CELLS, framework) == []


def test_settings_are_plain_values_that_copies_do_not_share():
    Settings(args := Namespace()).gpus_to_grow = 8
    Settings(other := copy(args)).resumes_run = True
    assert (Settings(other).gpus_to_grow, Settings(other).resumes_run, Settings(args).resumes_run) == (8, True, False)
    assert b"trainer_hooks" not in pickle.dumps(other)
    with pytest.raises(AttributeError, match="no setting gpus"):
        Settings(args).gpus = 8
