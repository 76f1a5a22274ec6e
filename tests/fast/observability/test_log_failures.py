"""A run's event log outlasts a failing disk."""

import os
import random

import pytest

from trainer_hooks.events.log import EventLog, read_events


@pytest.mark.parametrize("seed", range(20))
def test_the_file_is_always_a_prefix_and_complete_after_the_failures(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    write = os.write
    synced = 0

    def failing_write(fd, data):
        if fd != log._fd:  # Another test's thread is writing.
            return write(fd, data)
        if rng.random() < 0.3:
            write(fd, data[: rng.randrange(len(data))])
            raise OSError(28, "No space left on device")
        return write(fd, data[: rng.randint(1, 2 * len(data))])

    def failing_fsync(fd):
        nonlocal synced
        if fd != log._fd:
            return
        if rng.random() < 0.3:
            os.ftruncate(fd, synced)  # The kernel may drop what it could not write.
            raise OSError(122, "Disk quota exceeded")
        synced = os.fstat(fd).st_size

    with EventLog(tmp_path / "log", outlast_failures=True) as log:
        with monkeypatch.context() as failures:
            failures.setattr(os, "write", failing_write)
            failures.setattr(os, "fsync", failing_fsync)
            for number in range(30):
                if rng.random() < 0.5:
                    log.append("run_finished", rollouts=number)  # This kind is durable.
                else:
                    log.append("fault_observed", fault=str(number))
                written = [event.seq for event in read_events(log.path)]
                assert written == list(range(len(written)))
        assert log.flush()
        assert len(read_events(log.path)) == 30
