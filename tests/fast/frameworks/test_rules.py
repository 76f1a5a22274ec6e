"""The tables of rules, and the view through which shared code reads options."""

import ast
import pickle
from argparse import Namespace
from copy import copy
from pathlib import Path
from unittest import mock

import pytest
from fake_framework import MILES, SLIME, faked

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.miles import rules as miles_rules
from trainer_hooks.frameworks.options import rules
from trainer_hooks.frameworks.options.rules import RULES, rule_problems
from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter
from trainer_hooks.frameworks.seam.option_view import Options, require_options, view
from trainer_hooks.frameworks.seam.settings import Settings

ROOT = Path(__file__).parents[3]
ADAPTERS = list((ROOT / "trainer_hooks/frameworks").rglob("*.py"))
ALL_RULES = [
    (feature, framework, rule)
    for framework, table in ((SLIME, RULES), (SLIME, SLIME.rules), (MILES, MILES.rules))
    for feature, rules in table.items()
    for rule in rules
]


def calls(function):
    trees = {path: ast.parse(path.read_text()) for path in ADAPTERS if path.name != "settings.py"}
    nodes = [node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [node for node in nodes if ast.unparse(node.func).endswith(function)]


def test_the_view_reads_later_changes_and_writes_nothing():
    options = view(args := Namespace(save="a"))
    args.save = "b"
    assert options.save == options["save"] == "b"
    with pytest.raises(AttributeError, match="read-only"):
        options.save = "c"
    assert vars(args) == {"save": "b"}


def test_an_absent_option_has_the_value_that_the_adapter_declares_and_any_other_raises():
    use_adapter(installed_adapter("slime"))
    options = view(Namespace(keep_old_actor=True))
    assert (options.rollout_global_dataset, options.keep_old_actor, options.sglang_pp_size) == (True, True, None)
    assert "rollout_global_dataset" in options and "fp8_recipe" not in options
    with pytest.raises(ConfigError, match="this slime lacks these options, on which the plugin relies: fp8_recipe. "):
        rule_problems(
            Namespace(**dict.fromkeys({rule.name for rule in RULES[rules.CELLS]} - {"fp8_recipe"})), rules.CELLS
        )


def test_the_launcher_names_every_option_that_a_fork_has_lost():
    use_adapter(installed_adapter("slime"))
    complete = dict.fromkeys(Options.__annotations__)
    require_options(Namespace(**complete))
    with pytest.raises(ConfigError, match="relies: qk_clip, spec. .*--custom-config-path.*slime v0.4.0"):
        require_options(Namespace(**{name: None for name in complete.keys() - {"spec", "qk_clip"}}))


def test_the_launcher_applies_the_rules_of_every_feature():
    applied = {
        eval(ast.unparse(call.args[1]), vars(miles_rules) | vars(rules) | {"feature": rules.SKIP})
        for call in calls(("rule_problems", "broken_rules"))
    }
    assert applied == {feature for feature, _, _ in ALL_RULES} | miles_rules.RULES.keys()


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
        "adapter.py: lambda",  # A preview skips these calls, as it does the two of preview.py.
        "preview.py: _skip",
        "preview.py: _end_at_connection",
        "background.py: end_if_killed",  # A signal handler.
        "cell_rank.py: load_shard",  # The driver has already divided the batch.
        "engine_guard.py: lambda",  # The calls of a dead engine.
        "process.py: stand_by",  # The framework's constructor gets all arguments later.
        "router.py: lambda",  # These find a request's URL, and the request itself is sent whole.
        "score_centering.py: note_tokens",  # These replace a softmax, whose parameters the table checks.
        "score_centering.py: already_computed",
        "server_protocols.py: start_engines",  # A type.
    }


def test_no_option_is_read_with_an_unchecked_default():
    reads = [call for call in calls("getattr") if len(call.args) == 3 and ast.unparse(call.args[0]).endswith("args")]
    assert [ast.unparse(call) for call in reads + calls("args).get")] == [
        # Miles' `absent_option` is a part of the view, and so cannot use it.
        "vars(args).get('backend')",
        "vars(args).get('train_backend', 'megatron')",
    ]


@pytest.mark.parametrize(
    ("feature", "framework", "rule"), ALL_RULES, ids=lambda one: getattr(one, "flag", getattr(one, "package", one))
)
def test_a_rule_rejects_its_option_and_nothing_else(feature, framework, rule, monkeypatch):
    monkeypatch.setattr(rules, "RULES", {})

    def problems(value):
        # These options meet the condition of every rule.
        others = dict(colocate=False, debug_train_only=False, num_trainer_cells=2, context_parallel_size=2)
        others |= dict(moe_router_bias_update_rate=0.001, hf_checkpoint="model")
        others |= dict(save="saved", use_precision_aware_optimizer=True, async_save=True)
        others |= dict(use_critic=True, optimizer_cpu_offload=False, debug_rollout_only=True)
        others["lora_rank"] = rule.name == "overlap_param_gather"
        others |= dict(actor_num_nodes=1, actor_num_gpus_per_node=4)
        others["fp8"] = rule.name == "fp8_recipe"
        args = Namespace(**others | {"update_weight_transport": "disk", rule.name: value})
        Settings(args).has_native_trainer = framework is MILES and rule.name == "dist_ckpt_optim_fully_reshardable"
        use_adapter(faked(framework, rules={feature: [rule]}))
        with mock.patch("trainer_hooks.frameworks.miles.rules.read_architecture"):  # The model has every kind of layer.
            return rule_problems(args, feature)

    rejected = rule.flag.partition(" ")[2]
    (problem,) = problems(["1:rollout:0:kill"] if rule.name == "inject_fault" else rejected or "other")
    assert problem.startswith(rule.flag) and problem.endswith(rule.remedy)
    assert not rejected or problems([rejected, "other"]) == [problem]
    for value in (None, False, 0, "", *rule.allowed, *(["other"] if rejected else [])):
        assert problems(value) == []


@pytest.mark.parametrize("works", [dict(optimizer_cpu_offload=True), dict(no_save_optim=True), dict(lora_rank=8)])
def test_only_saves_that_would_fail_are_refused(works):
    options = dict(save="saved", dist_ckpt_optim_fully_reshardable=True, use_precision_aware_optimizer=True)
    use_adapter(SLIME)
    assert len(rule_problems(Namespace(**options), rules.CELLS)) == 1
    assert rule_problems(Namespace(**options | works), rules.CELLS) == []


def test_settings_are_plain_values_that_copies_do_not_share():
    Settings(args := Namespace()).gpus_to_grow = 8
    Settings(other := copy(args)).resumes_run = True
    assert (Settings(other).gpus_to_grow, Settings(other).resumes_run, Settings(args).resumes_run) == (8, True, False)
    assert b"trainer_hooks" not in pickle.dumps(other)
    with pytest.raises(AttributeError, match="no setting gpus"):
        Settings(args).gpus = 8
