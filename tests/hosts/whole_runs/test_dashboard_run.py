"""In a browser, the dashboard of the framework's own script, which is killed, rolls back and then fails."""

import json
import signal
from contextlib import closing

import pytest
from experiment import SYNTHETIC, experiments
from framework_runs import LIMIT_S

from tests.browser.chromium import CHROMIUM, MISSING, Browser, served
from tests.chaos.testbed.job import make_job
from trainer_hooks.report.run_report import run_page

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
    goodput, page = browser.text("#facts [data-key=goodput] dd"), run_page(directory)
    assert f"| Goodput | {goodput}; failures cost " in page and browser.errors == []
    assert "| failed (ConnectionError), and saved up to rollout 4; launches: 2, rollouts: 5 |" in page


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
