"""An agent that calls a tool, through Miles' own session server on our rollout server.

The servers run in the project's environment, as in `test_rollouts.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import multiprocessing
import string
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import torch
import transformers
from framework_modules import framework_module
from framework_runs import PYTHON

from megatron_rollout.distributed.ports import bind_socket
from tests.chaos.testbed.job import make_job, options
from tests.chaos.testbed.train_host import live_options, servers
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.router_fields import check_router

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
                numbers = json.loads(call["function"]["arguments"])
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": str(sum(numbers.values()))})
    return {"messages": len(messages)}


async def reward(args: Any, sample: Any, **_: Any) -> float:
    return float("42" in sample.response)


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
def session_server(args: Any, engines: Sequence[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start the session server and Miles' router as its rollout manager does. The router's first server is dead."""
    from trainer_hooks.frameworks.miles_0_1.servers import _replace_proxies

    starter = framework_module("ray.rollout.router_manager")
    for name in ("run_miles_router", "run_session_server"):
        monkeypatch.setattr(starter, name, getattr(starter, name))  # Restore it after the test.
    _replace_proxies(args)
    others = set(multiprocessing.active_children())
    try:
        host, port = args.sglang_router_ip, args.sglang_router_port = starter.start_router(args, force_new=True)
        with bind_socket("127.0.0.1") as dead:
            for engine in [f"http://127.0.0.1:{dead.getsockname()[1]}", *engines]:
                httpx.post(f"http://{host}:{port}/add_worker", params={"url": engine}).raise_for_status()
            check_router(args, SimpleNamespace(router_ip=host, router_port=port))
            starter.start_session_server(args)
            yield
    finally:
        for process in set(multiprocessing.active_children()) - others:
            process.kill()
            process.join()


@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(600)
def test_an_agent_calls_a_tool_and_its_session_is_one_sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job(tmp_path / "job", characters=string.printable, chat_template=TEMPLATE)
    tokens, logprobs = learn(job / "hf")
    agentic = f"""--use-session-server --custom-agent-function-path {__name__}.agent --custom-rm-path {__name__}.reward
        --custom-generate-function-path miles.rollout.generate_hub.agentic_tool_call.generate
        --use-miles-router --rollout-temperature 0 --rollout-max-response-len 100 --num-gpus-per-node 3"""
    argv = ["train.py", *options(job, *live_options(job), *agentic.split(), generates=True)]
    monkeypatch.setattr(sys, "argv", argv)
    args = framework_module("utils.arguments").parse_args(add_launcher_arguments)
    with servers(PYTHON, job / "hf") as engines, session_server(args, engines, monkeypatch):
        framework_module("utils.http_utils").init_http_client(args)
        common = framework_module("rollout.inference_rollout.inference_rollout_common")
        state = common.GenerateState(args)
        sample = framework_module("utils.types").Sample(index=0, prompt=CONVERSATION[0]["content"])
        sample = asyncio.run(common.generate_and_rm(state, sample, state.sampling_params))

    assert sample.status == sample.Status.COMPLETED and sample.reward == 1.0
    assert sample.metadata["messages"] == len(CONVERSATION)
    assert sample.tokens == tokens
    assert sample.metadata["tito_session_mismatch"] == []
    written = torch.tensor(sample.loss_mask, dtype=torch.bool)
    assert state.tokenizer.decode(torch.tensor(sample.tokens[-len(written) :])[~written]) == "t:42;a:"
    found, expected = torch.tensor(sample.rollout_log_probs), logprobs[-len(written) :]
    assert (found - expected)[written].abs().max() < 1e-4
