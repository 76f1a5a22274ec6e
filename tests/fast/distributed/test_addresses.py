"""Reserved HTTP addresses are reachable, exclusive, and held until a server takes them over."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from address_nodes import get, refused

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.nemo_rl.setup import advertised_hosts, verify_served_addresses

pytestmark = pytest.mark.timeout(400)


# -- address validation ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("bind", "nodes", "message"),
    [
        ("127.0.0.1", ("10.0.0.1", "10.0.0.2"), "--host 127.0.0.1 is a loopback address, but the leaders are on"),
        ("10.0.0.1", ("10.0.0.1", "10.0.0.2"), "--host 10.0.0.1 is the address of one node, but the leaders are on"),
        ("::", ("10.0.0.1",), r"--host :: listens on IPv6 only, but the leaders' nodes are \['10.0.0.1'\]"),
        ("0.0.0.0", ("fd00::1", "10.0.0.2"), r"--host 0.0.0.0 listens on IPv4 only, .* are \['fd00::1'\]"),
    ],
)
def test_addresses_that_other_nodes_cannot_reach_are_rejected(bind: str, nodes: tuple[str, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        advertised_hosts(bind, nodes)


def test_loopback_is_fine_on_one_node_and_wildcards_become_the_nodes_address() -> None:
    assert advertised_hosts("127.0.0.1", ["10.0.0.1", "10.0.0.1"]) == ["127.0.0.1", "127.0.0.1"]
    assert advertised_hosts("::", ["fd00::1", "worker.example"]) == ["fd00::1", "worker.example"]


def test_served_addresses_must_be_the_reserved_ones_in_any_order() -> None:
    reserved = ["http://a:1/v1", "http://b:1/v1", "http://b:2/v1"]
    verify_served_addresses(["http://b:2/v1", None, "http://a:1/v1", "http://b:1/v1", None], reserved)
    verify_served_addresses([None], [])
    for served, message in [
        (
            ["http://a:1/v1", "http://b:1/v1"],
            r"reserved but not served: \['http://b:2/v1'\]; served but not reserved: \[\]",
        ),
        ([*reserved, "http://b:2/v1"], r"reserved but not served: \[\]; served but not reserved: \['http://b:2/v1'\]"),
        (
            ["http://a:1/v1", "http://b:1/v1", "http://c:2/v1"],
            r"reserved but not served: \['http://b:2/v1'\]; .*\['http://c:2",
        ),
    ]:
        with pytest.raises(RuntimeError, match=message):
            verify_served_addresses(served, reserved)


# -- two runs on one host -------------------------------------------------------------------------------------


def test_concurrent_runs_never_share_a_port() -> None:
    code = "import sys, address_nodes; address_nodes.run_of_eight(sys.argv[1], int(sys.argv[2]))"
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", code, name, str(os.getpid())],
            cwd=Path(__file__).parents[1] / "support",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for name in ("one", "two")
    ]
    try:
        ports = [[int(word) for word in run.stdout.readline().split()] for run in runs if run.stdout]
        assert len({port for mine in ports for port in mine}) == 16
        assert all(refused("127.0.0.1", port) for mine in ports for port in mine)
        for run in runs:
            assert run.stdin and run.stdout
            print("go", file=run.stdin, flush=True)
            assert run.stdout.readline() == "serving\n"
        for name, mine in zip(("one", "two"), ports, strict=True):
            assert [get(f"http://127.0.0.1:{port}/") for port in mine] == [f"{name}-{i}" for i in range(8)]
    finally:
        for run in runs:
            run.kill()
            run.wait(timeout=120)


# -- nodes as network namespaces ------------------------------------------------------------------------------

NAMESPACES = """
set -e
ip link set lo up
sleep 1000 & keep=$!
unshare -n sleep 1000 & far=$!
trap 'kill $keep $far' EXIT
until [ "$(readlink /proc/$far/ns/net)" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.05; done
ip link add near type veth peer name far
ip link set far netns $far
ip addr add 10.203.0.1/24 dev near && ip -6 addr add fd00:203::1/64 dev near nodad && ip link set near up
nsenter -t $far -n ip addr add 10.203.0.2/24 dev far
nsenter -t $far -n ip -6 addr add fd00:203::2/64 dev far nodad
nsenter -t $far -n ip link set far up
for pair in "10.203.0.1 10.203.0.2" "fd00:203::1 fd00:203::2"; do
    set -- $pair
    "$PYTHON" -c "import address_nodes as t; t.near_node('$1', '$2', $far)"
done
"""


def _namespaces_allowed() -> bool:
    tools = all(shutil.which(tool) for tool in ("unshare", "nsenter", "ip"))
    return tools and subprocess.run(["unshare", "-rn", "ip", "link"], capture_output=True).returncode == 0


@pytest.mark.e2e
@pytest.mark.skipif(not _namespaces_allowed(), reason="this machine does not let us make network namespaces")
@pytest.mark.machine
def test_the_same_port_on_two_nodes_in_network_namespaces() -> None:
    run = subprocess.run(
        ["unshare", "-rn", "bash", "-c", NAMESPACES],
        cwd=Path(__file__).parents[1] / "support",
        env=os.environ | {"PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.count("told apart") == 2 and "[fd00:203::2]" in run.stdout
