"""The released members and signatures of the modules that can only be imported beside a framework."""

import json
import runpy
from pathlib import Path

import pytest

from trainer_hooks.chaos.testbed import no_gpu

COMPAT = Path(__file__).parents[1] / "fast/compat"


@pytest.mark.only("slime", "miles-rl", "miles-0.1", "miles")
def test_released_members_exist_and_released_calls_still_bind():
    broken_calls = runpy.run_path(str(COMPAT / "api_snapshot.py"))["broken_calls"]
    other = "miles" if no_gpu.FRAMEWORK == "slime" else "slime"
    broken = {}
    for module, recorded in json.loads((COMPAT / "api.json").read_text())["signatures"].items():
        if (
            module.startswith(("trainer_hooks.frameworks.", "trainer_hooks.chaos.testbed."))
            and f".{other}." not in module
        ):
            try:
                broken[module] = broken_calls(module, recorded)
            except (
                ImportError
            ) as error:  # The module is for another release, or a part of the testbed that needs slime.
                assert error.name.partition(".")[0] in ("slime", "miles"), module
    assert any(f".frameworks.{no_gpu.FRAMEWORK}." in module for module in broken)
    assert {module: calls for module, calls in broken.items() if calls} == {}
