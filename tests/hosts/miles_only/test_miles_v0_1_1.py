"""The engine in a Miles like v0.1.1. The head of pull request 2542 stands in."""

import pytest
from framework_runs import LIMIT_S
from miles_stand_in import write_stand_in
from survey_trees import run_cases

pytestmark = [pytest.mark.slow, pytest.mark.only("miles-stand-in"), pytest.mark.timeout(2 * LIMIT_S)]

ENGINE = "--rollout-backend megatron"


def test_the_engine_trains_through_the_launch_command_and_cells_are_refused(tmp_path):
    write_stand_in(tmp_path)
    cases = {"separate": ("", ENGINE), "colocated": ("--colocate", ENGINE), "cells": ("", "--num-trainer-cells 1")}
    results = run_cases(tmp_path, cases | {"token": ("", f"{ENGINE} --rollout-http-token auto")})
    assert [results[name].get("difference", 1) < 1e-5 for name in ("separate", "colocated")] == [True, True], results
    assert "Miles v0.1.1 and v0.1.2 cannot send it" in results["token"]["refused"]
    assert f"these options need: {ENGINE}" in results["cells"]["refused"]
