"""Each feature starts on slime 0.4.0, or gets its one line. The tested slime stands in, without what 0.4.0 has removed."""

import json
import subprocess
import sys

import pytest
from conftest import HERE
from installed_framework import Start

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options

pytestmark = pytest.mark.only("slime")

ROLLOUTS = "--rollout-backend megatron"
CELLS = "--num-trainer-cells 2 --actor-num-gpus-per-node 2 --trust-training-step"
LEAN = "--lean-steps --use-kl-loss --kl-loss-coef 0 --num-trainer-cells 1 --rollout-backend sglang"
STARTS = {
    "doctor": "",
    "rollouts": ROLLOUTS,
    "rollouts with fault tolerance": f"{ROLLOUTS} --use-fault-tolerance",
    "cells with SGLang": f"{CELLS} --rollout-backend sglang",
    "cells and rollouts": f"{ROLLOUTS} {CELLS} --check-weights --partial-rollout",
    "colocated cells": f"{ROLLOUTS} {CELLS} --colocate",
    "true on policy": f"{ROLLOUTS} --true-on-policy",
    "true on policy in cells": f"{ROLLOUTS} {CELLS} --true-on-policy",
    "lean steps": LEAN,
    "trusted lean steps": f"{LEAN} --trust-training-step",
}
REJECTED = {
    "--max-rollouts-ahead 1 --use-tis": "no adapter for that in slime 0.4.0",
    "--low-memory-logprobs": "are not known to do without the logits",
    "--rollout-http-token auto": "slime 0.4.0 would abort requests without it",
    "--prefill-num-servers 1": "prefill-decode disaggregation is not supported",
}


@pytest.fixture(scope="module")
def starts(dense, tmp_path_factory):
    directory = tmp_path_factory.mktemp("slime-0.4")
    cases = {}
    for number, (name, line) in enumerate((STARTS | {line: f"{ROLLOUTS} {line}" for line in REJECTED}).items()):
        more = *line.split(), "--output-dir", f"{directory}/{number}"
        cases[name] = options(dense, *live_options(dense), *more, generates=True)
    for arguments in cases.values():
        arguments += ["--ref-load", f"{dense}/hf"]
    (directory / "cases.json").write_text(json.dumps(cases))
    command = [sys.executable, HERE / "support/later_release.py", "slime-0.4", directory / "cases.json"]
    outcomes = json.loads(subprocess.check_output(command, text=True, timeout=280).splitlines()[-1])
    return {name: Start(*outcome) for name, outcome in outcomes.items()}


@pytest.mark.parametrize("name", STARTS)
def test_a_feature_starts(starts, name):
    assert starts[name].error == ""


@pytest.mark.parametrize("line", REJECTED)
def test_what_is_unsupported_gets_one_line(starts, line):
    assert REJECTED[line] in starts[line].error and "\n" not in starts[line].error


def test_lean_steps_omit_work_only_if_the_user_vouches_for_the_step(starts):
    plain, trusted = starts["lean steps"], starts["trusted lean steps"]
    assert not plain.options["lean_steps"] and "has not read: slime/backends/megatron_utils/actor.py" in plain.messages
    assert "--lean-steps omits the reference pass" in trusted.messages and "you vouch that" in trusted.messages
