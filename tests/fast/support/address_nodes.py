"""Lightweight subprocesses for the address tests: named servers on reserved ports."""

from __future__ import annotations

import http.server
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing

from dist_utils import die_with_parent

from megatron_rollout.distributed.ports import HeldPort, base_url, bind_socket


class NamedServer(http.server.ThreadingHTTPServer):
    """A server on a given socket that answers every request with its name."""

    def __init__(self, sock: socket.socket, name: str) -> None:
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(name.encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        super().__init__(sock.getsockname()[:2], Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = sock
        self.server_activate()
        threading.Thread(target=self.serve_forever, daemon=True).start()


def get(url: str, timeout: float = 120) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return str(opener.open(url, timeout=timeout).read(), "utf-8")


def refused(host: str, port: int) -> bool:
    """Return whether a connection is refused immediately, instead of being accepted or left hanging."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as client:
        client.settimeout(5)
        try:
            client.connect((host, port))
        except ConnectionRefusedError:
            return True
    return False


def run_of_eight(name: str, parent: int) -> None:
    """Reserve and print 8 ports, and on request serve on all of them until killed."""
    die_with_parent(parent)
    held = [HeldPort("127.0.0.1") for _ in range(8)]
    print(*(port.port for port in held), flush=True)
    sys.stdin.readline()
    for i, port in enumerate(held):
        NamedServer(bind_socket("127.0.0.1", port.port, reserved=True), f"{name}-{i}")
    print("serving", flush=True)
    sys.stdin.readline()


def far_node(host: str, port: int) -> None:
    """Reserve the same port number as the first node, and serve on it. This runs on the second node."""
    held = HeldPort(host, port)
    print("held", flush=True)
    sys.stdin.readline()
    NamedServer(bind_socket(host, held.port, reserved=True), "far")
    print("serving", flush=True)
    sys.stdin.readline()


def near_node(near: str, far: str, far_pid: int) -> None:
    """Check from the first node that two nodes can reserve and serve the same port number independently."""
    with closing(HeldPort(near)) as held:
        code = f"import address_nodes as t; t.far_node({far!r}, {held.port})"
        command = ["nsenter", "-t", str(far_pid), "-n", sys.executable, "-c", code]
        other = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert other.stdin and other.stdout
        try:
            assert other.stdout.readline() == "held\n"
            assert refused(near, held.port) and refused(far, held.port)
            urls = [base_url(near, held.port, "/v1"), base_url(far, held.port, "/v1")]
            print("go", file=other.stdin, flush=True)
            assert other.stdout.readline() == "serving\n"
            assert refused(near, held.port)
            NamedServer(bind_socket(near, held.port, reserved=True), "near")
            assert [get(url) for url in urls] == ["near", "far"]
        finally:
            other.kill()
            other.wait(timeout=120)
    print(*urls, "told apart")
