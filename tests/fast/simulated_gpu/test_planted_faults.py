"""The simulated GPU notices each fault that is planted in the engine's source, and for the right reason."""

import functools
import json
import os
import re
import subprocess
import sys

import on_simulated_gpu
import planted_faults
import pytest
from tiny_models import make_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def outcome(tmp_path_factory):
    directory = tmp_path_factory.mktemp("models")
    for family in planted_faults.FAMILIES:
        make_model(family, directory / family, initializer_range=0.05)
    command = [sys.executable, planted_faults.__file__, directory]
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with subprocess.Popen(command, env=os.environ | on_simulated_gpu.environment(), **pipes) as process:

        @functools.cache
        def ask(name):
            print(name, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield ask


@pytest.mark.parametrize("name", planted_faults.FAULTS)
def test_the_fault_is_noticed(outcome, name):
    fault = planted_faults.FAULTS[name]
    sound = outcome(fault.scenario)
    assert "error" not in sound, "the scenario fails without the fault"
    found = outcome(name)
    assert "outdated" not in found, found
    if fault.symptom:
        assert re.search(fault.symptom, found.get("error", "")), found
    else:
        assert found.get("results", sound["results"]) != sound["results"], found


def test_a_scenario_gives_the_same_results_twice(outcome):
    """Otherwise other results would not show a fault."""
    assert outcome.__wrapped__("drafts") == outcome("drafts")
