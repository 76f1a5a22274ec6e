"""slime's `train.py` trains the agent of `docs/recipes/tool_agent.py`, and loses a server in the middle of an episode."""

import itertools
import json
import string
import sys
from contextvars import ContextVar
from pathlib import Path

import pytest
import torch
import transformers
from framework_runs import LIMIT_S, PYTHON, running
from server_deaths import kill_a_server, pause_for_the_death
from starlette.applications import Starlette
from starlette.testclient import TestClient
from token_checks import check_servers_refuse_strangers, finish_without_a_leak

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.train_host import WORDS
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.view import dashboard
from trainer_hooks.view.feed import Feed

pytestmark = pytest.mark.only("slime")

sys.path.append(str(Path(__file__).parents[3] / "docs/recipes"))
HARD = WORDS[::2]
_INDEX = ContextVar("index")


async def generate(args, sample, sampling_params):
    """Run the recipe. In the second rollout, its tool waits for the death of a server."""
    import tool_agent

    tool = vars(tool_agent).setdefault("own_tool", tool_agent.call_tool)
    _INDEX.set(sample.index)

    async def slow_tool(*arguments):
        await pause_for_the_death(Path(args.save_debug_rollout_data).parent, _INDEX.get())
        return await tool(*arguments)

    tool_agent.call_tool = slow_tool
    return await tool_agent.generate(args, sample, sampling_params)


async def reward(args, sample):
    import tool_agent

    return await tool_agent.reward(args, sample)


def teach(checkpoint):
    """Teach the model to answer half of the words rightly at once, and the others after the tool's first result."""
    from tool_agent import TOOL_END, TOOL_START

    model = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
    tokenizer = transformers.AutoTokenizer.from_pretrained(checkpoint)
    wrong = f"0<eos>{TOOL_START}0% right{TOOL_END}"
    texts = [word + wrong * (word in HARD) + word[::-1] + "<eos>" for word in WORDS]
    batch = tokenizer(texts, padding=True, padding_side="right", return_tensors="pt")
    labels = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
    for row, word in zip(labels, WORDS, strict=True):
        row[: len(word)] = -100
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for _ in range(150):
        model(batch.input_ids, labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(checkpoint)


@pytest.mark.timeout(LIMIT_S + 60)
def test_right_answers_get_the_full_reward_although_a_server_dies(tmp_path):
    teach(make_job(tmp_path / "job", characters=string.printable) / "hf")
    output, saved, log = tmp_path / "run", tmp_path / "rollouts", tmp_path / "log"
    options = f"""--num-rollout 2 --num-trainer-cells 1 --rollout-python {PYTHON} --output-dir {output}
        --custom-generate-function-path {__name__}.generate --custom-rm-path {__name__}.reward
        --rollout-temperature 0.1 --rollout-max-response-len 96 --lr 1e-6
        --save-debug-rollout-data {saved}/{{rollout_id}}.pt --save {tmp_path}/checkpoints --save-interval 2"""
    with running(tmp_path / "job", log, *options.split()) as run:
        check_servers_refuse_strangers(run, log, saved, output)
        kill_a_server(run, log, saved)
        finish_without_a_leak(run, log, output)
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
    client = TestClient(Starlette(routes=dashboard.routes(Feed(output))))
    for rollout in range(2):
        samples = torch.load(saved / f"{rollout}.pt", weights_only=False)["samples"]
        shown = [json.loads(line) for line in client.get(f"/samples/{rollout}").text.splitlines()]
        assert len(samples) == 16
        assert {sample["prompt"] in HARD for sample in samples} == {False, True}
        for sample, line in zip(samples, shown, strict=True):
            calls = int(sample["prompt"] in HARD)
            assert (sample["reward"], sample["status"]) == (1.0, "completed"), sample["response"]
            assert [trained for trained, _ in itertools.groupby(sample["loss_mask"])] == [1, *[0, 1] * calls]
            assert len(sample["rollout_log_probs"]) == sample["response_length"]
            assert sample["response"].count("% right</tool>") == calls
            assert (line["response"], line["reward"]) == (sample["response"], sample["reward"])
            assert line["versions"] == [str(rollout + 1)]
