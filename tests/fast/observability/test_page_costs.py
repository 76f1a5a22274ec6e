"""In a browser, each failure has its cost, and the costs, the table of times, the goodput and `report` agree."""

import re
import tarfile
from pathlib import Path

import pytest

from tests.browser.agreement import check_page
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


def lost(browser):
    """Return the lost seconds in each row that has any."""
    return dict(browser.each("#shares tr:has(.bad)", "[e.dataset.key, e.cells[4].innerText]"))


def check_goodput(browser, run, lost_s, elapsed_s):
    goodput = f"{1 - lost_s / elapsed_s:.1%}"
    assert f"| Goodput | {goodput}; failures cost {lost_s:.1f} s of {elapsed_s:.1f} s" in run_page(run.directory)
    check_page(browser, run.directory)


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
        and browser.text("#failures-of") == "2, which cost 12 s of the 43 s that goodput covers"
    )
    assert table(browser) == dict(generate="18 s", train="9 s", update="3.5 s", wait="10 s", discarded="2 s")
    assert browser.text("#lost-in-rollouts") == "Failures cost 12 s of this time."
    check_goodput(browser, run, 12, 42.5)
    assert "(waits for replacements 10.0 s, discarded attempts 2.0 s)" in run_page(tmp_path)
    browser.click("#trouble")
    assert re.search(r"server 0 is back: weights 4 .* server 0 died", browser.text("#events"))


def test_whatever_lowers_the_goodput_has_a_row(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.say("straggler", 4, side="trainer", cell=1, incarnation=0, gpus="GPU 1", speed=0.5)
        run.rollouts(2)
        run.finish()
    view()
    assert re.match(r"trainer cell 1 .* cost 4 s .* straggler .* slower rollouts 4 s$", browser.text("#failures"))
    assert "Failures cost 4 s of this time, including 4 s by which" in browser.text("#lost-in-rollouts")
    check_goodput(browser, run, 4, 29.5)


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
        assert left in killed and left in browser.text("#status")
        check_goodput(browser, run, 10.5, 25.5)
        assert lost(browser) == dict(generate="6 s", train="3 s", update="1.5 s")
        browser.click("#trouble")
        assert browser.text("#events li:first-child").endswith("run was killed, and has logged no end")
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
    check_goodput(browser, run, 100.5, 131)
    assert lost(browser) == dict(generate="6 s", train="3 s", update="1.5 s", pause="60 s", restart="30 s")
    assert re.search(r"run demo resumed .* run was killed, .* trainer cell 1 died", browser.text("#events"))


@pytest.mark.parametrize("outcome", ["failed", "stopped"])
def test_a_run_that_has_saved_nothing_has_lost_all_its_time(tmp_path, browser, view, outcome):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        run.rollout(kills="killed")
        run.say("launch_ended", outcome=outcome, cause="NoLiveCells", unsaved="all cells have died")
    view()
    assert browser.text("#failures-of") == "2, which cost 26 s of the 26 s that goodput covers"
    assert browser.each("#failures .cost") == ["cost 21 s", "cost 5 s"]
    left = "Nothing is saved. Its training of rollouts 0 to 3 is lost, because all cells have died."
    assert left in browser.text("#status") and left in browser.text("#failures")
    check_goodput(browser, run, 25.5, 25.5)
    assert (
        lost(browser)
        == table(browser)
        == dict(generate="12 s", train="6 s", update="2.5 s", wait="3 s", discarded="2 s")
    )


def test_the_pause_after_a_stop_costs_nothing(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(3)
        checkpoint = run.save()
        run.say("launch_ended", outcome="stopped", cause="SIGTERM", saved=2)
        run.resume(checkpoint, pause_s=3600)
        run.rollouts(2)
        run.finish()
    view()
    assert table(browser) == dict(generate="15 s", train="7.5 s", update="3.5 s")
    assert browser.text("#uncounted") == "Not counted here or for goodput: start 60 s, pause 60 min"
    assert browser.text("#about-failures") == "" and "goodput 100.0%" in browser.text("#facts")


def test_the_death_of_all_cells_shows_in_their_curve_and_a_replayed_rollout_has_no_speed(tmp_path, browser, view):
    def curve(metric):
        return dict(browser.run(f"seriesOf('{metric}', rolloutRows())[0].points"))

    def kill_cells():
        for cell in range(2):
            run.say("cell_dead", side="trainer", cell=cell, incarnation=0, cause="exit")

    with WrittenRun(tmp_path) as run:
        run.start().rollouts(2)
        checkpoint = run.save()
        run.rollout()
        kill_cells()
        for cell in range(2):
            run.say("heal", 5, cell=cell, incarnation=1, source=None, version=2)
        run.say("restored", **checkpoint, lost_rollouts=[])
        run.next = 2
        run.rollout()
        run.metrics.append({"rollout_id": 2, "tokens_per_s": 0.0})
        run.rollouts(3)
        kill_cells()
        run.say("launch_ended", outcome="failed", cause="NoLiveCells")
    view()
    assert curve("perf/live_trainer_cells") == {0: 2, 1: 2, 2: 0, 3: 2, 4: 2, 5: 0}
    assert list(curve("tokens_per_s")) == [0, 1, 3, 4, 5]
    path = browser.run(
        "charts.find(({metric}) => metric == 'tokens_per_s').box.querySelector('path').getAttribute('d')"
    )
    assert re.findall("[ML]", path) == list("MLMLL")
    check_page(browser, tmp_path)


def test_the_killed_run_of_miles_has_one_goodput_and_its_audit_says_what_it_cannot_show(tmp_path, browser, view):
    with tarfile.open(Path(__file__).parents[2] / "hosts/stored/f3ffb8ed-miles-killed-run.tar.xz") as archive:
        for name in ("events.jsonl", "metrics.jsonl", HEARTBEAT_FILE):
            (tmp_path / name).write_bytes(archive.extractfile(f"a/run/{name}").read())
    view()
    assert browser.text("#lost-in-rollouts") == "Failures cost 4.3 s of this time."
    check_page(browser, tmp_path)
    assert table(browser)["save"] == "2.1 s" and "save" not in lost(browser)
    assert browser.each("#cells .starting", "e.title")[0].startswith("starting for 7.8 s")
    browser.wait_for_text("#audit", "The audit is clean so far")
    assert "is lost" in browser.text("#status") and "lost" not in browser.text("#audit")
    note = "It cannot show which cell trained a sample"
    assert note in browser.text("#audit") and note in run_page(tmp_path)
