"""A server's exit statuses after a failure, and how it reports the cause to its owner, the process that started it."""

from __future__ import annotations

import contextlib
import json
import os
import socket

#: The server's exit statuses after a failure.
FAILED = 1
HUNG = 3
NOT_FINITE = 4


class CellEnded(RuntimeError):
    """A rank failed to start, hung or exited. The message names the rank and the cause.

    Attributes:
        status: The server's exit status.
        stacks: After a hang, the stacks of this node's ranks.
    """

    def __init__(self, *message: object, status: int = FAILED, stacks: str = "") -> None:
        super().__init__(*message)
        self.status = status
        self.stacks = stacks


def tell_owner(ending: CellEnded) -> None:
    """Report why the server is exiting to the process that started it, as a JSON line on the socket at stdin, if any."""
    report = {"error": str(ending), "status": ending.status, "stacks": ending.stacks[:100_000]}
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(0)) as owner:
        owner.send(json.dumps(report).encode() + b"\n", socket.MSG_DONTWAIT)  # The owner may read it much later.
