"""A warm spare of a rollout server: `python -m megatron_rollout.serve.standby RANKS CHECKPOINT`.

It starts the rank processes, which finish their imports but select no GPU. It then reads the server's flags as a JSON
list from standard input, and replaces itself with that server, which inherits the ranks.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import stat
import subprocess
import sys
from multiprocessing.connection import Connection

from megatron_rollout.runtime.threads import wait_until
from megatron_rollout.serve.rank_process import CellEnded, RankProcess, kill_ranks

#: Holds the process ID and the pipe of each inherited rank.
_RANKS = "MEGATRON_ROLLOUT_WARM_RANKS"


class _Child:
    """The `subprocess.Popen` methods for a child process that was started before this process called `exec`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None and (wait_result := os.waitpid(self.pid, os.WNOHANG))[0]:
            self.returncode = os.waitstatus_to_exitcode(wait_result[1])
        return self.returncode

    def wait(self, timeout: float) -> int:
        wait_until(lambda: self.poll() is not None, timeout, 0.01)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return self.returncode

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def inherited_ranks() -> list[RankProcess]:
    """Return the rank processes that a warm spare has handed to this server, once they have finished their imports.

    Returns [] if there are none, or if one of them has exited.
    """
    ranks = [RankProcess(_Child(pid), Connection(pipe)) for pid, pipe in json.loads(os.environ.pop(_RANKS, "[]"))]
    with contextlib.suppress(CellEnded):
        for rank in ranks:
            rank.call(os.getpid)
        return ranks
    kill_ranks(ranks)
    return []


def stand_by(count: int, checkpoint: str) -> None:
    """Start `count` warm rank processes, wait for the server's flags on standard input, and then exec that server.

    This returns instead if standard input is not a socket, or if the owner closes it.
    """
    if not stat.S_ISSOCK(os.fstat(0).st_mode):  # An interpreter wrapper has redirected it.
        return
    ranks = [RankProcess.start(reads_stdin=index == 0, warm_up_for=checkpoint) for index in range(count)]
    with open(0, "rb", buffering=0, closefd=False) as owner:  # Later lines are for the first rank.
        line = owner.readline()
    if line:
        for rank in ranks:
            os.set_inheritable(rank.pipe.fileno(), True)
        os.environ[_RANKS] = json.dumps([(rank.process.pid, rank.pipe.fileno()) for rank in ranks])
        os.execv(sys.executable, [sys.executable, "-m", "megatron_rollout.serve", *json.loads(line)])


if __name__ == "__main__":
    stand_by(int(sys.argv[1]), sys.argv[2])
