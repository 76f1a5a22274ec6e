"""Keep the jobs on one node from choosing the same port for their rollout servers.

slime and Miles take the first free port from a fixed number on, but a server binds it only seconds later. In between,
another job would find the same port. A claim is an abstract Unix socket named after the port. Like a port, it belongs to
the network namespace, and the kernel releases it when its process exits.
"""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Callable

_claims: dict[int, socket.socket] = {}
_held: list[socket.socket] = []


def claim_free_port(first_free: Callable[[int], int], start: int, count: int = 1) -> int:
    """Claim consecutive free ports that no other process has claimed, until this one exits, and return the first.

    Args:
        first_free: The framework's search, which returns the first of `count` free ports from its argument on.
    """
    while True:
        first = first_free(start)
        for port in range(first, first + count):
            if not _claim(port):
                start = port + 1
                break
        else:
            return first


def hold_free_port() -> int:
    """Return a port that the kernel gives to no other socket until this process exits.

    A server that names the port can still bind it with SO_REUSEADDR, as uvicorn and torch's store do.
    """
    _held.append(holder := socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    return int(holder.getsockname()[1])


def _claim(port: int) -> bool:
    if port in _claims or sys.platform != "linux":  # Only Linux has abstract sockets.
        return True
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0megatron-rollout-port-{port}")
    except OSError as error:
        claim.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    _claims[port] = claim
    return True
