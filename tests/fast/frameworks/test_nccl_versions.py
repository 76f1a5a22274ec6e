"""Different NCCL versions in the trainer and its servers are reported at the start of a run."""

from argparse import Namespace

import httpx
import pytest

from trainer_hooks.frameworks.servers.process import check_backend


@pytest.fixture(autouse=True)
def different_versions(monkeypatch):
    monkeypatch.setattr("megatron_rollout.device.nccl_version", lambda: 22705)
    answer = httpx.Response(200, json={"backend": "megatron", "nccl_version": 22809})
    monkeypatch.setattr(httpx, "get", lambda *_, **__: answer)


def test_a_run_that_broadcasts_is_rejected():
    with pytest.raises(RuntimeError, match="NCCL 22705, .* has 22809.*--rollout-python"):
        check_backend("server", args=Namespace(colocate=False))


@pytest.mark.parametrize(("colocate", "transport"), [(True, "nccl"), (False, "disk")])
def test_a_run_that_can_work_gets_a_warning(caplog, colocate, transport):
    check_backend("server", args=Namespace(colocate=colocate, update_weight_transport=transport, num_trainer_cells=2))
    assert "NCCL 22705" in caplog.text
    assert ("servers of a dead cell" in caplog.text) == colocate
