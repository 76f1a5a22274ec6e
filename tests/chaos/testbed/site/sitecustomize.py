"""Installs the testbed's CPU patches in every Python process with this directory on PYTHONPATH, such as Ray's workers."""

import gc
import importlib.util
import os

from tests.chaos.testbed.server_faults import obey_signals

obey_signals()

if "TESTBED_FORKS" in os.environ:
    from tests.chaos.testbed.forks import hand_over

    hand_over()

if "TESTBED_HOLDS" in os.environ:
    from tests.chaos.testbed.holds import obey_holds

    obey_holds()

if threshold := os.environ.get("TESTBED_GC_THRESHOLD"):  # Fewer collections shorten the frameworks' imports.
    gc.set_threshold(int(threshold))

if any(map(importlib.util.find_spec, ("slime", "miles"))):  # The rollout servers' environment has neither.
    import tests.chaos.testbed.no_gpu  # noqa: F401
