"""The hosts of the network trials are apart, lose packets in silence, and leave nothing behind."""

import os
import shutil
import sys

import pytest

from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.hosts import NoTestNetwork, check_machine, network_of

#: Nothing listens on this port, so a host that is reached refuses.
CONNECT = "import socket, sys; s = socket.socket(); s.settimeout(0.5); print(s.connect_ex((sys.argv[1], 9)))"
REFUSED, NO_ANSWER = "111", "11"


@pytest.fixture
def hosts_or_skip():
    try:
        check_machine()
    except NoTestNetwork as error:
        pytest.skip(str(error))


def output_of(host, directory, *command):
    (log := directory / "log").unlink(missing_ok=True)
    assert host.start(command, {}, log).wait(60) == 0, log.read_text()
    return log.read_text().strip()


@pytest.mark.e2e
@pytest.mark.machine
def test_a_cut_drops_the_packets_of_one_pair_only(tmp_path, hosts_or_skip):
    with network_of(3, tmp_path) as network:
        one, two, three = network.hosts

        def answer(host, other):
            return output_of(host, tmp_path, os.path.realpath(sys.executable), "-c", CONNECT, other.address)

        network.cut(one, [two])
        assert [answer(one, two), answer(two, one), answer(one, three)] == [NO_ANSWER, NO_ANSWER, REFUSED]
        network.mend(one)
        assert answer(one, two) == REFUSED


@pytest.mark.e2e
@pytest.mark.machine
def test_hosts_share_nothing_have_no_way_out_and_end_with_a_failure(tmp_path, hosts_or_skip):
    with pytest.raises(ZeroDivisionError), network_of(2, tmp_path) as network:
        one, two = network.hosts
        output_of(one, tmp_path, "touch", "/tmp/own", "/dev/shm/own")
        assert output_of(two, tmp_path, "sh", "-c", "find /tmp /dev/shm -mindepth 1; hostname") == "host1"
        assert "default" not in output_of(one, tmp_path, "ip", "route")
        sleeper = one.start(["sleep", "1234"], {}, tmp_path / "log")
        assert wait_until(lambda: "sleep 1234" in one.commands(), 30, 0.05) and "sleep 1234" not in two.commands()
        raise ZeroDivisionError
    assert sleeper.poll() is not None
    assert not any(os.path.exists(f"/proc/{host.network.pid}") for host in network.hosts)


def test_what_is_missing_is_named(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(shutil, "which", lambda program: None if program == "nft" else program)
    with pytest.raises(NoTestNetwork, match="need root and the package nftables"):
        check_machine()
