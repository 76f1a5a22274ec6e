"""Kill a server of a training run while some episodes are within a turn on it, and the others between two turns."""

import asyncio
import contextlib
import time
from pathlib import Path

import psutil
from framework_runs import LIMIT_S, job_processes, wait_until
from test_rollouts import servers


async def pause_for_the_death(saved, index):
    """Call this between two turns. In the second rollout, half of the episodes go on once the server has stopped."""
    saved = Path(saved)
    while (saved / "0.pt").exists() and not (saved / ("killed" if index % 2 else "stopped")).exists():
        (saved / "paused").touch()
        await asyncio.sleep(0.05)


def kill_a_server(run, log, saved):
    """Stop a server, so that the turns that it gets stay unanswered, and then kill it."""
    wait_until((saved / "paused").exists, run, log, time.monotonic() + LIMIT_S)
    time.sleep(1)
    server = servers()[0]
    leader = _leader_of(server)
    leader.suspend()
    (saved / "stopped").touch()
    time.sleep(2)
    leader.kill()
    with contextlib.suppress(psutil.NoSuchProcess):
        server.kill()
    (saved / "killed").touch()


def _leader_of(server):
    """Return the process of this job that listens on the server's port. It may descend from a fork server."""
    words = server.info["cmdline"]
    port = int(words[words.index("--port") + 1])
    own = {process.pid: process for process in job_processes()}
    return next(own[one.pid] for one in psutil.net_connections() if one.status == "LISTEN" and one.laddr.port == port)
