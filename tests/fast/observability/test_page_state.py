"""In a browser, the dashboard says nothing false about a run: its state, its audit, and stale or damaged data."""

import re
import signal
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.browser.written_runs import WrittenRun
from trainer_hooks.events.log_schema import KINDS
from trainer_hooks.events.log_summary import HIDDEN_KINDS
from trainer_hooks.report.run_report import run_page
from trainer_hooks.view.control import ControlServer

pytestmark = pytest.mark.e2e


def pill(browser):
    return browser.text("#state"), browser.run("id('state').classList[1]")


def cell_states(browser):
    return {text.removeprefix("● ") for text in browser.each("#cells td:nth-child(2)")} - {""}


@pytest.fixture
def live(tmp_path):
    """A run that has trained five rollouts, and goes on."""
    with WrittenRun(tmp_path, time.time() - 57) as run:  # Its last event must lie in the past.
        run.start().rollouts(5)
        run.beat()
        yield run


def test_the_page_of_a_finished_run_with_a_death(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.rollout(kills="<b>killed</b>")
        run.rollouts(2)
        run.finish()
    view()
    browser.wait_for_text("#audit", "The audit is clean\n")
    assert pill(browser) == ("finished", "good") and browser.run("document.title") == f"finished · {tmp_path.name}"
    assert "48 samples in 12 steps" in browser.text("#audit") and "tiny · run demo" in browser.text("#top")
    facts = browser.text("#facts")
    assert "rollouts trained 6" in facts and "goodput 85.9% deaths 1 redone steps 1" in facts
    assert "cells training" not in facts and "ready" not in facts and cell_states(browser) == {"ended"}
    assert (
        "trainer cell 1 ● ended updates server 1 1 restart server 0 ● ended weights 7 from trainer cell 0"
        in browser.text("#cells")
    )
    failure = browser.text("#failures")
    assert failure.startswith("trainer cell 1 rollout 3") and "cost 5 s back after 3 s" in failure
    assert "exit (<b>killed</b>)" in failure, "what a log says is text, not markup"
    assert "weights 7 reached 2 servers" in browser.text("#events") and "run finished after 6" in browser.text(
        "#events"
    )
    browser.click("#facts button")
    assert "trainer cell 1 died" in browser.text("#events .chosen")
    drawn = set(browser.each("#cells i", "e.className")) - {"end"}
    assert "dead" in drawn and drawn == set(browser.each("#legend i", "e.className"))


@pytest.mark.parametrize(
    ("ending", "state", "cells", "text"),
    [
        (dict(outcome="stopped", cause="SIGTERM", saved=4), ("stopped", "warn"), "ended", "up to rollout 4 is saved"),
        (dict(outcome="failed", cause="KeyError: 'a_b'", unsaved="no"), ("failed", "bad"), "ended", "lost, because no"),
        (dict(outcome="restarting", cause="NoLiveCells"), ("restarting", "warn"), "restarting", "Restarting since"),
    ],
)
def test_the_end_of_a_launch_shows_at_once_with_its_time_and_cause(live, browser, view, ending, state, cells, text):
    view()
    assert pill(browser) == ("running", "good") and cell_states(browser) == {"ready"}
    assert "trainer cells ready 2 of 2 servers ready 2 of 2 cells training 2" in browser.text("#facts")
    ended = live.say("launch_ended", **ending)
    browser.refresh()
    assert pill(browser) == state and cell_states(browser) == {cells} and "ready" not in browser.text("#facts")
    status = browser.text("#status")
    assert (
        ending["cause"] in status and text in status and time.strftime("%H:%M:%S", time.localtime(ended.time)) in status
    )
    assert (ending["cause"] in browser.text("#failures")) == (ending["outcome"] != "stopped")


def test_a_killed_run_is_silent_and_its_resume_is_starting(live, browser, view):
    view()
    (live.directory / "heartbeat").write_text(str(live.now))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trainer_hooks.events.run_state.MISSED_S", 0)
        browser.refresh()
        assert pill(browser) == ("silent", "bad") and cell_states(browser) == {"unknown"}
        assert "Silent since" in browser.text("#status") and "heartbeat has stopped" in browser.text("#status")
    live.say("run_started", run="demo", trainer_cells=2, rollout_cells=2, resumed=True)
    live.beat()
    browser.refresh()
    assert pill(browser) == ("starting", "warn") and cell_states(browser) == {"starting"}
    assert "run was killed rollout 5" in browser.text("#failures")


def test_a_slow_start_is_no_failure(tmp_path, browser, view):
    with WrittenRun(tmp_path, time.time() - 1200) as run:
        run.say("run_started", run="demo", trainer_cells=2, rollout_cells=2)
        run.beat()
    view()
    assert pill(browser) == ("starting", "warn") and "20 min ago" in browser.text("#status")


def test_a_rollout_counts_after_its_last_step(live, browser, view):
    live.rollout(steps=1)
    view()
    assert "rollouts trained 5" in browser.text("#facts")


def test_a_run_that_has_trained_samples_twice_is_never_green(tmp_path, browser, view):
    with WrittenRun(tmp_path, samples=256) as run:
        run.start().rollout()
        run.rollout(repeats=True)
        run.finish()
    view()
    assert pill(browser)[1] != "good"
    browser.wait_for_text("#audit", "The audit has found 129 problems")
    assert pill(browser) == ("finished, audit failed", "bad")
    problems = browser.each("#audit li")
    assert len(problems) == 5 and "sample 256" in problems[0]


@pytest.mark.parametrize(("later_rollouts", "is_stopped"), [(2, True), (0, True), (1, False)])
def test_samples_that_a_run_has_left_behind_fail_the_audit_before_its_end(
    live, browser, view, later_rollouts, is_stopped
):
    live.rollout(steps=1)
    live.next += 1
    live.rollouts(later_rollouts)
    if is_stopped:
        live.say("launch_ended", outcome="stopped", cause="SIGTERM", saved=live.next - 1)
    view()
    browser.wait_for_text("#audit", "The audit has found 1 problem\n")
    assert "accepted and not committed: 41 for actor" in browser.text("#audit") and "(4 in all)" in browser.text(
        "#audit"
    )
    assert "| Audit | **problems: 1**" in run_page(live.directory)


def test_the_page_that_a_run_serves_names_the_command_that_shows_its_end(live, browser):
    args = SimpleNamespace(
        output_dir=live.directory, control_host="127.0.0.1", control_port=0, enable_fault_injection=False
    )
    with closing(ControlServer(args, None, {}, None, dict)) as control:
        browser.open(control.url)
        assert "megatron-rollout view" not in browser.text()
    browser.refresh()
    assert pill(browser)[0] == "last seen: running"
    assert browser.text("#stale").endswith(f"To see its state, run: megatron-rollout view {live.directory}")


def test_a_server_that_hangs_or_is_gone_leaves_the_last_state_with_a_notice_in_view(live, browser):
    command = [sys.executable, "-m", "trainer_hooks.view", str(live.directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = server.stdout.readline().split()[0]
            browser.open(url.partition("#")[0])
            assert "the token is missing or wrong" in browser.text("#stale")
            browser.run(f"location.replace('{url}')")
            browser.wait_for_text("#found", "8 samples of rollout 4")
            browser.run("Object.assign(timing, {pause: 50, stall: 500}); scrollTo(0, 1e5)")
            server.send_signal(signal.SIGSTOP)
            browser.wait_for_text("#stale", "the server does not answer")
            assert pill(browser) == ("last seen: running", "quiet") and 0 <= browser.box("#stale")["top"] < 100
            browser.run("timing.stall = 8000")
            server.send_signal(signal.SIGCONT)
            browser.wait("id('state').innerText == 'running' && id('stale').hidden")
        finally:
            server.kill()
    browser.wait_for_text("#stale", "the server is unreachable")
    assert "megatron-rollout view" not in browser.text("#stale")
    browser.enter("#rollout", "2")
    browser.wait_for_text("#samples-note", "The samples of rollout 2 cannot be loaded")
    assert browser.each("#samples .row") == [] and "rollouts trained 5" in browser.text("#facts")
    assert [error for error in browser.errors if "Failed to load resource" not in error] == []


def test_a_page_that_has_slept_is_out_of_date_until_the_server_answers(live, browser, view):
    view()
    browser.wait("nextRefresh")
    wake = "answeredAt -= 60000; document.dispatchEvent(new Event('visibilitychange')); id('stale').innerText"
    assert "Out of date since" in browser.run(wake)
    browser.wait("id('stale').hidden")


def test_a_rollback_takes_its_rollouts_out_of_the_figures_and_rewritten_samples_are_read_again(live, browser, view):
    view()
    browser.refresh()
    browser.enter("#rollout", "4")
    browser.wait_for_text("#samples", "Let me think")
    live.say("restored", checkpoint=None, steps={"actor": [2, 1]}, version=3, lost_rollouts=[3, 4])
    browser.refresh()
    assert "rollouts trained 3" in browser.text("#facts") and browser.text(".chart .value").startswith("rollout 2:")
    assert "rolled back to before rollout 4" in browser.text("#samples-note")
    live.next = 3
    live.rollouts(2, response="A second try.")
    browser.refresh()
    assert "A second try." in browser.text("#samples") and "Let me think" not in browser.text("#samples")
    assert browser.text("#samples-note") == "" and browser.each("#cells b.undone") == ["3", "4"]


def test_damaged_lines_are_named_and_the_rest_stays(live, browser, view):
    live.rollout(kills="killed")
    for name in ("metrics.jsonl", "samples/5.jsonl"):
        lines = (live.directory / name).read_text().splitlines(keepends=True)
        (live.directory / name).write_text("".join([*lines[:2], lines[2][:25] + "\n", *lines[3:]]))
    view()
    browser.refresh()
    assert browser.text("#broken-rows") == "The curves lack 1 damaged line of metrics.jsonl: 3."
    assert browser.each(".chart path.curve", "e.getAttribute('d').split('L').length")[0] == 5
    assert "lack 1 damaged line" in browser.text("#samples-note") and len(browser.each("#samples .row")) == 7
    assert pill(browser)[0] == "running" and "trainer cell 1" in browser.text("#failures")


def test_the_state_of_a_damaged_log_is_unknown(live, browser, view):
    path = live.directory / "events.jsonl"
    path.write_text(path.read_text().replace('"accepted","rollout_id":3', '"accepted","rollout_id":7'))
    view()
    browser.wait_for_text("#audit", "The audit cannot go on")
    assert pill(browser) == ("unknown", "bad") and cell_states(browser) == {"unknown"}
    assert "Later events are missing" in browser.text("#problem")
    assert browser.text(".chart .value").startswith("rollout 4:")


def test_a_directory_with_only_metrics_says_so(live, browser, view):
    (live.directory / "events.jsonl").unlink()
    view()
    assert pill(browser) == ("no event log", "quiet") and "nothing" not in browser.text() and browser.each(".chart")


def test_another_run_in_the_directory_replaces_the_page(live, browser, view):
    view()
    live.close()
    for name in ("events.jsonl", "metrics.jsonl"):
        (live.directory / name).unlink()
    with WrittenRun(live.directory) as run:
        run.start().rollouts(6)
        run.finish()
    browser.run("catchUp()")
    browser.wait_for_text("#status", "It has trained 6 rollouts")
    assert browser.text("#events").count("run demo started") == 1


def test_the_page_knows_each_kind_of_event(live, browser, view):
    view()
    assert set(browser.run("Object.keys(tell)")) == KINDS.keys() - set(HIDDEN_KINDS)
    values = {int: 1, float: 1.5, str: "text", bool: True, list: [], dict: {}}
    for kind, schema in KINDS.items():  # The page must cope with any event that has only its required fields.
        first = {name: spec[0] if isinstance(spec, tuple) else spec for name, spec in schema.required.items()}
        fields = {name: [] if name == "samples" else values.get(spec, spec) for name, spec in first.items()}
        live.say(kind, 1, **fields)
    browser.refresh()
    assert re.findall(r".{0,50}(?:undefined|NaN|null|\[object)", browser.text("main > :not(#verdicts)")) == []
