"""The table of rules, and every option that the adapters read by name, against the frameworks' recorded parsers."""

import ast
import pickle
from argparse import Namespace
from copy import copy
from pathlib import Path

import pytest

from trainer_hooks.frameworks.launcher import rules
from trainer_hooks.frameworks.launcher.rules import RULES, rule_problems
from trainer_hooks.frameworks.settings import Settings

ROOT = Path(__file__).parents[3]
#: By framework and version. tests/hosts/test_recorded_options.py keeps them true.
RECORDED = {
    path.stem.removeprefix("options_"): set(path.read_text().split())
    for path in (ROOT / "tests/hosts/stored").glob("options_*.txt")
}
#: slime sets `update_weight_start_version` while it runs. Only slime 0.4.0 or Miles 0.2.0 has the others.
UNRECORDED = {
    *("multimodal_token_space_processing", "rollout_routed_expert_format", "rollout_top_logprobs_num", "router"),
    *("starts_inference_engines", "update_weight_start_version", "use_output_store", "use_score_centering"),
}
ADAPTERS = [
    *(ROOT / "trainer_hooks/frameworks").rglob("*.py"),
    ROOT / "trainer_hooks/slime.py",
    ROOT / "trainer_hooks/miles.py",
]
ALL_RULES = [(feature, framework, rule) for (feature, framework), own in RULES.items() for rule in own]


def known(framework=""):
    return set().union(*(names for version, names in RECORDED.items() if version.startswith(framework)))


def calls(function):
    trees = {path: ast.parse(path.read_text()) for path in ADAPTERS if path.name != "settings.py"}
    nodes = [node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [node for node in nodes if ast.unparse(node.func).endswith(function)]


def test_every_rule_names_an_option_of_its_framework():
    assert len(RECORDED) == 4
    assert {rule.name for _, framework, rule in ALL_RULES if rule.name not in known(framework)} - UNRECORDED == set()


def test_the_launcher_applies_every_part_of_the_table():
    keys = {tuple(eval(ast.unparse(one), vars(rules)) for one in call.args[1:]) for call in calls("rule_problems")}
    assert {(*key, rules.BOTH)[:2] for key in keys} == RULES.keys()


def test_every_optional_read_names_an_option():
    names = [call.args[1] for call in calls("option") if len(call.args) == 2]
    read = {name.value for name in names if isinstance(name, ast.Constant)}
    assert len(read) > 50
    assert (read | {rule.name for *_, rule in ALL_RULES}) - known() == UNRECORDED


def test_no_option_is_read_with_an_unchecked_default():
    reads = [call for call in calls("getattr") if len(call.args) == 3 and ast.unparse(call.args[0]).endswith("args")]
    assert [ast.unparse(call) for call in reads + calls("args).get")] == []


@pytest.mark.parametrize(("feature", "framework", "rule"), ALL_RULES, ids=lambda one: getattr(one, "flag", one))
def test_a_rule_rejects_its_option_and_nothing_else(feature, framework, rule):
    def problems(value):
        # These options meet the condition of every rule.
        others = dict(
            colocate=False, debug_train_only=False, num_trainer_cells=2, context_parallel_size=2, use_opd=True
        )
        args = Namespace(**others | {"update_weight_transport": "disk", rule.name: value})
        return rule_problems(args, feature, framework)

    rejected = rule.flag.partition(" ")[2]
    (problem,) = problems(rejected or "other")
    assert problem.startswith(rule.flag) and problem.endswith(rule.remedy)
    assert not rejected or problems([rejected, "other"]) == [problem]
    for value in (None, False, 0, "", *rule.allowed, *(["other"] if rejected else [])):
        assert problems(value) == []


def test_settings_are_plain_values_that_copies_do_not_share():
    Settings(args := Namespace()).gpus_to_grow = 8
    Settings(other := copy(args)).resumes_run = True
    assert (Settings(other).gpus_to_grow, Settings(other).resumes_run, Settings(args).resumes_run) == (8, True, False)
    assert b"trainer_hooks" not in pickle.dumps(other)
    with pytest.raises(AttributeError, match="no setting gpus"):
        Settings(args).gpus = 8


def test_settings_read_the_attributes_of_earlier_releases():
    args = Namespace(dashboard_samples_dir="samples", framework_name="miles", resumes_run=True)
    Settings(args).resumes_run = False
    settings = Settings(args)
    assert (settings.dashboard_samples_dir, settings.framework, settings.resumes_run) == ("samples", "miles", False)
