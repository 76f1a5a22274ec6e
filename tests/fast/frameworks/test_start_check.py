"""The driver asks the framework's router and its workers whether our servers have started."""

import sys
from argparse import Namespace
from types import ModuleType

import httpx
import pytest
from fake_framework import SLIME, faked

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.adapter import use_adapter
from trainer_hooks.frameworks.seam.targets import Feature, Target
from trainer_hooks.frameworks.slime import start_check
from trainer_hooks.frameworks.slime.framework_classes import replace_everywhere

OURS, SGLANG = httpx.Response(200, json={"backend": "megatron"}), httpx.Response(200, json={"version": "0.5.17"})


@pytest.fixture
def placement_group(monkeypatch):
    """Provide a framework's module, whose function another module has already imported under another name."""
    modules = {name: ModuleType(name) for name in ("fake", "fake.ray", "fake.ray.placement_group", "fake.script")}
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)

    def update_weights():
        return "updated"

    modules["fake.script"].update = modules["fake.ray.placement_group"].update_weights = update_weights
    monkeypatch.setattr(start_check, "_LISTED_S", 0.3)
    return modules["fake.ray.placement_group"]


def start(monkeypatch, replies, features=(Feature.ROLLOUTS,)):
    """Install the check for a router whose workers give these replies, and return it with the list of its requests."""
    requests, urls = [], [f"http://worker{number}:1" for number in range(len(replies))]

    def answer(request):
        requests.append(request)
        if request.url.host == "router":
            listed = {"workers": [{"url": f"{url}@0"} for url in urls]}
            return httpx.Response(200, json=listed) if request.url.path == "/workers" else httpx.Response(404)
        if (reply := replies[int(request.url.host.removeprefix("worker"))]) is None:
            raise httpx.ConnectError("refused")
        return reply

    client = httpx.Client
    monkeypatch.setattr(httpx, "Client", lambda **options: client(transport=httpx.MockTransport(answer)))
    args = Namespace(cell_start_timeout=1, sglang_router_ip="router", sglang_router_port=1, rollout_http_token="secret")
    module = sys.modules["fake.ray.placement_group"]
    row = Target(module.__name__, "update_weights" if hasattr(module, "update_weights") else "create_training_models")
    framework = faked(SLIME, package="fake", release="fake v0.9")
    check = start_check.StartCheck(Installed(use_adapter(framework)), args, features)
    check.install(row)
    return check, requests


def update():
    return sys.modules["fake.script"].update()


@pytest.mark.parametrize("replies", [[OURS], [None, OURS], [SGLANG, OURS]])
def test_one_server_of_ours_is_enough_and_is_asked_once(placement_group, monkeypatch, caplog, replies):
    check, requests = start(monkeypatch, replies)
    assert update() == "updated"
    asked = len(requests)
    assert update() == "updated" and len(requests) == asked
    check.warn_if_skipped()
    assert not caplog.records
    assert [request.headers.get("Authorization") for request in (requests[0], requests[-1])] == [None, "Bearer secret"]


@pytest.mark.parametrize("replies", [[SGLANG], [None, SGLANG], [httpx.Response(404)]])
def test_another_engine_ends_the_run(placement_group, monkeypatch, replies):
    start(monkeypatch, replies)
    with pytest.raises(ConfigError, match="this fake has started SGLang or another engine at http://worker.*fake v0.9"):
        update()


@pytest.mark.parametrize("replies", [[], [None], [httpx.Response(401)]])
def test_servers_that_the_driver_cannot_ask_get_a_warning(placement_group, monkeypatch, caplog, replies):
    start(monkeypatch, replies)
    assert update() == "updated" and "could not verify" in caplog.text


def test_a_script_that_bypasses_the_check_gets_a_warning(placement_group, monkeypatch, caplog):
    start(monkeypatch, [OURS])[0].warn_if_skipped()
    assert "could not verify" in caplog.text


def test_the_frameworks_own_train_group_ends_a_run_with_cells(placement_group, monkeypatch):
    del placement_group.update_weights
    placement_group.create_training_models = lambda: (type("RayTrainGroup", (), {})(), None)
    start(monkeypatch, [], features=[Feature.CELLS])
    with pytest.raises(ConfigError, match="its own RayTrainGroup instead of trainer cells"):
        placement_group.create_training_models()


def test_another_package_keeps_a_replaced_name(placement_group, monkeypatch):
    monkeypatch.setitem(sys.modules, "other", other := ModuleType("other"))
    other.update_weights = original = placement_group.update_weights
    replace_everywhere(placement_group, "update_weights", print)
    assert (sys.modules["fake.script"].update, placement_group.update_weights, other.update_weights) == (
        print,
        print,
        original,
    )
