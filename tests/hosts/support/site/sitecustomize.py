"""Installs the testbed's stand-ins and call logs, and those of the tests, in every Python process of a test."""

import importlib.util
import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parents[4] / "tests/chaos/testbed/site/sitecustomize.py"))

if any(map(importlib.util.find_spec, ("slime", "miles"))):  # The rollout servers' environment has neither.
    import miles_exit  # noqa: F401
    import sglang_faults  # noqa: F401
    import sglang_on_cpu  # noqa: F401

    from tests.chaos.testbed import call_logs  # noqa: F401
