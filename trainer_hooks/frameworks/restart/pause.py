"""The pause before a restart: `python pause.py SECONDS REMINDER COMMAND...` waits, and then executes the command.

The driver replaces its process with this program, so that the failed launch holds no GPU, port or memory meanwhile. It
imports only the standard library, which also leaves the signals to it.
"""

import os
import signal
import sys
import time
from collections.abc import Sequence
from typing import NoReturn


def before(command: Sequence[str], seconds: float, reminder: str) -> list[str]:
    """Return a command that pauses and then executes `command`. If a signal ends the pause, it prints `reminder`."""
    return [sys.executable, "-I", "-S", __file__, str(seconds), reminder.replace("\0", ""), *command]


def _pause(seconds: float, reminder: str, command: Sequence[str]) -> NoReturn:
    def end(number: int, _: object) -> NoReturn:
        print(
            f"{signal.Signals(number).name} has ended the run before its restart.\n{reminder}", end="", file=sys.stderr
        )
        sys.exit(128 + number)

    for number in (
        signal.SIGINT,
        signal.SIGTERM,
    ):  # The first process of a container ignores a signal without a handler.
        signal.signal(number, end)
    until = time.strftime("%H:%M:%S", time.localtime(time.time() + seconds))
    reason = "in case an outage has made the start fail"
    print(f"The restart waits for {seconds / 60:g} min, until {until}, {reason}.", file=sys.stderr, flush=True)
    time.sleep(seconds)
    os.execv(command[0], list(command))


if __name__ == "__main__":
    _pause(float(sys.argv[1]), sys.argv[2], sys.argv[3:])
