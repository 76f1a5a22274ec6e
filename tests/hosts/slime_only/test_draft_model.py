"""slime's weight updates reach SGLang's policy, and a draft model only if that is the policy's MTP head."""

from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pydantic
import pytest
import requests
import torch
from framework_modules import framework_module
from installed_framework import installed, start
from scripts import alone

from tests.chaos.testbed.job import options
from trainer_hooks.frameworks.slime_0_4.draft_model import target_only

pytestmark = pytest.mark.contract
UPDATES = {
    "tensor": ("UpdateWeightsFromTensorReqInput", [[""]]),
    "distributed": ("UpdateWeightsFromDistributedReqInput", [["name"], [torch.float32], [[1]], "group"]),
}


def updated_models(engine_class, source, monkeypatch):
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
    engine = engine_class(Namespace(), 0)
    engine.node_rank, engine.server_host, engine.server_port = 0, "127.0.0.1", 0
    getattr(engine, f"update_weights_from_{source}")(*arguments)
    return loaded


def test_only_the_policy_loads_an_update(monkeypatch):
    stock = framework_module("backends.sglang_utils.sglang_engine").SGLangEngine
    assert "draft" in updated_models(stock, "tensor", monkeypatch)
    for source in UPDATES:
        assert updated_models(target_only(stock), source, monkeypatch) == ["target"]


def is_protected(argv):
    assert not (error := start(argv).error), error
    manager = installed().adapter.targets.manager.get().__ray_actor_class__
    return any(base.__module__ == target_only.__module__ for base in manager.__mro__)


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
    assert alone(is_protected, options(dense, *more, generates=True)) == expected
