"""If a patch of ours has missed its target, the driver ends the run before its first rollout."""

import importlib
import os
from pathlib import Path

import pytest
import sglang_servers
from framework_runs import LIMIT_S, PLAIN_PYTHON, PYTHON, running

from tests.chaos.testbed.job import NO_PROMPTS
from tests.chaos.testbed.no_gpu import FRAMEWORK

pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT_S + 60)]

CHECKOUT = Path(next(iter(importlib.import_module(FRAMEWORK).__path__))).parent
SCRIPT = CHECKOUT / "train.py"
#: A script like a fork's that has kept its own reference to what we replace. It takes the patch back after parsing.
UNDOING = """
import importlib, runpy
from {framework}.utils import arguments

targets = [(importlib.import_module("{framework}." + module), name) for module, name in {targets}]
originals = [(owner, name, getattr(owner, name)) for owner, name in targets if hasattr(owner, name)]
parse_args = arguments.parse_args

def parse_and_undo(*given, **named):
    args = parse_args(*given, **named)
    for owner, name, original in originals:
        setattr(owner, name, original)
    return args

arguments.parse_args = parse_and_undo
runpy.run_path("{script}", run_name="__main__")
"""
#: Makes our server answer as SGLang does.
AS_SGLANG = """
import orjson
dumps = orjson.dumps
orjson.dumps = lambda *given, **named: dumps(*given, **named).replace(b'"backend":"megatron"', b'"backend":"sglang"')
"""


def run_without(directory, targets, *options, saying="a patch of the plugin has missed it"):
    """Return the last line of a job in which our replacements of these (module, name) pairs have no effect."""
    script = directory / "fork.py"
    script.write_text(UNDOING.format(framework=FRAMEWORK, targets=targets, script=SCRIPT))
    options = "--script", str(script), "--num-rollout", "1", "--output-dir", f"{directory}/run", *options
    dumps = "--save-debug-train-data", f"{directory}/trained/{{rollout_id}}.pt"
    with running(directory / "job", directory / "log", *options, *dumps) as run:
        assert run.wait(LIMIT_S) not in (0, None), (directory / "log").read_text()[-4000:]
    output = (directory / "log").read_text()
    assert not (directory / "trained").exists() and "Rollout generation" not in output and "(restart 1" not in output
    (line,) = (line for line in output.splitlines() if saying in line)
    return line


@pytest.mark.only("slime")
def test_a_real_sglang_in_place_of_our_servers(tmp_path, monkeypatch):
    for name, value in sglang_servers.job_variables().items():
        monkeypatch.setenv(name, value)
    servers = "--rollout-python", PYTHON, "--rollout-num-gpus", "1", "--no-rollout-drafts", *sglang_servers.OPTIONS
    line = run_without(
        tmp_path,
        [
            ("ray.rollout", "RolloutManager"),
            ("ray.placement_group", "RolloutManager"),
            ("ray.serving", "ServingCluster"),
        ],
        *servers,
        "--sglang-dtype",
        "auto",
    )
    assert "--rollout-backend megatron cannot run this" in line and "SGLang or another engine at http://" in line


@pytest.mark.only("miles")
def test_another_engine_under_a_worker_manager(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(AS_SGLANG)
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nPYTHONPATH={tmp_path} exec {PLAIN_PYTHON} "$@"\n')
    os.chmod(python, 0o755)
    servers = "--rollout-python", str(python), "--rollout-num-gpus", "1"
    line = run_without(tmp_path, [], *servers, saying="--rollout-backend megatron, but the engine at http://")
    assert "is sglang: this framework version is not supported" in line


@pytest.mark.only("slime")
def test_the_frameworks_own_train_group_in_place_of_cells(tmp_path):
    targets = [("ray.placement_group", "RayTrainGroup")]
    line = run_without(tmp_path, targets, "--num-trainer-cells", "1", *NO_PROMPTS.split())
    assert "--num-trainer-cells cannot run this" in line and "its own RayTrainGroup instead of trainer cells" in line
