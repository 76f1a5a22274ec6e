"""Checked patches replace what exists and reject what is missing or changed."""

import asyncio
import inspect
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from megatron_rollout.patches import PatchError, patch, patched, require, wrapper_of


class Upstream:
    @staticmethod
    def step(model, optimizer, scale=1):
        return "original"


def test_patch_replaces_the_target_and_returns_the_original():
    owner, table = Upstream(), {"megatron": 1}
    assert patch(owner, "step", len, reason="Test.", params=("model", "scale")) is Upstream.step
    assert patch(table, "megatron", 2, reason="Test.") == 1
    assert owner.step is len and table == {"megatron": 2}


@pytest.mark.parametrize(
    ("owner", "name", "params", "message"),
    [
        (Upstream, "renamed", (), "Upstream.renamed does not exist"),
        ({}, "key", (), "key does not exist"),
        ("json.removed", "step", (), "json.removed cannot be imported"),
        (Upstream, "step", ("scheduler",), "expects .scheduler"),
        (Upstream, "step", ("optimizer", "model"), "takes .model, optimizer, scale"),
    ],
)
def test_missing_or_changed_target_is_rejected(owner, name, params, message):
    before = dict(vars(Upstream))
    with pytest.raises(PatchError, match=f"{message}.*Count steps"):
        patch(owner, name, None, reason="Count steps.", params=params)
    assert vars(Upstream) == before


@pytest.mark.parametrize("owner", [Upstream, type("Derived", (Upstream,), {}), Upstream()])
def test_temporary_patch_is_undone_after_an_error(owner):
    before = dict(vars(owner))
    with pytest.raises(KeyError), patched(owner, "step", None, reason="Test."):
        assert owner.step is None
        raise KeyError
    assert vars(owner) == before


def test_owner_can_be_an_import_path():
    assert require("json.decoder.JSONDecoder", "decode", reason="Test.", params=("s",)).__name__ == "decode"


def test_wrappers_of_a_method_nest_and_keep_its_signature():
    class Actor:
        def train(self, rollout_id, data=None):
            return [self, rollout_id]

        train.concurrency_group = "steps"  # Ray reads such attributes.

    signature = inspect.signature(Actor.train)
    for name in ("inner", "outer"):

        @wrapper_of(Actor, "train", params=("rollout_id", "data"))
        def named(original, actor, rollout_id, name=name):
            """Test."""
            return [*original(actor, rollout_id), name]

    actor = Actor()
    assert actor.train(3) == [actor, 3, "inner", "outer"]
    assert (inspect.signature(Actor.train), Actor.train.concurrency_group) == (signature, "steps")


def test_an_asynchronous_wrapper_stays_a_coroutine_function():
    owner = SimpleNamespace(sleep=asyncio.sleep)

    @wrapper_of(owner, "sleep")
    async def doubled(original, result):
        """Test."""
        return 2 * await original(0, result)

    assert inspect.iscoroutinefunction(owner.sleep) and asyncio.run(owner.sleep(4)) == 8


def test_a_wrapper_patches_the_name_that_a_version_has():
    def negated(original, text):
        """Negate the length."""
        return -original(text)

    for name in ("measure", "count"):
        owner = SimpleNamespace(**{name: len})
        wrapper_of(owner, ("measure", "count"))(negated)
        assert [function("abc") for function in vars(owner).values()] == [-3]
    with pytest.raises(PatchError, match="has neither size nor length.*Negate the length"):
        wrapper_of(owner, ("size", "length"))(negated)


def test_a_temporary_wrapper_ends_with_its_stack():
    owner = SimpleNamespace(measure=len)
    with ExitStack() as stack:
        wrapper_of(owner, "measure", until=stack)(lambda original, text: -original(text))
        assert owner.measure("abc") == -3
    assert owner.measure is len


def test_a_wrapper_gives_its_docstring_as_the_reason():
    with pytest.raises(PatchError, match="expects .scheduler.*Count steps") as raised:

        @wrapper_of(Upstream, "step", params=("scheduler",))
        def counted(original):
            """Count steps.

            These details are for the reader.
            """

    assert "details" not in str(raised.value) and Upstream.step(1, 2) == "original"
