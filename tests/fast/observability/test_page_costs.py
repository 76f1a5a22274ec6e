"""In a browser, each failure has its cost, and the costs, the table of times, the goodput and `report` agree."""

import re

import pytest

from tests.browser.written_runs import WrittenRun
from trainer_hooks.events.heartbeat import HEARTBEAT_FILE
from trainer_hooks.report.run_report import run_page

pytestmark = pytest.mark.e2e
SERVER = dict(side="rollout", cell=0, incarnation=0)


def table(browser):
    """Return the seconds of each row of the table of times, over the whole run."""
    browser.enter("#window", "0")
    return dict(browser.each("#shares tr[data-key]", "[e.dataset.key, e.cells[3].innerText]"))


def kill_driver(run):
    (run.directory / HEARTBEAT_FILE).write_text(str(run.now))


def check_goodput(browser, run, lost_s, elapsed_s):
    goodput = f"{1 - lost_s / elapsed_s:.1%}"
    assert f"goodput {goodput} " in browser.text("#facts")
    assert f"| Goodput | {goodput}; failures cost {lost_s:.1f} s of {elapsed_s:.1f} s" in run_page(run.directory)


def test_each_wait_is_charged_once_to_the_failure_that_has_caused_it(tmp_path, browser, view):
    """The run waits 7 s for a server before rollout 3, in which a trainer cell dies too."""
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.say("cell_dead", **SERVER, cause="exit")
        run.say("refit", 7, version=4, trainer_cell=0, rollout_cell=0, ok=True, seconds=0.1)
        run.rollout(kills="killed")
        run.rollouts(2)
        run.finish()
    view()
    assert browser.each("#failures .cost") == ["cost 5 s", "cost 7 s"]
    parts = ["waits for replacements 3 s, discarded attempts 2 s", "waits for replacements 7 s"]
    assert (
        browser.each("#failures .parts") == parts
        and browser.text("#failures-of") == "2, which cost 12 s of the 39 s that goodput covers"
    )
    assert table(browser) == dict(
        generate="15 s", train="7.5 s", update="2.5 s", wait="10 s", discarded="2 s", other="0 s"
    )
    assert browser.text("#lost-in-rollouts") == "Failures cost 12 s of this time."
    check_goodput(browser, run, 12, 38.5)
    assert "(waits for replacements 10.0 s, discarded attempts 2.0 s)" in run_page(tmp_path)


def test_whatever_lowers_the_goodput_has_a_row(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.say("straggler", 4, side="trainer", cell=1, incarnation=0, gpus="GPU 1", speed=0.5)
        run.rollouts(2)
        run.finish()
    view()
    assert re.match(r"trainer cell 1 .* cost 4 s .* straggler .* slower rollouts 4 s$", browser.text("#failures"))
    assert "Failures cost 4 s of this time, including 4 s by which" in browser.text("#lost-in-rollouts")
    check_goodput(browser, run, 4, 25.5)


def test_a_killed_driver_has_a_row_that_says_what_is_saved_and_lost_also_after_the_resume(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        checkpoint = run.save()
        run.rollouts(2)
        run.say("cell_dead", side="trainer", cell=1, incarnation=0, cause="exit")
        kill_driver(run)
        view()
        left = "Its training up to rollout 2 is saved. Its training of rollouts 3 to 4 is lost."
        killed = browser.text("#failures li:first-child")
        assert killed.startswith("run was killed rollout 5") and "cost 11 s not resumed" in killed
        assert left in killed and left in browser.text("#status") and table(browser)["undone"] == "10 s"
        check_goodput(browser, run, 10.5, 22)
        assert "saved up to rollout 2, and lost its training of rollouts 3 to 4;" in run_page(tmp_path)
        browser.click("#failures button")
        assert browser.text("#failures .chosen").startswith("run was killed")

        run.resume(checkpoint, pause_s=60)
        run.rollouts(3)
        run.finish()
    browser.refresh()
    killed, death = (re.sub(r"\s+", " ", text) for text in browser.each("#failures li"))
    assert "cost 101 s resumed after 60 s 2 rollouts rolled back" in killed and left in killed
    assert "pauses between launches 60 s, restarts 30 s, lost work 11 s" in killed
    assert "back after 30 s" in death, "the pause between the launches does not count"
    assert table(browser).items() >= dict(pause="60 s", restart="30 s", undone="11 s", other="0 s").items()
    check_goodput(browser, run, 100.5, 127)


@pytest.mark.parametrize("outcome", ["failed", "stopped"])
def test_a_run_that_has_saved_nothing_has_lost_all_its_time(tmp_path, browser, view, outcome):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.rollout(kills="killed")
        run.say("launch_ended", outcome=outcome, cause="NoLiveCells", unsaved="all cells have died")
    view()
    assert browser.text("#failures-of") == "2, which cost 22 s of the 22 s that goodput covers"
    assert browser.each("#failures .cost") == ["cost 17 s", "cost 5 s"]
    left = "Nothing is saved. Its training of rollouts 0 to 3 is lost, because all cells have died."
    assert left in browser.text("#status") and left in browser.text("#failures")
    check_goodput(browser, run, 22, 22)


def test_the_pause_after_a_stop_costs_nothing(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        checkpoint = run.save()
        run.say("launch_ended", outcome="stopped", cause="SIGTERM", saved=2)
        run.resume(checkpoint, pause_s=3600)
        run.rollouts(2)
        run.finish()
    view()
    assert table(browser) == dict(start="30 s", generate="12 s", train="6 s", update="2.5 s", other="0 s")
    assert browser.text("#about-failures") == "" and "goodput 100.0%" in browser.text("#facts")
