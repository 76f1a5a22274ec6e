"""Waiting for a fork server in a process that has many open files, as one that runs Ray does."""

import fcntl
import os
import resource
import time

from tests.chaos.testbed.fork_servers import _says_ready


def test_the_pipe_may_have_a_high_descriptor():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    low, writer = os.pipe()
    try:
        with open(fcntl.fcntl(low, fcntl.F_DUPFD, 1024), "rb") as pipe:
            assert not _says_ready(pipe, time.monotonic())
            os.write(writer, b"a warning\nready\n")
            assert _says_ready(pipe, time.monotonic() + 10)
    finally:
        os.close(low)
        os.close(writer)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
