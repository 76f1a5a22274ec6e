"""An agent that calls a tool, through Miles' own session server on our rollout server.

The servers run in the project's environment, as in `test_rollouts.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import string
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import torch
import transformers
import uvicorn
from framework_modules import framework_module
from framework_runs import PYTHON
from miles_configs import configuration

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.train_host import servers

pytestmark = [pytest.mark.only("miles"), pytest.mark.timeout(600)]
TOOL = {
    "type": "function",
    "function": {
        "name": "add",
        "parameters": {"type": "object", "properties": {name: {"type": "integer"} for name in "ab"}},
    },
}
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 2, "b": 40}}}
CONVERSATION: list[dict[str, Any]] = [
    {"role": "user", "content": "2+40?"},
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "42"},
    {"role": "assistant", "content": "It is 42."},
]
TEMPLATE = """
{%- for message in messages -%}
    {%- if message.role == "assistant" -%}
        {{ "a:" + message.content }}
        {%- for call in message.tool_calls or [] -%}
            <tool_call>{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}</tool_call>
        {%- endfor -%}
        {{ "<eos>" }}
    {%- else -%}
        {{ message.role[0] + ":" + message.content + ";" }}
    {%- endif -%}
{%- endfor -%}
{{ "a:" if add_generation_prompt else "" }}"""


def between_turns() -> None:
    """Do nothing, unless a test replaces this."""


async def agent(base_url: str, prompt: str, request_kwargs: dict[str, Any], **_: Any) -> dict[str, Any]:
    """Run the agent, with the signature that --custom-agent-function-path requires."""
    messages: list[dict[str, Any]] = [{"role": "user", "content": prompt}]
    async with httpx.AsyncClient(base_url=base_url, timeout=120) as client:
        while messages[-1]["role"] != "assistant" or messages[-1].get("tool_calls"):
            request = {"messages": messages, "tools": [TOOL], **request_kwargs}
            answer = await client.post("/v1/chat/completions", json=request)
            assert answer.status_code == 200, answer.text
            messages.append(answer.json()["choices"][0]["message"])
            for call in messages[-1].get("tool_calls") or []:
                between_turns()
                numbers = json.loads(call["function"]["arguments"])
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": str(sum(numbers.values()))})
    return {"messages": len(messages)}


async def reward(args: Any, sample: Any, **_: Any) -> object:
    """The second version of sessions passes a list of samples."""
    return [await reward(args, each) for each in sample] if isinstance(sample, list) else float("42" in sample.response)


def learn(checkpoint: Path) -> tuple[list[int], torch.Tensor]:
    """Overfit the model to the conversation, and return its tokens and their logprobs from the second on."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(checkpoint)
    tokens = tokenizer.encode(tokenizer.apply_chat_template(CONVERSATION, tokenize=False), add_special_tokens=False)
    model = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    inputs = torch.tensor([tokens])
    for _ in range(1000):
        logprobs = model(inputs).logits[0, :-1].log_softmax(-1).gather(-1, inputs[0, 1:, None])[:, 0]
        if logprobs.min() > -0.1:
            model.save_pretrained(checkpoint)
            return tokens, logprobs.detach()
        optimizer.zero_grad()
        (-logprobs.mean()).backward()
        optimizer.step()
    raise AssertionError(f"the model did not learn {len(tokens)} tokens")


@contextlib.contextmanager
def served(app: Any) -> Iterator[str]:
    """Run one of Miles' apps in a thread, and yield its address."""
    with bind_socket("127.0.0.1") as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_level="critical"))
        threading.Thread(target=server.run, args=([listener],), daemon=True).start()
        assert wait_until(lambda: server.started, 60, 0.01)
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        server.should_exit = True


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    """Start a server that knows the conversation, behind our version of Miles' router. Its first server is dead."""
    from trainer_hooks.frameworks.miles.rollouts.retrying_router import FailoverRouter

    job = make_job(tmp_path_factory.mktemp("job"), characters=string.printable, chat_template=TEMPLATE)
    tokens, logprobs = learn(job / "hf")
    config = configuration(
        job,
        f"""--use-session-server --custom-agent-function-path {__name__}.agent --custom-rm-path {__name__}.reward
        --custom-generate-function-path miles.rollout.generate_hub.agentic_tool_call.generate
        --custom-agent-function-mode inline --rollout-temperature 0 --rollout-max-response-len 100""",
    )
    assert config.router == "miles", "the released sglang-router drops the fields of sessions"
    router_config = framework_module("router.config").compute_miles_router_config(config, host="127.0.0.1", port=0)
    router = FailoverRouter(router_config)
    with servers(PYTHON, job / "hf") as (url, *_), served(router.app) as address, bind_socket("127.0.0.1") as dead:
        router._add_worker_url(f"http://127.0.0.1:{dead.getsockname()[1]}")
        yield SimpleNamespace(
            config=config, router=router, address=address, server=url, tokens=tokens, logprobs=logprobs
        )


def episode(stack: SimpleNamespace, version: object = True) -> Any:
    """Run the agent through a new session server, and return its sample."""
    stack.router._add_worker_url(stack.server)
    config = stack.config.model_copy(update={"use_session_server": version})
    place = dict(host="127.0.0.1", port=0, instance_id=None, backend_url=f"http://{stack.address}")
    options = framework_module("rollout.session.config").compute_session_server_config(config, **place)
    common = framework_module("rollout.inference_rollout.inference_rollout_common")
    with served(framework_module("rollout.session.server").SessionServer(options).app) as address:
        instance = framework_module("rollout.session.types").SessionServerInstance(addr=address)
        config = config.model_copy(update={"session_server_instances": [instance]})
        executor = framework_module("ray.rollout.rollout_executor")
        state = common.GenerateState(executor._compute_rollout_function_config(config, config.rollout_function_path))
        sample = framework_module("utils.types").Sample(index=0, prompt=CONVERSATION[0]["content"])
        result = asyncio.run(common.generate_and_rm(state, sample, state.sampling_params))
    return result[0] if version == "v2" else result


def test_an_agent_calls_a_tool_and_its_session_is_one_sample(stack: SimpleNamespace) -> None:
    sample = episode(stack)
    assert sample.status == sample.Status.COMPLETED and sample.reward == 1.0
    assert sample.metadata["messages"] == len(CONVERSATION)
    assert sample.tokens == stack.tokens
    assert sample.metadata["tito_session_mismatch"] == []
    written = torch.tensor(sample.loss_mask, dtype=torch.bool)
    tokenizer = transformers.AutoTokenizer.from_pretrained(stack.config.hf_checkpoint)
    assert tokenizer.decode(torch.tensor(sample.tokens[-len(written) :])[~written]) == "t:42;a:"
    found, expected = torch.tensor(sample.rollout_log_probs), stack.logprobs[-len(written) :]
    assert (found - expected)[written].abs().max() < 1e-4


@pytest.mark.parametrize("version", [True, "v2"])
def test_an_episode_that_loses_its_servers_waits_or_is_aborted(
    stack: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, version: object
) -> None:
    from trainer_hooks.frameworks.miles.rollouts import retrying_sessions

    def lose_for_a_while() -> None:
        stack.router._remove_worker_url(stack.server)
        threading.Timer(1.5, stack.router._add_worker_url, [stack.server]).start()

    monkeypatch.setattr(sys.modules[__name__], "between_turns", lambda: stack.router._remove_worker_url(stack.server))
    alone = episode(stack, version)
    assert alone.status != alone.Status.ABORTED and len(alone.tokens) < len(stack.tokens), "Miles trains half of it"
    with contextlib.ExitStack() as patches:
        retrying_sessions.repeat_failed_turns(patches)
        with monkeypatch.context() as impatient:
            impatient.setattr(retrying_sessions, "_NO_SERVER_S", 0.5)
            assert episode(stack, version).status == alone.Status.ABORTED
        monkeypatch.setattr(sys.modules[__name__], "between_turns", lose_for_a_while)
        assert episode(stack, version).tokens == stack.tokens


def test_a_server_that_is_removed_from_the_router_loses_its_requests_to_another(stack: SimpleNamespace) -> None:
    stack.router._remove_worker_url(stack.server)
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as pool:  # It is like a lost node.
        silent.settimeout(60)
        stack.router._add_worker_url(url := f"http://127.0.0.1:{silent.getsockname()[1]}")
        reply = pool.submit(httpx.get, f"http://{stack.address}/model_info", timeout=60, trust_env=False)
        with silent.accept()[0]:
            stack.router._add_worker_url(stack.server)
            stack.router._remove_worker_url(url)
            assert reply.result().is_success
