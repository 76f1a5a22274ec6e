"""The event log on shared file systems: NFS that takes a lock away, and mounts without `flock` or a directory's `fsync`."""

import errno
import fcntl
import os
import random
import socket
import threading
import time
from types import SimpleNamespace

import pytest

from megatron_rollout.runtime.directories import set_aside
from trainer_hooks.events import heartbeat, lease
from trainer_hooks.events.log import EventLog, LogInUse, read_events


class Nfs:
    """Follows fcntl(2): a descriptor whose lock was lost fails until it is closed, and other clients can take that lock."""

    def __init__(self, monkeypatch):
        self.is_down = False
        self._locked, self._lost = set(), {}
        self._flock, self._close = fcntl.flock, os.close
        monkeypatch.setattr(fcntl, "flock", self._failing(self._lock))
        monkeypatch.setattr(os, "close", self._forget)
        for name in ("write", "fsync", "ftruncate"):
            monkeypatch.setattr(os, name, self._failing(getattr(os, name)))

    def lose_locks(self, number=errno.EIO):
        for fd in self._locked:
            self._flock(fd, fcntl.LOCK_UN)
            self._lost[fd] = number

    def _lock(self, fd, how):
        self._flock(fd, how)
        self._locked.add(fd)

    def _forget(self, fd):
        self._locked.discard(fd)
        self._close(fd)
        if number := self._lost.pop(fd, 0):
            raise OSError(number, os.strerror(number))

    def _failing(self, function):
        def call(fd, *more):
            if number := self._lost.get(fd, errno.EIO * self.is_down):
                raise OSError(number, os.strerror(number))
            return function(fd, *more)

        return call


@pytest.fixture
def nfs(monkeypatch):
    with monkeypatch.context() as patched:
        yield Nfs(patched)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "events.jsonl"


def writer(path, *texts):
    """Return a run's log with a durable event, followed by one that is not durable for each text."""
    log = EventLog(path, outlast_failures=True)
    log.append("run_finished", rollouts=0)
    note(log, *texts)
    return log


def note(log, *texts):
    for text in texts:
        log.append("fault_observed", fault=text)


def notes(path):
    return [event["fault"] for event in read_events(path) if event.kind == "fault_observed"]


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE])
def test_the_next_event_after_a_lost_lock_is_written_and_a_second_driver_is_refused(nfs, path, number):
    with writer(path, "before") as log:
        nfs.lose_locks(number)
        note(log, "after")
        assert notes(path) == ["before", "after"]
        with pytest.raises(LogInUse):
            EventLog(path)


@pytest.mark.parametrize("seed", range(20))
def test_no_event_is_lost_in_outages_that_drop_or_zero_what_was_not_synced(nfs, path, seed):
    rng = random.Random(seed)
    with writer(path) as log:
        synced = path.stat().st_size
        for number in range(40):
            if rng.random() < 0.2:
                nfs.lose_locks()
                nfs.is_down = True
                data = path.read_bytes()
                first, last = sorted(rng.randint(synced, len(data)) for _ in range(2))
                path.write_bytes(data[:first] + rng.choice([b"", bytes(last - first) + data[last:]]))
            nfs.is_down &= rng.random() < 0.6
            note(log, str(number))
            if rng.random() < 0.2:
                log.append("run_finished", rollouts=number)
                synced = synced if nfs.is_down else path.stat().st_size
            if not nfs.is_down and log.flush():
                assert notes(path) == list(map(str, range(number + 1)))
                with pytest.raises(LogInUse):
                    EventLog(path)
                synced = log._synced
        nfs.is_down = False
    assert notes(path) == list(map(str, range(40)))


def test_a_launch_that_only_reads_the_log_does_not_end_the_driver(nfs, path):
    with writer(path) as log:
        nfs.lose_locks()
        with EventLog(path):
            note(log, "kept")
            assert not log.flush() and notes(path) == []
        assert log.flush() and notes(path) == ["kept"]


@pytest.mark.parametrize("starts_over", [False, True])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_driver_that_was_replaced_ends_and_writes_nothing(nfs, path, starts_over, has_ended):
    with writer(path, "first") as old:
        nfs.lose_locks()
        if starts_over:
            set_aside(path)
        with writer(path) as new:
            if has_ended:
                new.close()
            before = path.read_bytes()
            assert old.flush(), "it has nothing left to write"
            for _ in range(2):
                with pytest.raises(LogInUse, match="another launch has taken over"):
                    note(old, "late")
            assert not old.flush()
            old.close()
            assert path.read_bytes() == before


@pytest.fixture(params=[errno.ENOSYS, errno.ENOTSUP, errno.ENOLCK], ids=errno.errorcode.get)
def no_flock(request, monkeypatch):
    def flock(*_):
        raise OSError(request.param, os.strerror(request.param))

    monkeypatch.setattr(fcntl, "flock", flock)
    monkeypatch.setattr(lease, "_RENEWAL_S", 0.01)


def test_without_flock_a_second_driver_is_refused_until_the_first_has_ended(no_flock, path):
    with writer(path, "first") as log:
        with pytest.raises(LogInUse):
            EventLog(path)
        note(log, "second")
    assert list(path.parent.iterdir()) == [path]
    writer(path, "third").close()
    assert notes(path) == ["first", "second", "third"]


def test_without_flock_a_silent_driver_is_replaced_and_then_writes_nothing(no_flock, path, monkeypatch):
    monkeypatch.setattr(lease, "_EXPIRY_S", 0.05)
    with monkeypatch.context() as stalled:
        stalled.setattr(lease.Lease, "_renew", lambda self: None)
        old = writer(path, "old")
    with old, writer(path, "new") as new:
        with pytest.raises(LogInUse, match="another launch has taken over"):
            note(old, "late")
        note(new, "last")
    assert notes(path) == ["old", "new", "last"]


def test_with_locks_local_to_a_node_a_driver_on_another_node_is_refused_until_it_ends(path, monkeypatch):
    monkeypatch.setattr(heartbeat, "_PERIOD_S", 0.2)
    names = SimpleNamespace(gethostname=lambda: "node-1")
    monkeypatch.setattr(heartbeat, "socket", names)
    writer(path, "first").close()  # Its lock does not reach this node.
    with path.open("a") as log:
        log.write("a line that is being written")
    beats, before = heartbeat.Heartbeat(path.parent), path.read_bytes()
    names.gethostname = lambda: "node-1" if threading.current_thread().name == "run-heartbeat" else "node-2"
    try:
        with pytest.raises(LogInUse, match="by a launch on node-1"):
            EventLog(path)
    finally:
        beats.stop()
    assert path.read_bytes() == before
    EventLog(path).close()


@pytest.mark.parametrize(
    ("node", "age_s", "waits"), [("other", 1, 1), ("other", 3600, 0), (socket.gethostname(), 1, 0), ("", 1, 0)]
)
def test_the_beat_of_a_killed_driver_refuses_no_resume(path, monkeypatch, node, age_s, waits):
    watched = []
    monkeypatch.setattr(heartbeat, "wait_until", lambda is_renewed, *_: watched.append(1) or is_renewed())
    (path.parent / "heartbeat").write_text(f"{time.time() - age_s} {node}\n")
    for _ in range(2):
        writer(path).close()
    assert len(watched) == waits and heartbeat.last_beat(path.parent) == pytest.approx(time.time() - age_s, abs=60)


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP, errno.EIO])
def test_a_directory_without_fsync_is_accepted_and_one_that_fails_is_not(path, monkeypatch, number):
    def fsync(fd):
        if os.path.isdir(fd):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)
    if number == errno.EIO:
        with pytest.raises(OSError, match="Input/output"):
            EventLog(path)
    else:
        writer(path, "written").close()
        assert notes(path) == ["written"]
