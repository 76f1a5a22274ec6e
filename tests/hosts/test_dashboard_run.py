"""In a browser, the dashboard of the framework's own script, which is killed, rolls back and then fails."""

import json
from contextlib import closing

import pytest
from framework_runs import LIMIT_S, forks
from killed_runs import KilledRun

from tests.browser.chromium import CHROMIUM, MISSING, Browser, served
from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.report.run_report import run_page

pytestmark = [
    pytest.mark.slow,
    pytest.mark.only("slime", "miles"),
    pytest.mark.timeout(2 * LIMIT_S),
    pytest.mark.skipif(CHROMIUM is None, reason=MISSING),
]
OPTIONS = "--num-rollout 8 --save-interval 2 --control-port 0"


def test_a_run_is_killed_rolls_back_and_fails(tmp_path, monkeypatch):
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    job = make_job(tmp_path / "job", rollouts=8)
    with local_nodes(gpus=1) as nodes, closing(Browser()) as browser:
        run = KilledRun(job, tmp_path / "run", nodes.environment, ("actor",), *OPTIONS.split())
        (hold := run.directory / "hold-3").touch()
        (run.directory / "raise-5").touch()
        run.start()
        try:
            run.until(lambda: len(run.events("committed")) == 6)
            control = json.loads((run.directory / "control.json").read_text())
            browser.open(f"{control['url']}/#{control['token']}")
            browser.wait_for_text("#audit", "The audit is clean so far")
            browser.wait_for_text("#found", "samples of rollout 2")
            assert browser.text("#state") == "running" and "trainer cells ready 1 of 1" in browser.text("#facts")
            assert "rollouts trained 3 " in browser.text("#facts") and browser.errors == []
            run.driver.kill()
            run.driver.wait()
            hold.unlink()
            browser.wait_for_text("#stale", "To see its state, run: megatron-rollout view /")
            with served(run.directory) as server:
                browser.open(server.url)
                browser.wait_for_text("#state", "silent")
                assert "heartbeat has stopped" in browser.text("#status") and "| silent since" in run_page(
                    run.directory
                )
                left = "Its training up to rollout 1 is saved. Its training of rollout 2 is lost."
                assert left in browser.text("#status") and left in browser.text("#failures")
                assert browser.text("#failures").startswith("run was killed") and "lost work" in browser.text(
                    "#failures"
                )
                run.start()
                assert run.driver.wait(LIMIT_S) == 1, run.log.read_text()[-4000:]
                browser.refresh()
                browser.wait_for_text("#audit", "The audit is clean so far")
                assert browser.text("#state") == "failed" and "the error of a reward function" in browser.text(
                    "#status"
                )
                assert "rollouts trained 5 " in browser.text("#facts") and "trainer cell 0 ● ended" in browser.text(
                    "#cells"
                )
                failed, killed = browser.each("#failures li")
                assert failed.startswith("run failed") and "KeyError" in failed
                assert killed.startswith("run was killed") and "1 rollout rolled back" in killed and "cost " in killed
                goodput = browser.text("#facts [data-key=goodput] dd")
                assert f"| Goodput | {goodput}; failures cost " in run_page(run.directory)
                assert browser.errors == []
        finally:
            run.driver.kill()
    assert "| failed (KeyError), and saved up to rollout 4; launches: 2, rollouts: 5 |" in run_page(run.directory)
