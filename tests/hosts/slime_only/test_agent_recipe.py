"""slime's `train.py` trains the agent of `docs/recipes/tool_agent.py`, and loses a server in the middle of an episode."""

import asyncio
import itertools
import json
import sys
import time
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, PYTHON, running, wait_until
from starlette.applications import Starlette
from starlette.testclient import TestClient
from test_rollouts import servers

from trainer_hooks import view
from trainer_hooks.audit import audit
from trainer_hooks.log import read_events

sys.path.append(str(Path(__file__).parents[3] / "docs/recipes"))


async def generate(args, sample, sampling_params):
    """Run the recipe. In the second rollout, its tool takes until the test has killed a server."""
    import tool_agent

    saved = Path(args.save_debug_rollout_data).parent
    tool = vars(tool_agent).setdefault("own_tool", tool_agent.call_tool)

    async def slow_tool(*arguments):
        while (saved / "0.pt").exists() and not (saved / "killed").exists():
            (saved / "in-tool").touch()
            await asyncio.sleep(0.05)
        return await tool(*arguments)

    tool_agent.call_tool = slow_tool
    return await tool_agent.generate(args, sample, sampling_params)


async def reward(args, sample):
    import tool_agent

    return await tool_agent.reward(args, sample)


@pytest.mark.only("slime")
@pytest.mark.timeout(LIMIT_S + 60)
def test_episodes_outlive_a_server_and_reach_the_dashboard(tmp_path):
    output, saved, log = tmp_path / "run", tmp_path / "rollouts", tmp_path / "log"
    options = f"""--num-rollout 2 --num-trainer-cells 1 --rollout-python {PYTHON} --output-dir {output}
        --custom-generate-function-path {__name__}.generate --custom-rm-path {__name__}.reward
        --rollout-max-response-len 96 --save-debug-rollout-data {saved}/{{rollout_id}}.pt"""
    with running(tmp_path / "job", log, *options.split()) as run:
        wait_until((saved / "in-tool").exists, run, log, time.monotonic() + LIMIT_S)
        servers()[0].kill()
        (saved / "killed").touch()
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert [event["side"] for event in events if event.kind == "cell_dead"] == ["rollout"]
    dashboard = TestClient(Starlette(routes=view.routes(output)))
    assert dashboard.get("/samples").json() == [1, 0]
    for rollout in range(2):
        samples = torch.load(saved / f"{rollout}.pt", weights_only=False)["samples"]
        shown = [json.loads(line) for line in dashboard.get(f"/samples/{rollout}").text.splitlines()]
        assert len(samples) == 16
        assert sum(sample["prefix_cache_info"]["cached_tokens"] for sample in samples) > 0
        for sample, line in zip(samples, shown, strict=True):
            assert [trained for trained, _ in itertools.groupby(sample["loss_mask"])] == [1, 0, 1, 0, 1]
            assert len(sample["rollout_log_probs"]) == sample["response_length"]
            assert sample["response"].count("% right</tool>") == 2
            assert (line["response"], line["reward"]) == (sample["response"], sample["reward"])
            assert line["versions"] == [str(rollout + 1)]
