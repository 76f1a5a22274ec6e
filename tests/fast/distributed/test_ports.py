"""Test that reserved ports stay held, refuse connections, and can be handed to another process."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import closing

import pytest
from dist_utils import find_free_port

from megatron_rollout.distributed.ports import HeldPort, base_url, bind_socket

pytestmark = pytest.mark.timeout(180)


def refused(port: int, host: str = "127.0.0.1") -> bool:
    try:
        socket.create_connection((host, port), timeout=120).close()
    except ConnectionRefusedError:
        return True
    return False


def test_a_held_port_refuses_connections_and_cannot_be_bound_by_others():
    with closing(HeldPort()) as held:
        assert refused(held.port)
        for reuse in (0, 1):
            other = socket.socket()
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
            with pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", held.port))
            other.close()
        with pytest.raises(OSError, match=f"cannot bind 127.0.0.1:{held.port}"):
            HeldPort("127.0.0.1", held.port)
    with closing(HeldPort("127.0.0.1", held.port)) as again:  # The released port can be reserved again.
        assert again.port == held.port


def test_an_explicitly_chosen_port_is_also_held_exclusively():
    number = find_free_port()
    with closing(HeldPort("127.0.0.1", number)):
        other = socket.socket()
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", number))
        other.close()


def test_a_port_can_be_rebound_while_old_connections_are_in_time_wait():
    sock = bind_socket("127.0.0.1")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # serve() does the same before it listens.
    sock.listen()
    address = sock.getsockname()
    client = socket.create_connection(address)
    accepted, _ = sock.accept()
    accepted.close()  # The server closes first, which puts its side in TIME_WAIT.
    sock.close()
    client.recv(1)
    client.close()
    bind_socket(*address).close()


def test_one_port_number_can_be_held_on_two_addresses():
    with closing(HeldPort("127.0.0.1")) as one, closing(HeldPort("127.0.0.2", one.port)) as two:
        assert one.port == two.port and one.url != two.url


def test_concurrently_held_ports_are_distinct():
    held = [HeldPort() for _ in range(50)]
    assert len({h.port for h in held}) == 50
    for h in held:
        h.close()


def test_eight_processes_of_two_runs_reserve_at_once():
    script = (
        "import sys; from megatron_rollout.distributed.ports import HeldPort\n"
        "h = [HeldPort() for _ in range(20)]; print(*(x.port for x in h), flush=True); sys.stdin.readline()"
    )
    runs = [
        subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for _ in range(8)
    ]
    try:
        ports = [int(port) for run in runs for port in run.stdout.readline().split()]
        assert len(ports) == len(set(ports)) == 160
    finally:
        for run in runs:
            run.kill()
            run.communicate(timeout=120)


def test_a_port_that_is_being_served_cannot_be_bound_again():
    sock = bind_socket("127.0.0.1")
    sock.listen()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        other.bind(sock.getsockname())
    sock.close()


HOLDER = (
    "import sys; from megatron_rollout.distributed.ports import HeldPort\n"
    "h = HeldPort(); print(h.port, flush=True); sys.stdin.readline()"
)


@pytest.fixture
def holder():
    """Provide (process, port) for a port that another process holds."""
    process = subprocess.Popen([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    yield process, int(process.stdout.readline())
    process.kill()
    process.communicate(timeout=120)


def serves(sock: socket.socket, calls: int) -> bool:
    """Return whether all of `calls` connections reach the listening socket `sock`."""
    sock.settimeout(5)
    for _ in range(calls):
        with socket.create_connection(sock.getsockname(), timeout=120) as client:
            address = None
            while address != client.getsockname():  # Skip earlier connections that only probed the port.
                accepted, address = sock.accept()
                accepted.close()
    return True


def test_a_server_takes_the_port_that_another_process_holds(holder):
    process, port = holder
    assert refused(port)
    sock = bind_socket("127.0.0.1", port, reserved=True)
    assert refused(port)
    sock.listen()
    assert serves(sock, 20)  # No connection goes to the holder.
    with pytest.raises(OSError, match=f"cannot bind 127.0.0.1:{port}"):
        bind_socket("127.0.0.1", port, reserved=True)  # A second server tries the same port.
    process.communicate("\n", timeout=120)
    assert serves(sock, 5)
    sock.close()
    assert refused(port)


def test_a_server_that_ends_leaves_the_port_held_for_the_next(holder):
    _, port = holder
    for _ in range(3):
        sock = bind_socket("127.0.0.1", port, reserved=True)
        sock.listen()
        assert serves(sock, 2)
        sock.close()
        assert refused(port)
        with pytest.raises(OSError, match="in use"):
            HeldPort("127.0.0.1", port)


def test_a_holder_that_died_leaves_its_port_free(holder):
    process, port = holder
    process.kill()
    process.wait(120)
    HeldPort("127.0.0.1", port).close()


def test_base_url_formatting():
    assert base_url("::1", 80) == base_url("[::1]", 80) == "http://[::1]:80"
    assert base_url("10.0.0.1", 80, "/v1") == "http://10.0.0.1:80/v1"


@pytest.mark.machine
def test_ports_can_be_held_on_ipv6():
    try:
        held = HeldPort("[::1]")
    except OSError as error:
        pytest.skip(f"no IPv6 loopback here: {error}")
    with closing(held):
        assert held.url == f"http://[::1]:{held.port}" and refused(held.port, "::1")
