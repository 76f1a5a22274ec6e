"""In a browser, the dashboard that a real run of the built-in trainer serves through --control-port."""

import json

import pytest
from dist_utils import wait_for

from tests.chaos.trials import RUN, TrainerRun
from trainer_hooks.events.log import read_events
from trainer_hooks.report.run_report import run_page

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
LIMIT_S = 600
# The only trainer cell dies in rollout 3, and the run returns to the checkpoint of rollout 1.
OPTIONS = """--num-trainer-cells 1 --num-rollout-cells 1 --num-rollout 100000 --save-interval 2 --control-port 0
    --inject-fault before_vote:SIGKILL:trainer:0@3"""


def test_a_live_run_rolls_back_and_is_stopped(tmp_path, browser, view):
    with TrainerRun(tmp_path, [*RUN.split(), *OPTIONS.split()]) as run:
        wait_for(lambda: (tmp_path / "control.json").exists() or run.process.poll() is not None, LIMIT_S)
        control = json.loads((tmp_path / "control.json").read_text())
        browser.open(control["url"])
        assert "Samples need the run's token" in browser.text("#samples-note")
        browser.run(f"timing.pause = 200; location.hash = '{control['token']}'")
        browser.wait_for_text("#found", "32 samples of rollout", LIMIT_S)
        browser.wait("feed.state.rollouts > 5 && feed.audit.steps > 12", LIMIT_S)
        assert browser.text("#state") == "running" and "The audit is clean so far" in browser.text("#audit")
        assert "trainer cells ready 1 of 1 servers ready 1 of 1" in browser.text("#facts")
        failure = browser.text("#failures")
        assert failure.startswith("trainer cell 0 rollout 3") and "rolled back" in failure and "back after" in failure
        browser.enter("#window", "0")
        assert {"start", "generate", "train", "update", "save", "discarded"} <= set(
            browser.each("#legend i", "e.className")
        )
        assert {"generate", "train", "update"} <= set(browser.each("#shares tr[data-key]", "e.dataset.key"))
        assert browser.errors == []
        run.process.terminate()
        run.process.wait(LIMIT_S)
        browser.wait_for_text("#stale", "the server is unreachable")
        assert browser.text("#stale").endswith(f"megatron-rollout view {tmp_path}")
    events = read_events(tmp_path / "events.jsonl")
    trained = events[-1]["saved"] + 1
    view()
    browser.wait_for_text("#audit", "The audit is clean")
    assert browser.text("#state") == "stopped" and "SIGTERM" in browser.text("#status")
    assert f"rollouts trained {trained} " in browser.text("#facts")
    assert (
        f"| stopped (SIGTERM), and saved up to rollout {trained - 1}; launches: 1, rollouts: {trained} |"
        in run_page(tmp_path)
    )
    death, restored = (next(event for event in events if event.kind == kind) for kind in ("cell_dead", "restored"))
    ((seq, parts),) = browser.run("feed.account.costs")
    cost = sum(parts.values())
    assert seq == death.seq and cost > 0.8 * (restored.time - death.time) and "cost " in browser.text("#failures")
