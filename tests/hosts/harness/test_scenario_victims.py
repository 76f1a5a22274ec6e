"""A chaos scenario kills its victims although other processes of the job end while it looks for them."""

import contextlib
import signal
import subprocess
import sys
from unittest import mock

import psutil
import pytest
from dist_utils import wait_for

from tests.chaos.testbed import scenarios

pytestmark = pytest.mark.only("slime")


@pytest.mark.parametrize(("scenario", "victims"), [("server_killed", 1), ("all_servers_lost", 2)])
def test_processes_that_have_ended_since_the_listing_are_passed_over(scenario, victims, monkeypatch):
    monkeypatch.setattr(scenarios, "_ROUTER_PAUSE_S", 0.0)
    command = [sys.executable, "-S", "-c", "import time; time.sleep(60)", "megatron_rollout.serve"]
    with contextlib.ExitStack() as stack:
        zombie, gone, *servers = children = [stack.enter_context(subprocess.Popen(command)) for _ in range(4)]
        for child in children:
            stack.callback(child.kill)
        listed = [psutil.Process(child.pid) for child in children]
        wait_for(lambda: all(one.cmdline() == command for one in listed))
        zombie.kill()
        gone.kill()
        gone.wait()
        wait_for(lambda: listed[0].status() == psutil.STATUS_ZOMBIE)
        run = object.__new__(scenarios.Scenarios)
        run._nodes, run._router = mock.Mock(job_processes=lambda: listed), mock.Mock()
        run._advance = mock.Mock(side_effect=InterruptedError)  # The rest of the scenario needs a training run.
        with pytest.raises(InterruptedError):
            getattr(run, scenario)()
        assert [server.wait(30) for server in servers[:victims]] == [-signal.SIGKILL] * victims
        assert all(server.poll() is None for server in servers[victims:])
