"""When the supervisor takes a server out of the list of Miles v0.1.0, it leaves Miles' own replacement alone."""

from types import SimpleNamespace
from unittest import mock

from trainer_hooks.frameworks.miles_0_1.manager import _MilesLayout


def test_an_actor_that_miles_is_starting_keeps_its_state():
    starting, dead = (mock.Mock(is_allocated=True, actor_handle=name) for name in ("new", "old"))
    _MilesLayout().store(SimpleNamespace(all_engines=[starting, dead]), slice(0, 2), ["new", None])
    assert starting.method_calls == [] and dead.method_calls == [mock.call.mark_stopped()]
