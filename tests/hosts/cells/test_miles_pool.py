"""The driver learns from Miles' worker manager that a cell has gone, and from the failed call why."""

from types import SimpleNamespace

import pytest

from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.frameworks.miles import workers

pytestmark = pytest.mark.only("miles")


@pytest.fixture
def pool(monkeypatch):
    """Return a pool whose only cell was ready, and has just been stopped by Miles."""
    info = SimpleNamespace(workers_hash="first", worker_names=["rank"], alive=True)
    monkeypatch.setattr(workers, "ask_manager", lambda *_, **__: {"cell": info})
    monkeypatch.setattr(workers, "workers_of", lambda _: {"rank": []})
    (pool := workers.Pool(name="actor")).look()
    pool.set_ready(pool.cells["cell"])
    vars(info).update(workers_hash="none", worker_names=[], alive=False)
    return pool


def test_a_look_before_the_call_has_failed_does_not_turn_an_exception_into_an_exit(pool):
    pool.look(awaits_cause=True)
    pool.look(cause=(cause := DeathCause(DeathKind.EXCEPTION, "ValueError")))
    assert not pool.ready and pool.last_death is cause


def test_a_call_that_never_fails_does_not_keep_the_cell_alive(pool, monkeypatch):
    pool.look(awaits_cause=True)
    monkeypatch.setattr(workers, "_CAUSE_S", 0.0)
    pool.look(awaits_cause=True)
    assert not pool.ready and pool.last_death is workers.EXITED
