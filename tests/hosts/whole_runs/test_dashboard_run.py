"""In a browser, the dashboard of the framework's own script, which loses cells, is killed, rolls back or fails."""

import json
import signal
import time
from contextlib import closing

import pytest
from experiment import COLOCATED, SYNTHETIC, experiments
from framework_runs import LIMIT_S

from tests.browser.agreement import check_page, check_truncations, intervals_of
from tests.browser.chromium import CHROMIUM, MISSING, Browser, served
from tests.chaos.testbed.job import make_job
from trainer_hooks.events.run_reader import RunReader
from trainer_hooks.report.run_report import run_page
from trainer_hooks.report.status import read_status

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * LIMIT_S),
    pytest.mark.skipif(CHROMIUM is None, reason=MISSING),
]
SCRIPT = f"{SYNTHETIC} --debug-train-only --num-rollout 8 --save-interval 2"
CONTROL_PORT = "--control-port 0"


def check_running(browser, url):
    browser.open(url)
    browser.wait_for_text("#audit", "The audit is clean so far")
    browser.wait_for_text("#found", "samples of rollout 2")
    assert browser.text("#state") == "running" and "trainer cells ready 1 of 1" in browser.text("#facts")
    assert "rollouts trained 3 " in browser.text("#facts") and browser.errors == []


def check_killed(browser, directory):
    browser.wait_for_text("#state", "silent")
    assert "heartbeat has stopped" in browser.text("#status") and "| silent since" in run_page(directory)
    left = "Its training up to rollout 1 is saved. Its training of rollout 2 is lost."
    assert left in browser.text("#status") and left in browser.text("#failures")
    assert browser.text("#failures").startswith("run was killed") and "lost work" in browser.text("#failures")


def check_failed(browser, directory):
    browser.refresh()
    browser.wait_for_text("#audit", "The audit is clean so far")
    assert browser.text("#state") == "failed" and "the reward model does not answer" in browser.text("#status")
    assert "rollouts trained 5 " in browser.text("#facts") and "trainer cell 0 ● ended" in browser.text("#cells")
    failed, killed = browser.each("#failures li")
    assert failed.startswith("run failed") and "ConnectionError" in failed
    assert killed.startswith("run was killed") and "1 rollout rolled back" in killed and "cost " in killed
    assert "| failed (ConnectionError), and saved up to rollout 4; launches: 2, rollouts: 5 |" in run_page(directory)
    check_page(browser, directory)
    assert browser.errors == []


@pytest.mark.only("slime")
def test_a_run_is_killed_rolls_back_and_fails(tmp_path):
    with experiments(make_job(tmp_path / "job", rollouts=8), SCRIPT) as experiment, closing(Browser()) as browser:
        run = experiment(tmp_path)
        (run.folder / "raise-5").touch()
        with run.held_in(3) as wait, run.launched(CONTROL_PORT, -signal.SIGKILL):
            wait()
            with served(run.run) as server:
                check_running(browser, server.url)
                browser.leave()
            control = json.loads((run.run / "control.json").read_text())
            check_running(browser, f"{control['url']}/#{control['token']}")
            run.driver.kill()
        browser.wait_for_text("#stale", "To see its state, run: megatron-rollout view /")
        with served(run.run) as server:
            browser.open(server.url)
            check_killed(browser, run.run)
            run.launch(CONTROL_PORT, status=1)
            check_failed(browser, run.run)


def test_a_run_with_servers_evaluations_and_saves_loses_a_cell_and_then_its_driver(experiment, tmp_path):
    (held_out := tmp_path / "held_out.jsonl").write_text(json.dumps({"prompt": "abc", "answer": "cba"}))
    evaluation = f"--eval-interval 1 --eval-prompt-data words {held_out} --n-samples-per-eval-prompt 2"
    script = "--custom-rm-path experiment.reward --save-interval 2 --no-warm-spares"
    run = experiment(COLOCATED, evaluation, script, gpus=2)
    cells = "--num-trainer-cells 2 --recovery-save-interval 0 --enable-fault-injection"
    fault = "--inject-fault before_vote:SIGKILL:trainer:1@1"
    with run.held_in(3) as wait, run.launched(f"{cells} {fault}", -signal.SIGKILL):
        wait()
        assert read_status(run.run).exit_status == 3
        run.driver.kill()
    with served(run.run) as server, closing(Browser()) as browser:
        browser.open(server.url)
        browser.wait_for_text("#state", "silent")
        check_page(browser, run.run)
        killed, death = browser.each("#failures li")
        assert "Its training of rollout 2 is lost" in killed and death.startswith("trainer cell 1\n")
        assert "held-out reward on words 0.5 rollout 2" in browser.text("#facts")
        assert browser.run("[...scores.get('eval/words').keys()]") == [-0.5, 0, 1, 2]
        rows = set(browser.each("#shares tr[data-key]", "e.dataset.key"))
        assert {"generate", "train", "update", "save", "evaluate", "offload", "discarded"} <= rows
        assert browser.errors == []
    status = read_status(run.run)
    assert (status.exit_status, status.rollouts_done, status.rollouts_planned, status.checkpoint) == (1, 3, 6, 1)
    assert (status.rewards, status.held_out_rewards) == ([0.5, 0.5, 0.5], {"words": 0.5})
    check_truncations(run.events())
    list((reader := RunReader(run.run)).read())
    saves = [part for part in intervals_of(reader.account(reader.state(time.time()))) if part.phase == "save"]
    assert saves and not any(part.loss for part in saves)
