"""A driver that has finished ends with status 0, although Ray's shutdown may abort."""

import subprocess
import sys
from pathlib import Path

import pytest

from megatron_rollout.runtime.ray_utils import process_stat
from megatron_rollout.runtime.threads import wait_until

DRIVER = Path(__file__).parents[1] / "support/aborting_driver.py"
pytestmark = pytest.mark.e2e


def test_the_driver_finishes_its_threads_handlers_and_files_and_does_not_abort(tmp_path):
    ended = subprocess.run([sys.executable, DRIVER, tmp_path], capture_output=True, text=True, timeout=240)
    assert (ended.returncode, ended.stdout) == (0, "printed\n"), ended.stderr
    left = [(tmp_path / name).read_text() for name in ("thread", "handler", "file")]
    assert left == ["ended", "connected: True", "flushed"]
    pids = list(map(int, (tmp_path / "pids").read_text().split()))
    assert pids and wait_until(lambda: not any(map(process_stat, pids)), 20, 0.1), "Ray's node ends with its driver"
