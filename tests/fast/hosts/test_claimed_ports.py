"""A job does not choose the port of another job's starting server."""

import subprocess
import sys

from megatron_rollout.distributed.ports import bind_socket
from trainer_hooks.hosts import port_claims

CLAIM = "from trainer_hooks.hosts.port_claims import claim_free_port as c; print(c(int, {}), flush=True); input()"


def test_a_port_stays_claimed_until_its_process_exits(monkeypatch):
    monkeypatch.setattr(port_claims, "_claims", {})
    with bind_socket("127.0.0.1") as unique:
        start = unique.getsockname()[1]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", CLAIM.format(start)], **pipes) as other:
            assert int(other.stdout.readline()) == start
            assert [port_claims.claim_free_port(int, start) for _ in range(2)] == [start + 1] * 2
            other.kill()
        assert port_claims.claim_free_port(int, start) == start
    for claim in port_claims._claims.values():
        claim.close()
