"""The testbed's fork server imports Miles' actor classes, and its forks must still be independent workers of Ray."""

import os
import subprocess
import sys

import pytest
from framework_runs import LIMIT_S, forks

pytestmark = [pytest.mark.only("miles"), pytest.mark.contract]
DRAW = "import ray, sys; assert 'miles.ray.placement_group' in sys.modules; print(ray.WorkerID.from_random().hex())"


def test_two_forks_draw_different_ids():
    """With equal IDs, a critic's rank can read the options that the actor's controller has put into the object store."""
    command, environment = [sys.executable, "-c", DRAW], os.environ | forks().variables
    assert len({subprocess.check_output(command, env=environment, timeout=LIMIT_S) for _ in range(2)}) == 2
