"""pytest can exit after the differential tests have started their multiprocessing fork server."""

import importlib
import os
from multiprocessing import forkserver, resource_tracker
from pathlib import Path

import pytest

from megatron_rollout.runtime.threads import wait_until

pytestmark = [pytest.mark.only("slime"), pytest.mark.transformer_engine]


def test_the_server_does_not_hold_the_pipe_of_the_resource_tracker():
    """Python 3.12.15 waits at exit for multiprocessing's resource tracker, which runs until its pipe is closed."""
    importlib.import_module("forked").serve_forks_of_this_process()
    pipe = f"pipe:[{os.fstat(resource_tracker.getfd()).st_ino}]"
    files = Path(f"/proc/{forkserver._forkserver._forkserver_pid}/fd")
    assert wait_until(lambda: pipe not in {file.resolve().name for file in files.iterdir()}, 10, 0.05)
