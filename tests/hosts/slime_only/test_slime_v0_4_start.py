"""Each feature starts on slime 0.4.0, or gets its one line. The tested slime stands in, without what 0.4.0 has removed."""

import json
import subprocess
import sys

import pytest
from conftest import HERE

from trainer_hooks.chaos.testbed.job import options
from trainer_hooks.chaos.testbed.train_host import live_options

pytestmark = pytest.mark.only("slime")

ROLLOUTS, CELLS = "--rollout-backend megatron", "--num-trainer-cells 2 --actor-num-gpus-per-node 2"
STARTS = {
    "doctor": "",
    "rollouts": ROLLOUTS,
    "rollouts with fault tolerance": f"{ROLLOUTS} --use-fault-tolerance",
    "cells with SGLang": f"{CELLS} --rollout-backend sglang",
    "cells and rollouts": f"{ROLLOUTS} {CELLS} --check-weights --partial-rollout",
    "colocated cells": f"{ROLLOUTS} {CELLS} --colocate",
    "true on policy": f"{ROLLOUTS} --true-on-policy",
    "true on policy in cells": f"{ROLLOUTS} {CELLS} --true-on-policy",
}
REJECTED = {
    "--max-rollouts-ahead 1 --use-tis": "this version of slime is not supported",
    "--rollout-http-token auto": "slime 0.4.0 would abort requests without it",
    "--prefill-num-servers 1": "prefill-decode disaggregation is not supported",
}


@pytest.fixture(scope="module")
def errors(dense, tmp_path_factory):
    directory = tmp_path_factory.mktemp("slime-0.4")
    cases = {}
    for number, (name, line) in enumerate((STARTS | {line: f"{ROLLOUTS} {line}" for line in REJECTED}).items()):
        more = *line.split(), "--output-dir", f"{directory}/{number}"
        cases[name] = options(dense, *live_options(dense), *more, generates=True)
    (directory / "cases.json").write_text(json.dumps(cases))
    command = [sys.executable, HERE / "support/later_release.py", "slime-0.4", directory / "cases.json"]
    return json.loads(subprocess.check_output(command, text=True, timeout=280).splitlines()[-1])


@pytest.mark.parametrize("name", STARTS)
def test_a_feature_starts(errors, name):
    assert errors[name] == ""


@pytest.mark.parametrize("line", REJECTED)
def test_what_is_unsupported_gets_one_line(errors, line):
    assert REJECTED[line] in errors[line] and "\n" not in errors[line]
