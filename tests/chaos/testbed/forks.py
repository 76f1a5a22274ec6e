"""Start Python processes as forks of one that has done their imports, which are most of a trial's CPU time.

    python -m tests.chaos.testbed.forks MODULE...

Where $TESTBED_FORKS names the directory with this server's socket, `site/sitecustomize.py` turns each new process into a
proxy. It hands its command line, environment and open files to a fork, and ends with that fork's status. Killing either
ends the other. The imports here must stay light, because every proxy pays for them.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import struct
import sys
import threading
import zlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import NoReturn, TypedDict

from tests.chaos.testbed.server_faults import SIGNALS

VARIABLE = "TESTBED_FORKS"
_PR_SET_NAME = 15
_MOST_FILES = 250
_MOST_BYTES = 1 << 17


class _Request(TypedDict):
    """What a proxy process sends to the fork server. `command` omits the interpreter, and `parent` is its parent's name."""

    command: list[str]
    environment: dict[str, str]
    directory: str
    descriptors: list[int]
    parent: str
    leads_group: bool


def socket_path(directory: str) -> str:
    """Return the socket of the server for this Python environment."""
    return os.path.join(directory, f"{zlib.crc32(sys.prefix.encode()):08x}")


def hand_over() -> None:
    """Have the fork server run this process's command in a fork, and exit with that fork's status.

    Returns without doing anything if there is no fork server, or the command is not suitable for one.
    """
    command = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    path = socket_path(os.environ[VARIABLE])
    if not (command and os.path.exists(path)) or (command[0].startswith("-") and command[0] not in ("-m", "-c")):
        return
    if command[0] == "-m" and command[1].startswith("megatron_rollout."):  # It is light, and watches its parent.
        return
    if any("process_trampoline" in word for word in command[:2]):  # Miles checks its parent there.
        return
    descriptors = [int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")]
    with open(f"/proc/{os.getppid()}/comm") as parent:
        request = _Request(
            command=command,
            environment=dict(os.environ),
            directory=os.getcwd(),
            descriptors=descriptors,
            parent=parent.read().strip(),
            leads_group=os.getpgrp() == os.getpid(),
        )
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link.connect(path)
    socket.send_fds(link, [json.dumps(request).encode()], descriptors)
    for descriptor in descriptors:
        os.close(descriptor)
    for number in (signal.SIGTERM, signal.SIGINT, *SIGNALS.values()):
        signal.signal(number, lambda number, _: link.send(bytes([number])))
    status = int(link.recv(16) or -signal.SIGKILL)
    if status < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


@contextlib.contextmanager
def _ray_unseeded() -> Iterator[None]:
    """Keep `@ray.remote` on a class from seeding Ray's generator of IDs, which every fork would inherit.

    Two workers would then give one ID to different objects, and a large argument of a call could be another call's.
    """
    actor = sys.modules["ray.actor"]
    kind = actor.ActorClassID
    vars(actor)["ActorClassID"] = SimpleNamespace(from_random=lambda: kind(os.urandom(kind.size())))
    try:
        yield
    finally:
        vars(actor)["ActorClassID"] = kind


def _serve(modules: list[str]) -> _Request:
    """Run the fork server: import `modules`, and fork for each proxy. Only a fork returns, with its request."""
    with contextlib.ExitStack() as imports:
        for module in modules:
            importlib.import_module(module)
            if module == "ray":
                imports.enter_context(_ray_unseeded())
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    path = socket_path(os.environ[VARIABLE])
    listener.bind(f"{path}.new")
    listener.listen(128)
    os.rename(f"{path}.new", path)
    print("ready", flush=True)
    while True:
        link, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return _fork_for(link)
        link.close()


def _fork_for(link: socket.socket) -> _Request:
    """Fork the process that runs a proxy's request, and return the request in that child.

    This process remains as the child's parent. It takes the process name of the proxy's parent, because cells check
    that name.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if not _move_to_host_of(link):
        os.setpgid(0, 0)
    text, files, _, _ = socket.recv_fds(link, _MOST_BYTES, _MOST_FILES)
    request: _Request = json.loads(text)
    ctypes.CDLL(None).prctl(_PR_SET_NAME, request["parent"].encode())
    if child := os.fork():
        for file in files:
            os.close(file)
        _watch(child, link)
    link.close()
    ctypes.CDLL(None).prctl(_PR_SET_NAME, b"python")
    if request["leads_group"]:
        os.setpgid(0, 0)
    _renumber(files, request["descriptors"])
    return request


def _move_to_host_of(link: socket.socket) -> bool:
    """If the proxy runs on a simulated host of `hosts.py`, continue in a new session on that host, and return True."""
    proxy, _, _ = struct.unpack("3i", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i")))
    if os.path.samefile(f"/proc/{proxy}/ns/pid", "/proc/self/ns/pid"):
        return False
    for kind in ("net", "uts", "ipc", "pid", "mnt"):  # The last one replaces /proc.
        with open(f"/proc/{proxy}/ns/{kind}") as namespace:
            os.setns(namespace)
    if os.fork():  # Only children get the host's process IDs.
        link.close()
        os.wait()
        os._exit(0)
    os.setsid()
    return True


def _watch(child: int, link: socket.socket) -> NoReturn:
    """Pass the proxy's signals to the child, and the child's status to the proxy."""

    def pass_signals() -> None:
        with contextlib.suppress(ProcessLookupError):
            while number := link.recv(1):
                os.kill(child, number[0])
            os.kill(child, signal.SIGKILL)

    threading.Thread(target=pass_signals, daemon=True).start()
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with contextlib.suppress(OSError):
        link.send(str(status).encode())
    os._exit(0)


def _renumber(files: list[int], descriptors: list[int]) -> None:
    above = max(*files, *descriptors) + 1
    moved = [os.dup2(file, above + index) for index, file in enumerate(files)]
    for file in files:
        os.close(file)
    for file, descriptor in zip(moved, descriptors, strict=True):
        os.dup2(file, descriptor)
        os.close(file)


def _run(request: _Request) -> None:
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if ray := sys.modules.get("ray"):  # Ray has read its variables when it was imported.
        ray._config.initialize("")
        ray._private.auto_init_hook.enable_auto_connect = os.environ.get("RAY_ENABLE_AUTO_CONNECT") != "0"
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    kind, *words = request["command"]
    sys.orig_argv = [sys.executable, kind, *words]
    if kind == "-m":
        sys.argv = words
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    elif kind == "-c":
        sys.argv = [kind, *words[1:]]
        exec(words[0], {"__name__": "__main__"})
    else:
        sys.argv = [kind, *words]
        sys.path[0] = os.path.dirname(os.path.abspath(kind))
        runpy.run_path(kind, run_name="__main__")


if __name__ == "__main__":
    _run(_serve(sys.argv[1:]))
