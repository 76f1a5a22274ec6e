"""Call an object in a framework's actor while that actor is busy, as the rollout manager is during a rollout.

Ray could do this with a concurrency group, but would then run the user's rollout functions outside the main thread,
where signal handlers do not work. Both ends prove that they know a random key before anything is unpickled.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
import secrets
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge

from ray import cloudpickle

from trainer_hooks.frameworks.servers.losses import NoLiveEngines

#: Seconds for a caller to send its request.
_REQUEST_S = 60


@dataclass(frozen=True)
class Link:
    """A proxy for the object behind a `LinkServer`: calling a method here calls it there. Thread-safe and picklable."""

    address: tuple[str, int]
    timeout_s: float
    key: bytes = field(repr=False)

    def __getattr__(self, name: str) -> Callable[..., object]:
        if name.startswith("_"):
            raise AttributeError(name)
        return functools.partial(self._call, name)

    def _call(self, name: str, *args: object) -> object:
        try:
            connected = socket.create_connection(self.address, min(_REQUEST_S, self.timeout_s))
            with _connection(connected, self.timeout_s) as connection:
                answer_challenge(connection, self.key)
                deliver_challenge(connection, self.key)
                connection.send_bytes(cloudpickle.dumps((name, args)))
                result, failure = pickle.loads(connection.recv_bytes())
        except (OSError, EOFError, AuthenticationError) as error:
            raise NoLiveEngines(f"the rollout manager does not answer ({error!r})") from error
        if failure is not None:
            raise failure
        return result


class LinkServer:
    """Serves the methods of `target` on `host`, each call in a thread of its own, until `close`."""

    def __init__(self, target: object, host: str, timeout_s: float) -> None:
        self._target = target
        self._listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        self.link = Link((host, self._listener.getsockname()[1]), timeout_s, secrets.token_bytes(32))
        threading.Thread(target=self._accept, name="server-link", daemon=True).start()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while self._listener.fileno() >= 0:
            with contextlib.suppress(OSError):
                caller, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(caller,), daemon=True).start()

    def _serve(self, caller: socket.socket) -> None:
        with contextlib.suppress(OSError, EOFError, AuthenticationError), _connection(caller, _REQUEST_S) as connection:
            deliver_challenge(connection, self.link.key)
            answer_challenge(connection, self.link.key)
            name, args = pickle.loads(connection.recv_bytes())
            try:
                reply = cloudpickle.dumps((getattr(self._target, name)(*args), None))
            except Exception as error:
                reply = cloudpickle.dumps((None, error))
            connection.send_bytes(reply)


def _connection(connected: socket.socket, timeout_s: float) -> Connection:
    """Wrap a socket in a `Connection`. That class needs a blocking socket, so the kernel enforces the timeout."""
    connected.setblocking(True)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        connected.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", max(1, int(timeout_s)), 0))
    return Connection(connected.detach())
