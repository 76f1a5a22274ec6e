"""Different NCCL versions or backends in the trainer and its servers are reported at the start of a run."""

import sys
from argparse import Namespace

import httpx
import pytest
import torch

from megatron_rollout import __version__
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.device import FORMER_NCCL, NEW_NCCL, nccl_backend, nccl_version
from trainer_hooks.frameworks.servers.command import check_backend
from trainer_hooks.frameworks.servers.nccl import check_nccl, dotted


@pytest.fixture(autouse=True)
def different_versions(monkeypatch):
    monkeypatch.setattr("megatron_rollout.runtime.device.nccl_version", lambda: 22705)
    answer = httpx.Response(200, json={"backend": "megatron", "nccl_version": 22809, "plugin_version": __version__})
    monkeypatch.setattr(httpx, "get", lambda *_, **__: answer)


def test_a_run_that_broadcasts_is_rejected():
    with pytest.raises(RuntimeError, match="NCCL 22705, .* has 22809.*--rollout-python"):
        check_backend("server", args=Namespace(colocate=False))


@pytest.mark.parametrize(("colocate", "transport"), [(True, "nccl"), (False, "disk")])
def test_a_run_that_can_work_gets_a_warning(caplog, colocate, transport):
    check_backend("server", args=Namespace(colocate=colocate, update_weight_transport=transport, num_trainer_cells=2))
    assert "NCCL 22705" in caplog.text
    assert ("servers of a dead cell" in caplog.text) == colocate


def test_another_backend_of_torch_is_rejected_although_the_versions_are_equal(monkeypatch):
    other = NEW_NCCL if nccl_backend() == FORMER_NCCL else FORMER_NCCL
    facts = {"backend": "megatron", "nccl_version": 22705, "nccl_backend": other, "plugin_version": __version__}
    monkeypatch.setattr(httpx, "get", lambda *_, **__: httpx.Response(200, json=facts))
    with pytest.raises(RuntimeError, match=f"the servers' has {other}.*release of torch"):
        check_backend("server", args=Namespace(colocate=False))
    facts["nccl_backend"] = nccl_backend()
    check_backend("server", args=Namespace(colocate=False))


def test_the_backend_is_that_of_the_release():
    assert nccl_backend() == (NEW_NCCL if torch.__version__ >= "2.15" else FORMER_NCCL)


@pytest.mark.e2e
def test_the_launcher_examines_the_servers_environment_before_it_starts_anything(monkeypatch):
    args = Namespace(rollout_python=sys.executable, colocate=False)
    message = f"NCCL 2.27.5 and --rollout-python has {dotted(nccl_version())}.* nvidia-nccl-cu1.==2.27.5"
    with pytest.raises(ConfigError, match=message):
        check_nccl(args)
    check_nccl(Namespace(rollout_python=sys.executable, colocate=True))
    check_nccl(Namespace(rollout_python="/only/on/other/nodes", colocate=False))
    monkeypatch.setattr("megatron_rollout.runtime.device.nccl_version", nccl_version)
    check_nccl(args)
    other = NEW_NCCL if nccl_backend() == FORMER_NCCL else FORMER_NCCL
    monkeypatch.setattr("megatron_rollout.runtime.device.nccl_backend", lambda: other)
    with pytest.raises(ConfigError, match=f"the NCCL backend {other} and the servers' has {nccl_backend()}"):
        check_nccl(args)
