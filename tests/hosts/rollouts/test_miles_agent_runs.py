"""Miles' `train.py` trains an agent through its session server and its router, and loses a server during the episodes."""

import os

import httpx
import pytest
import torch
from experiment import QUICK
from framework_runs import LIMIT_S, PYTHON, running
from server_deaths import kill_a_server, pause_for_the_death
from test_miles_agents import TEMPLATE, TOOL
from token_checks import check_servers_refuse_strangers, finish_without_a_leak
from tokenizers import Tokenizer, decoders
from tokenizers.pre_tokenizers import ByteLevel, Sequence

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("miles")

#: The trainer starts from random weights, so grammars write the turns.
TURNS = [r'<tool_call>\{"name": "add", "arguments": \{"a": 2, "b": 40\}\}</tool_call>', r"It is 42\."]


async def agent(base_url, prompt, request_kwargs, **_):
    """It does not retry, and Miles would swallow its exception."""
    messages = [{"role": "user", "content": prompt}]
    async with httpx.AsyncClient(base_url=base_url, timeout=LIMIT_S) as client:
        for regex in TURNS:
            reply = await client.post(
                "/v1/chat/completions", json=dict(request_kwargs, messages=messages, tools=[TOOL], regex=regex)
            )
            messages.append(reply.raise_for_status().json()["choices"][0]["message"])
            for call in messages[-1].get("tool_calls") or []:
                await pause_for_the_death(os.environ["SAVED_ROLLOUTS"], int(base_url[-1], 16))
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": "42"})


async def reward(args, sample, **_):
    return float("t:42;a:It is 42." in sample.response)


def use_bytes(path):
    """Make each character of the tokenizer stand for a byte, as grammars require."""
    tokenizer = Tokenizer.from_file(str(path))
    tokenizer.pre_tokenizer = Sequence([ByteLevel(add_prefix_space=False, use_regex=False), tokenizer.pre_tokenizer])
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(path))


@pytest.mark.timeout(LIMIT_S + 60)
def test_all_episodes_get_their_reward_although_a_server_dies(tmp_path, monkeypatch):
    output, saved, log = tmp_path / "run", tmp_path / "rollouts", tmp_path / "log"
    monkeypatch.setenv("SAVED_ROLLOUTS", str(saved))
    job = make_job(tmp_path / "job", characters="".join(sorted(ByteLevel.alphabet())), chat_template=TEMPLATE)
    use_bytes(job / "hf/tokenizer.json")
    options = f"""--num-rollout 3 --num-trainer-cells 1 --rollout-python {PYTHON} --output-dir {output}
        --use-session-server --session-server-workers 1 --custom-agent-function-mode inline
        --custom-agent-function-path {__name__}.agent
        --custom-generate-function-path miles.rollout.generate_hub.agentic_tool_call.generate
        --custom-rm-path {__name__}.reward --rollout-max-response-len 100 {QUICK}
        --save-debug-rollout-data {saved}/{{rollout_id}}.pt --save {tmp_path}/checkpoints --save-interval 2"""
    with running(job, log, *options.split()) as run:
        check_servers_refuse_strangers(run, log, saved, output)
        kill_a_server(run, log, saved)
        finish_without_a_leak(run, log, output)
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
    for rollout in range(3):
        samples = torch.load(saved / f"{rollout}.pt", weights_only=False)["samples"]
        assert [(sample["status"], sample["reward"]) for sample in samples] == [("completed", 1.0)] * 16
