"""Unpatched slime trains on servers that were started by hand."""

import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, running, versions
from moe_job import make_moe_job

pytestmark = pytest.mark.only("slime")


@pytest.mark.timeout(LIMIT_S + 60)
def test_slime_accepts_external_servers_with_routing_replay(tmp_path):
    make_moe_job(tmp_path / "job", rollouts=0)
    options = f"""--servers --no-launcher --num-rollout 2 --rollout-python {PYTHON} --use-rollout-routing-replay
        --save-debug-rollout-data {tmp_path}/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    for rollout in range(2):
        for sample in torch.load(tmp_path / f"{rollout}.pt", weights_only=False)["samples"]:
            assert versions(sample) == {str(rollout + 1)}
            assert tuple(sample["rollout_routed_experts"].shape) == (len(sample["tokens"]) - 1, 2, 2)


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_S + 60)
def test_the_launcher_sends_the_admin_token_to_external_servers(tmp_path, monkeypatch):
    monkeypatch.setenv("MEGATRON_ROLLOUT_ADMIN_TOKEN", "chosen")
    options = f"""--servers --rollout-backend megatron --num-rollout 1 --rollout-python {PYTHON}
        --save-debug-rollout-data {tmp_path}/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log := tmp_path / "log", *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert all(versions(sample) == {"1"} for sample in torch.load(tmp_path / "0.pt", weights_only=False)["samples"])
