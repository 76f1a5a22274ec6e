"""The engine in a Miles like v0.1.1. The development commit stands in, without the name that no release has."""

import importlib
from pathlib import Path

import pytest
from framework_runs import LIMIT_S
from slime_forks import copy_of
from survey_trees import run_cases

pytestmark = [pytest.mark.slow, pytest.mark.only("miles"), pytest.mark.timeout(2 * LIMIT_S)]

ENGINE = "--rollout-backend megatron"


def test_the_engine_trains_through_the_launch_command_and_cells_are_refused(tmp_path):
    package = Path(next(iter(importlib.import_module("miles").__path__)))
    for file in copy_of(package, tmp_path).rglob("*.py"):
        file.write_text(file.read_text().replace("_RetryableWeightUpdateError", "_UpdateError"))
    (tmp_path / "train.py").write_text(package.with_name("train.py").read_text())
    cases = {"separate": ("", ENGINE), "colocated": ("--colocate", ENGINE), "cells": ("", "--num-trainer-cells 1")}
    results = run_cases(tmp_path, cases | {"token": ("", f"{ENGINE} --rollout-http-token auto")})
    assert [results[name].get("difference", 1) < 1e-5 for name in ("separate", "colocated")] == [True, True], results
    assert "Miles v0.1.1 and v0.1.2 cannot send it" in results["token"]["refused"]
    assert f"these options need: {ENGINE}" in results["cells"]["refused"]
