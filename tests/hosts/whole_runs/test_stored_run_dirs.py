"""A run with --run-dir that a release has written (see write_stored_run.py) displays, audits and resumes elsewhere."""

import re
import tarfile

import httpx
import pytest
import torch
from experiment import experiments, weights
from framework_runs import LIMIT_S
from safetensors.torch import load_file
from stored_framework_runs import KILLED_RUN, STORED

from tests.browser.chromium import served
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events
from trainer_hooks.report.run_report import run_page

pytestmark = [pytest.mark.only("slime-v0.4.0", "miles"), pytest.mark.timeout(2 * LIMIT_S)]


@pytest.fixture(params=["f3ffb8ed"])
def stored(request, tmp_path):
    """Unpack a run whose driver was killed after rollout 2, with the checkpoint of rollout 1, and return its directory."""
    with tarfile.open(STORED / f"{request.param}-{FRAMEWORK}-killed-run.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    return tmp_path / "a/run"


def test_the_audit_accepts_the_log_only_as_that_of_an_unfinished_run(stored):
    events = read_events(stored / "events.jsonl")
    assert audit(events, unfinished=True).problems == [] and audit(events).problems


def test_the_dashboard_and_the_report_show_the_run(stored):
    with served(stored) as server, httpx.Client(base_url=server.url, trust_env=False, timeout=60) as client:
        assert client.get("/").is_success
        while (summary := client.get("/summary/0").json())["progress"] < 1:
            pass
    assert summary["state"]["rollouts"] == 3 and summary["rows"] and not summary["problem"]
    assert "| silent since" in run_page(stored)


def test_a_resume_reaches_the_weights_of_the_releases_uninterrupted_run(stored, tmp_path):
    old_log = (stored / "events.jsonl").read_bytes()
    expected, start = load_file(tmp_path / "finished.safetensors"), weights(stored / "checkpoints", 1)
    assert max((expected[name] - start[name]).abs().max() for name in expected) > 5e-4
    with experiments(tmp_path / "job", KILLED_RUN) as experiment:
        (run := experiment(stored.parent)).launch("")
    torch.testing.assert_close(weights(run.saves, 3), expected, atol=2e-5, rtol=1e-4)
    assert [event["lost_rollouts"] for event in run.events("restored")] == [[2]]
    assert (stored / "events.jsonl").read_bytes().startswith(old_log) and audit(run.events()).problems == []
    assert re.search(r"\| finished; launches: \d, rollouts: 4 \|", run_page(stored))
