"""Whom a weight update leaves out if hosts cannot reach each other. Each letter is the host of a cell or a server."""

import itertools
from argparse import Namespace
from unittest.mock import MagicMock

import pytest
import ray

from trainer_hooks.cells import recovery_deadline
from trainer_hooks.cells.recovery_deadline import RecoveryTimeout
from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.slime.driver.weight_update import WeightUpdate
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineLost
from trainer_hooks.frameworks.slime.servers.control import RolloutServer


class Hosts:
    """Every member of a broadcast must reach every other. A server that is dropped stays away until `restart`."""

    def __init__(self, cells, servers, cuts, can_restart=True):
        self.cell_hosts, self.server_hosts, self.cuts = cells, servers, cuts.split()
        self.handles = [MagicMock() for _ in servers]
        self.failed_attempts = 0
        self.dropped = []
        self.cells = MagicMock(version=1, live=[Cell(index, state=State.READY) for index in range(len(cells))])
        self.cells.timeouts = CellTimeouts()
        self.cells.can_restart = lambda: can_restart
        self.pool = MagicMock(engines=self.engines, drop=self.drop, nodes_of=servers.__getitem__)
        for name in ("call", "command", "await_death", "has_lost_a_server"):
            getattr(self.pool, name).return_value = None
        args = Namespace(colocate=False, rollout_external=False, cross_cell_timeout=120, check_weights=False)
        args.pipeline_model_parallel_size = 1
        run = MagicMock(**{"history.version": 1})
        self.update = WeightUpdate(args, run, self.cells, self.pool, Pairing(1, False), lambda *sent: self.send(*sent))

    def engines(self):
        return [RolloutServer(n, handle, 1, n, has_failed=n in self.dropped) for n, handle in enumerate(self.handles)]

    def drop(self, number, error):
        self.handles[number] = None
        self.dropped.append(number)

    def restart(self):
        self.handles = [handle or MagicMock() for handle in self.handles]
        self.failed_attempts = 0

    def send(self, version, assigned):
        failed = {}
        for cell, own in assigned.items():
            hosts = {self.cell_hosts[cell.index], *(self.server_hosts[one.number] for one in own if one.handle)}
            if any(hosts.issuperset(cut) for cut in self.cuts):
                failed[cell.index] = EngineLost("timed out")
        self.failed_attempts += bool(failed)
        assert self.failed_attempts < 30
        return {}, failed


@pytest.fixture(autouse=True)
def no_ray(monkeypatch):
    monkeypatch.setattr(ray, "wait", lambda *_, **__: None)


def test_a_server_that_its_cell_cannot_reach_is_dropped_after_two_tries_each_time():
    hosts = Hosts(cells="AB", servers="BC", cuts="BC")
    for dropped in ([1], [1, 1]):
        hosts.update.send(0)
        assert (hosts.failed_attempts, hosts.dropped) == (2, dropped)
        hosts.restart()
    hosts.cells.mark_dead.assert_not_called()


def test_a_bad_server_that_always_returns_extends_the_recovery_timeout_only_twice(monkeypatch):
    """Each failed attempt takes 500 s, so the fifth one after the second drop exceeds 30 minutes."""
    hosts = Hosts(cells="AB", servers="BC", cuts="BC")
    hosts.pool.drop = lambda number, error: hosts.dropped.append(number)
    monkeypatch.setattr(recovery_deadline, "time", MagicMock(monotonic=lambda: 500.0 * hosts.failed_attempts))
    with pytest.raises(RecoveryTimeout, match="failed 5 times in 2000 s"):
        hosts.update.send(0)
    assert hosts.failed_attempts == 3 + 5


def test_an_update_that_keeps_failing_goes_on_for_four_more_hours_if_the_run_cannot_restart(monkeypatch):
    """Each failed attempt takes an hour, so the timeout is three hours, and the fifth after the second drop exceeds it."""
    hosts = Hosts(cells="AB", servers="BC", cuts="BC", can_restart=False)
    hosts.pool.drop = lambda number, error: hosts.dropped.append(number)
    monkeypatch.setattr(recovery_deadline, "time", MagicMock(monotonic=lambda: 3600.0 * hosts.failed_attempts))
    with pytest.raises(RecoveryTimeout):
        hosts.update.send(0)
    assert hosts.failed_attempts == 3 + 5 + 4


def test_attempts_at_an_update_that_cost_a_cell_do_not_use_up_the_recovery_timeout(monkeypatch):
    """Eight senders die one after the other, each after 500 s."""
    hosts = Hosts(cells="ABCDEFGHI", servers="S", cuts=" ".join(f"{host}S" for host in "ABCDEFGH"))
    send = hosts.send

    def send_and_die(version, assigned):
        checksums, failed = send(version, assigned)
        for cell in assigned:
            if cell.index in failed:
                cell.state = State.DEAD
        hosts.cells.live = [cell for cell in hosts.cells.live if cell.alive]
        return checksums, failed

    hosts.send = send_and_die
    monkeypatch.setattr(recovery_deadline, "time", MagicMock(monotonic=lambda: 500.0 * hosts.failed_attempts))
    hosts.update.send(0)
    assert (hosts.failed_attempts, hosts.update.version) == (8, 2)


@pytest.mark.parametrize(("servers", "dropped"), [("CD", [0]), ("CDCDCD", [])])
def test_a_cell_that_reaches_no_server_stops_sending(servers, dropped):
    hosts = Hosts(cells="AB", servers=servers, cuts="AC AD")
    hosts.update.send(0)
    hosts.restart()
    hosts.update.send(1)
    assert (hosts.failed_attempts, hosts.dropped) == (0, dropped)
    hosts.cells.mark_dead.assert_not_called()


@pytest.mark.parametrize("cells", ["A", "AB", "AAB"])
def test_any_single_cut_costs_no_cell_and_at_most_one_server(cells):
    for cut in map("".join, itertools.combinations("ABCDEF", 2)):
        hosts = Hosts(cells, "CDEF", cut)
        hosts.update.send(0)
        assert len(hosts.dropped) <= 1 and hosts.failed_attempts <= 6, cut
        hosts.cells.mark_dead.assert_not_called()


def test_the_run_restarts_if_no_live_server_can_be_updated():
    hosts = Hosts(cells="AB", servers="CD", cuts="AC BC")
    hosts.drop(1, None)
    with pytest.raises(NoLiveEngines, match="no server accepts the weights.* Most failures: rollout server 0"):
        hosts.update.send(0)


@pytest.mark.parametrize("connected", "ABCDEF")
def test_the_only_cell_that_reaches_the_server_is_found_and_keeps_sending(connected):
    cuts = " ".join(f"{host}S" for host in "ABCDEF" if host != connected)
    hosts = Hosts("ABCDEF", "S", cuts)
    hosts.update.send(0)
    hosts.restart()
    hosts.update.send(1)
    assert (hosts.failed_attempts, hosts.dropped) == (0, [])
    hosts.cells.mark_dead.assert_not_called()


@pytest.mark.parametrize(("attempt_s", "attempts", "error"), [(1, 7, NoLiveEngines), (500, 4, RecoveryTimeout)])
def test_the_search_for_a_sender_ends_with_the_last_cell_or_the_recovery_timeout(
    monkeypatch, attempt_s, attempts, error
):
    hosts = Hosts("ABCDEF", "S", "AS BS CS DS ES FS")
    monkeypatch.setattr(recovery_deadline, "time", MagicMock(monotonic=lambda: attempt_s * hosts.failed_attempts))
    with pytest.raises(error):
        hosts.update.send(0)
    assert hosts.failed_attempts == attempts


@pytest.mark.parametrize("replacement", [None, MagicMock()], ids=["dead", "replaced"])
def test_only_the_cell_that_sends_to_a_dead_server_is_interrupted_until_its_try_ends(replacement):
    hosts = Hosts(cells="AB", servers="CD", cuts="")
    for cell in hosts.cells.live:
        cell.actors = [MagicMock()]

    def send(*_):
        hosts.pool.on_outage()
        hosts.handles[1] = replacement
        hosts.pool.on_outage()
        hosts.pool.on_outage()
        return {}, {}

    hosts.send = send
    hosts.update.send(0)
    hosts.handles[0] = None
    hosts.pool.on_outage()
    assert [cell.actors[0].abort_update.remote.call_count for cell in hosts.cells.live] == [0, 2]


def test_a_cell_keeps_sending_once_the_server_that_broke_its_group_is_stopped():
    """The first cell reaches no server, and one server cannot join a broadcast with the others."""
    hosts = Hosts(cells="AB", servers="CCD", cuts="AC AD CD")
    hosts.update.send(0)
    assert hosts.dropped == [2] and hosts.failed_attempts <= 5
    hosts.failed_attempts = 0
    hosts.update.send(1)
    assert hosts.failed_attempts == 0


@pytest.mark.parametrize("servers", ["CCCCDDDD", "CCCDDDDD", "CDDDDDDD", "CDCDCDCC"])
def test_a_cut_between_two_nodes_of_servers_costs_the_smaller_one_and_two_attempts(servers):
    hosts = Hosts(cells="A", servers=servers, cuts="CD")
    hosts.update.send(0)
    assert len({servers[number] for number in hosts.dropped}) == 1
    assert (len(hosts.dropped), hosts.failed_attempts) == (min(map(servers.count, "CD")), 2)


@pytest.mark.parametrize("isolated", "CDEFGH")
def test_a_node_that_is_cut_from_any_others_costs_at_most_one_of_them(isolated):
    others = "CDEFGH".replace(isolated, "")
    for peers in itertools.chain(*(itertools.combinations(others, count) for count in (1, 2, 3, 5))):
        hosts = Hosts("A", "CCDDEEFFGGHH", " ".join(isolated + peer for peer in peers))
        hosts.update.send(0)
        assert len(hosts.dropped) <= 4 and hosts.failed_attempts <= 9, peers


@pytest.mark.parametrize("servers", ["CCC", "CCCDD", "DDDDCCC"])
def test_two_servers_that_clash_on_one_node_cost_only_one_of_them(servers):
    hosts = Hosts(cells="A", servers=servers, cuts="xy")
    hosts.server_hosts = servers.replace("CC", "xy")
    hosts.update.send(0)
    assert hosts.dropped == [hosts.server_hosts.index("y")]
