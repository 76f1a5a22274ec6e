"""Checked patches replace what exists and reject what is missing or changed."""

import pytest

from megatron_rollout.patches import PatchError, patch, patched, require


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
