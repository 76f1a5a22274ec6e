"""The pause before a restart: `python pause.py SECONDS REMINDER REQUEST COMMAND...` waits, and executes the command.

The driver replaces its process with this program, so that the failed launch holds no GPU, port or memory meanwhile. It
imports only the standard library, so no handler of Ray or of the framework can delay a signal.
"""

import contextlib
import glob
import os
import signal
import sys
import time
from collections.abc import Sequence
from typing import NoReturn


def before(command: Sequence[str], seconds: float, reminder: str, request: str) -> list[str]:
    """Return a command that pauses and then executes `command`. If a signal ends the pause, it prints `reminder`.

    The pause is cut short if `megatron-rollout stop` touches a file whose path begins with `request`, so that the command
    can obey it.
    """
    return [sys.executable, "-I", "-S", __file__, str(seconds), reminder.replace("\0", ""), request, *command]


def _pause(seconds: float, reminder: str, request: str, command: Sequence[str]) -> NoReturn:
    def end(number: int, _: object) -> NoReturn:
        message = f"{signal.Signals(number).name} has ended the run before its restart.\n{reminder}"
        os.write(2, os.fsencode(message))  # The signal may have interrupted a `print`, which is not reentrant.
        sys.exit(128 + number)

    # The first process of a container ignores a signal that has no handler.
    signal.signal(signal.SIGINT, end)
    signal.signal(signal.SIGTERM, end)
    until = time.strftime("%H:%M:%S", time.localtime(time.time() + seconds))
    reason = "in case an outage has made the start fail"
    print(f"The restart waits for {seconds / 60:g} min, until {until}, {reason}.", file=sys.stderr, flush=True)
    deadline, touched_at = time.monotonic() + seconds, _touched_at(request)
    while (left_s := deadline - time.monotonic()) > 0 and _touched_at(request) <= touched_at:
        time.sleep(min(left_s, 1.0))
    os.execv(command[0], list(command))


def _touched_at(request: str) -> set[int]:
    times = set()
    for path in glob.glob(f"{glob.escape(request)}*"):
        with contextlib.suppress(OSError):
            times.add(os.stat(path).st_mtime_ns)
    return times


if __name__ == "__main__":
    _pause(float(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:])
