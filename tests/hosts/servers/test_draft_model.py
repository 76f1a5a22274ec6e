"""slime's weight updates reach SGLang's policy, and a draft model only if that is the policy's MTP head."""

import json
import pickle
from argparse import Namespace
from base64 import b64encode
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pydantic
import pytest
import requests
import sglang_servers
import torch
from environment import RELEASE
from framework_modules import framework_module
from installed_framework import installed, start
from safetensors.torch import load_file
from scripts import alone

from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.job import options
from tests.image.draft_checks import by_model
from trainer_hooks.frameworks.slime.servers.draft_model import target_only

pytestmark = pytest.mark.only("slime")
OWNERS = {"manager", "serving_cluster"}
UPDATES = {
    "tensor": ("UpdateWeightsFromTensorReqInput", [[""]]),
    "distributed": ("UpdateWeightsFromDistributedReqInput", [["name"], [torch.float32], [[1]], "group"]),
}


def client(engine_class, port, draft="/draft"):
    """Return slime's client of a server whose group in --sglang-config names the draft model."""
    args = Namespace(hf_checkpoint="/policy", sglang_speculative_draft_model_path=None, enable_mtp_training=False)
    engine = engine_class(args, 0, sglang_overrides={"speculative-draft-model-path": draft})
    engine.node_rank, engine.server_host, engine.server_port = 0, "127.0.0.1", port
    return engine


def updated_models(engine_class, source, monkeypatch, draft="/draft"):
    """Pass an update from slime's client through SGLang's request parser and scheduler, and name the models that load it."""
    from sglang.srt.managers import io_struct
    from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager

    loaded, (request_class, arguments) = [], UPDATES[source]

    def worker(name):
        def load(*_, **__):
            loaded.append(name)
            return True, ""

        updater = SimpleNamespace(update_weights_from_tensor=load, load_weights_from_distributed=load)
        runners = [(name, SimpleNamespace(weight_updater=updater))]
        return MagicMock(weight_update_runners=lambda: runners, **{f"update_weights_from_{source}": load})

    others = dict.fromkeys(
        ("tp_cpu_group", "memory_saver_adapter", "flush_cache", "is_fully_idle", "scheduler"), MagicMock()
    )
    scheduler = SchedulerWeightUpdaterManager(tp_worker=worker("target"), draft_worker=worker("draft"), **others)

    def post(url, json, **_):
        request = pydantic.TypeAdapter(getattr(io_struct, request_class)).validate_python(json)
        assert getattr(scheduler, url.rpartition("/")[2])(request).success
        return MagicMock()

    monkeypatch.setattr(requests, "post", post)
    monkeypatch.setattr(torch.distributed, "barrier", lambda group: None)
    getattr(client(engine_class, 0, draft), f"update_weights_from_{source}")(*arguments)
    return loaded


@pytest.mark.contract
def test_only_the_policy_loads_an_update(monkeypatch):
    stock = framework_module("backends.sglang_utils.sglang_engine").SGLangEngine
    assert "draft" in updated_models(stock, "tensor", monkeypatch)
    for source in UPDATES:
        assert updated_models(target_only(stock), source, monkeypatch) == ["target"]
    assert "draft" in updated_models(target_only(stock), "tensor", monkeypatch, draft=None), "an MTP head is updated"


def _load_from_bytes():
    """A pickled CPU tensor names this function of torch. Megatron's import replaces it with one that SGLang blocks."""


@pytest.mark.slow
def test_a_real_server_keeps_its_draft_model_through_two_updates(dense, tmp_path, monkeypatch):
    monkeypatch.setattr(_load_from_bytes, "__module__", "torch.storage")
    monkeypatch.setattr("torch.storage._load_from_bytes", _load_from_bytes)
    stock = framework_module("backends.sglang_utils.sglang_engine").SGLangEngine
    flags = f"""--speculative-algorithm STANDALONE --speculative-draft-model-path {dense}/hf --speculative-num-steps 1
        --speculative-eagle-topk 1 --speculative-num-draft-tokens 2"""
    port, log, weights = sglang_servers.free_port(), tmp_path / "log", load_file(dense / "hf/model.safetensors")
    process = sglang_servers.start(dense / "hf", log, port, *flags.split())

    def checksums_after(engine_class, shift):
        engine, tensors = client(engine_class, port), [(name, value + shift) for name, value in weights.items()]
        assert engine.update_weights_from_tensor([b64encode(pickle.dumps(tensors)).decode()])["success"]
        return checksums(engine)

    def checksums(engine):
        return by_model(engine.check_weights("checksum")["ranks"][0]["checksums"])

    try:
        wait_until(lambda: process.poll() is not None or "fired up" in log.read_text(), sglang_servers.START_S, 0.2)
        assert process.poll() is None, log.read_text()[-4000:]
        kept = [checksums(client(stock, port)), *(checksums_after(target_only(stock), shift) for shift in (1, 2))]
        assert len({one["policy"] for one in kept}) == 3 and len({one["draft"] for one in kept}) == 1
        if RELEASE == "slime-v0.4.0":  # In its SGLang, this kind of draft model fails on slime's own update.
            with pytest.raises(requests.ConnectionError):
                checksums_after(stock, 3)
            assert "'StandaloneWorkerV2' object has no attribute 'tp_rank'" in log.read_text()
        else:
            assert checksums_after(stock, 3)["draft"] != kept[0]["draft"], "slime alone overwrites it"
    finally:
        process.kill()
        process.wait()


def starts_protected_servers(argv, owner):
    assert not (error := start(argv).error), error
    actor = getattr(installed().adapter.targets, owner).get().__ray_actor_class__
    with patch.object(next(base for base in actor.__mro__ if base.__module__.startswith("slime.")), "__init__"):
        object.__new__(actor).__init__()
    return framework_module("backends.sglang_utils.sglang_engine").SGLangEngine.__module__ == target_only.__module__


def protected_by(argv):
    """Return those of slime's Ray actors that would start SGLang with weight updates for the policy only."""
    return {owner for owner in OWNERS if alone(starts_protected_servers, argv, owner)}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("{0} /drafter", True),
        ("{0} {1}/hf", False),
        ("{0} /head --enable-mtp-training --mtp-num-layers 1", False),
        ("", False),
    ],
)
def test_only_a_separate_draft_model_is_kept(dense, given, expected):
    more = given.format("--sglang-speculative-draft-model-path", dense).split()
    assert protected_by(options(dense, *more, generates=True)) == (OWNERS if expected else set())


@pytest.mark.parametrize("is_updated", [True, False])
def test_a_draft_model_of_a_server_group_is_kept_and_its_update_through_a_disk_refused(dense, tmp_path, is_updated):
    group = {"worker_type": "regular", "num_gpus": 1, "overrides": {"speculative_draft_model_path": "/drafter"}}
    model = {"name": "actor", "update_weights": is_updated, "server_groups": [group]}
    (file := tmp_path / "servers.yaml").write_text(json.dumps({"sglang": [model]}))
    argv = options(dense, "--sglang-config", str(file), "--rollout-num-gpus", "1", generates=True)
    assert protected_by(argv) == (OWNERS if is_updated else set())
    error = alone(start, [*argv, "--update-weight-transport", "disk", "--update-weight-disk-dir", str(tmp_path)]).error
    assert "into the draft model too" in error if is_updated else not error
