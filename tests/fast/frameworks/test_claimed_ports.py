"""A job does not choose the port of another job's starting server."""

import asyncio
import errno
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from megatron_rollout.distributed.ports import bind_socket
from trainer_hooks.frameworks.servers import port_claims
from trainer_hooks.frameworks.servers.port_claims import hold_free_port

CLAIM = f"from {port_claims.__name__} import claim_free_port as c; print(c(int, {{}}), flush=True); input()"


@pytest.fixture
def other_job(monkeypatch):
    """Provide a process that has claimed a port, and that port."""
    monkeypatch.setattr(port_claims, "_claims", {})
    with bind_socket("127.0.0.1") as unique:
        port = unique.getsockname()[1]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", CLAIM.format(port)], **pipes) as process:
            assert int(process.stdout.readline()) == port
            yield process, port
            process.kill()
    for claim in port_claims._claims.values():
        claim.close()


def test_a_port_stays_claimed_until_its_process_exits(other_job):
    other, start = other_job
    assert [port_claims.claim_free_port(int, start) for _ in range(2)] == [start + 1] * 2
    other.kill()
    other.wait(60)
    assert port_claims.claim_free_port(int, start) == start


def test_a_block_avoids_a_port_that_another_process_has_claimed(other_job):
    _, taken = other_job
    assert port_claims.claim_free_port(int, taken - 2, 3) == taken + 1
    assert {taken + 1, taken + 2, taken + 3} <= port_claims._claims.keys()


def test_only_a_port_in_use_continues_the_search(monkeypatch):
    def refuse(self, address):
        raise OSError(errno.EACCES, "denied")

    monkeypatch.setattr(port_claims, "_claims", {})
    monkeypatch.setattr(socket.socket, "bind", refuse)
    with pytest.raises(PermissionError):
        port_claims.claim_free_port(int, 17000)


def test_without_abstract_sockets_the_frameworks_choice_stands(monkeypatch):
    monkeypatch.setattr(port_claims, "_claims", {})
    monkeypatch.setattr(port_claims, "sys", SimpleNamespace(platform="darwin"))
    assert port_claims.claim_free_port(lambda start: start + 5, 17000) == 17005
    assert not port_claims._claims


def test_a_held_port_is_taken_until_its_server_binds_it():
    port = hold_free_port()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))

    async def serve():
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port):
            socket.create_connection(("127.0.0.1", port), timeout=60).close()

    asyncio.run(serve())
