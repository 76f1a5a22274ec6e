"""The chaos tests run the README's command with the framework's defaults, except for what `differences.py` lists."""

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

from tests import chaos
from tests.chaos.slime import framework_trials
from tests.chaos.testbed.differences import DIFFERENCES
from tests.chaos.trials import all_trials, sessions
from trainer_hooks.cells.supervision.restarts import RestartPolicy

PACKAGE = Path(chaos.__file__).parent
#: The words in the options that decide how a run routes, notices faults and recovers.
RECOVERY = re.compile(r"(?<!moe-)router|health|fault-tolerance|-ft-|restart|timeout|heartbeat|spares|on-cell-failure")


def recovery_options(source):
    """Return such options in the strings of a program, other than its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    strings = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    options = re.findall(r"--[a-z][\w-]*", " ".join(text for text in strings if isinstance(text, str)))
    return set(filter(RECOVERY.search, options))


def test_every_difference_is_listed_and_every_listed_one_exists():
    found = {
        (option, str(path.relative_to(PACKAGE)))
        for path in PACKAGE.rglob("*.py")
        if path.name != "differences.py"
        for option in recovery_options(path.read_text())
    }
    for node in ast.parse((PACKAGE / "testbed/timing.py").read_text()).body:
        if isinstance(node, ast.FunctionDef) and node.decorator_list:
            found.add((node.name, "testbed/timing.py"))
    assert found == {(one.what, path) for one in DIFFERENCES for path in one.where}


@pytest.mark.parametrize(
    "option", ["--sglang-router-ip", "--router-policy", "--rollout-health-check-interval", "--use-fault-tolerance"]
)
def test_a_kinder_option_would_be_noticed(option):
    assert recovery_options(f'words = f"--moe-router-topk {{k}} {option} 1".split()') == {option}


def test_no_session_kills_a_cell_more_often_than_the_default_budget_allows():
    trials = framework_trials(all_trials())
    groups = [group for _, group in sessions(trials)]
    assert Counter(trial for group in groups for trial in group) == Counter(trials)
    for group in groups:
        deaths = Counter((one.side, one.cell) for trial in group for one in trial.breaks if one.kills)
        assert max(deaths.values(), default=0) <= RestartPolicy().max_restarts
