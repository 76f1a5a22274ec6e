"""The same requests go to a real SGLang, to our server and to the stand-ins. `api_differences.py` lists all that differs."""

import asyncio
import contextlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import api_requests
import fake_rollouts
import httpx
import pytest
import sglang_servers
from api_differences import DIFFERENCES, STAND_INS
from api_requests import CONTEXT, answer, differences, generate, limits, outcome
from framework_runs import PYTHON

from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

sys.path.append(str(Path(__file__).parents[2] / "fast/support"))
import stand_in_server  # noqa: E402

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(900)]


@contextlib.contextmanager
def both_servers(directory, template, generation_config):
    """Yield clients of SGLang and of our server, with the same weights."""
    characters = "abcdefghijklmnopqrstuvwxyz0123456789 "
    model = make_checkpoint(
        directory / "model", characters=characters, tied=False, max_positions=CONTEXT, chat_template=template
    )
    (model / "generation_config.json").write_text(json.dumps(generation_config))
    tokenizer = model / "tokenizer_config.json"  # SGLang's /tokenize fails with transformers' default limit.
    tokenizer.write_text(json.dumps(json.loads(tokenizer.read_text()) | {"model_max_length": CONTEXT}))
    command = [PYTHON, "-m", "megatron_rollout.serve", "--model-path", model, "--rollout-kv-cache-gb", "0.01"]
    with contextlib.ExitStack() as stack:
        ours = stack.enter_context(subprocess.Popen([*command, "--end-with-parent"], stdout=subprocess.PIPE, text=True))
        stack.callback(ours.kill)
        urls = stack.enter_context(sglang_servers.serving(model, directory / "log")), ours.stdout.readline().strip()
        options = dict(trust_env=False, timeout=120, headers={"Connection": "close"})  # SGLang resets one after a 500.
        yield [stack.enter_context(httpx.Client(base_url=url, **options)) for url in urls]


def answers(http, requests):
    return {name: answer(http, name, *request) for name, request in requests.items()}


@pytest.fixture(scope="module")
def replies(tmp_path_factory):
    """Those of SGLang and ours, by the request's name. The chats also go to a second model."""
    with both_servers(tmp_path_factory.mktemp("text"), api_requests.TEXT, {}) as clients, ThreadPoolExecutor() as pool:
        greedy = answer(clients[0], "", *generate())["body"]
        assert len(greedy["text"]) == len(greedy["output_ids"]) == 4, "the stop strings need one character per token"
        requests = api_requests.all_requests(greedy["output_ids"], greedy["text"])
        found = list(pool.map(answers, clients, [requests] * 2))
    defaults = {"do_sample": True, "top_k": 1}
    with both_servers(tmp_path_factory.mktemp("parts"), api_requests.PARTS, defaults) as clients:
        requests = {f"{name}, with parts and defaults": request for name, request in api_requests.chats()}
        return [first | answers(http, requests) for first, http in zip(found, clients, strict=True)]


def check(listed, theirs, ours):
    """Assert that `listed` explains each difference, and that each of its entries for such requests has occurred."""
    found = [(name, *one) for name in ours for one in differences(theirs[name], ours[name])]
    assert [one for one in found if not any(entry.covers(*one[:2]) for entry in listed)] == []
    unseen = [entry for entry in listed if entry.requests and not any(entry.covers(*one[:2]) for one in found)]
    assert unseen == []


def test_our_server_differs_only_as_listed(replies):
    import api_tool_calls  # Its import of SGLang would slow down every collection.

    readers = api_tool_calls.read_by_sglang, api_tool_calls.read_by_us
    check(DIFFERENCES, *(found | api_tool_calls.readings(read) for found, read in zip(replies, readers, strict=True)))


def test_only_sglang_takes_a_chats_defaults_from_the_checkpoint(replies):
    """They make it greedy, whereas the listed difference could also come from the random generators."""
    names = [f"chat: {name}, with parts and defaults" for name in ("plain", "no sampling fields")]
    texts = [{server[name]["body"]["choices"][0]["message"]["content"] for name in names} for server in replies]
    assert list(map(len, texts)) == [1, 2]


def test_the_stand_in_of_compare_differs_only_as_listed(replies):
    server = stand_in_server.StandIn(context=CONTEXT)
    with server.serving(), httpx.Client(base_url=server.url, trust_env=False) as http:
        found = answers(http, dict(limits(stand_in_server.END)))
    check(STAND_INS, *({name: outcome(one[name]) for name in found} for one in (replies[0], found)))


@pytest.mark.parametrize("backend", ["sglang", "megatron"])
def test_the_stand_in_of_rollouts_differs_only_as_listed(replies, monkeypatch, backend):
    """It stands for either server."""
    servers, script = fake_rollouts.Servers(backend), []
    servers.context = CONTEXT
    monkeypatch.setattr(fake_rollouts, "response_of", lambda *_: script.pop())

    def send(request):
        body = json.loads(request.content)
        params = body["sampling_params"]
        script[:] = [b"a" * (len(body["input_ids"]) - 3) + (fake_rollouts.END if "logit_bias" in params else b"a" * 99)]
        params |= {"sampling_seed": 0, "stop": None, "skip_special_tokens": True}  # The frameworks always send these.
        return asyncio.run(servers.answer(httpx.Request("POST", request.url, json=body)))

    with httpx.Client(base_url="http://127.0.0.1:3", transport=httpx.MockTransport(send)) as http:
        found = answers(http, dict(limits()))
    real = replies[backend == "megatron"]
    check(STAND_INS, *({name: outcome(one[name]) for name in found} for one in (real, found)))
