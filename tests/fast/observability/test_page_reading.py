"""In a browser, the dashboard answers its reader, keeps their place, and fits a phone."""

import re
import time

import pytest

from tests.browser.written_runs import WrittenRun

pytestmark = pytest.mark.e2e
CAUSE = (
    "it has ended abruptly, as after SIGKILL [/tmp/ray/session_latest/logs/worker-" + "0123456789abcdef" * 4 + ".err]"
)


@pytest.fixture
def run(tmp_path):
    """A live run like the README's, with a start of 60 s, a warm-up of 120 s, and a death in rollout 10 of 45."""
    with WrittenRun(tmp_path, time.time() - 400) as run:
        run.start(60, warm_up_steps=400).evaluate(0.422)
        for rollout in range(45):
            run.rollout(kills=CAUSE * (rollout == 10), stores_samples=rollout > 40)
        run.evaluate(1.0)
        run.beat()
        yield run


def test_charts_give_each_series_at_the_pointer_and_explain_their_marks(run, browser, view):
    view()
    assert "held out, before rollout 45: 1" in browser.text(".chart .more")
    browser.point(".chart circle.held-out")
    assert browser.text(".chart .more") == "held out, before rollout 0: 0.422"
    assert all(text.startswith("rollout 0: ") for text in browser.each(".chart .value")[:5])
    browser.run("document.querySelector('.chart svg').focus()")
    browser.press("ArrowRight")
    assert browser.text(".chart .value").startswith("rollout 1: ")
    assert "held-out reward" in browser.each(".chart select", "[...e.options].map(option => option.text)")[0]
    browser.enter(".chart select", "eval/reward")
    assert browser.text(".chart .value").startswith("before rollout 0: 0.422")
    axes = browser.each(".chart svg", "[...e.querySelectorAll('.level')].map(label => label.textContent)")
    assert len(axes) == 9 and all(len(set(axis)) == len(axis) >= 2 for axis in axes)
    assert axes[1][:2] == ["3.99", "3.995"] and axes.count(["0", "1", "2"]) == 2, "the live cells are whole numbers"
    assert browser.each(".chart .failure") and browser.text("#failure-key") == "rollout with a failure"


def test_the_start_and_the_warm_up_have_their_own_names_and_the_phases_their_shares(run, browser, view):
    view()
    shares = (
        "generation with tools and rewards 60.0% 3 s 15 s training 30.0% 1.5 s 7.5 s weight updates 10.0% 0.5 s 2.5 s"
    )
    assert browser.text("#shares-of") == "rollouts 40 to 44, 5 s each" and shares in browser.text("#shares")
    browser.enter("#window", "0")
    assert browser.each("#cells b")[:3] == ["start", "warm-up", "0"]
    titles = browser.each("#cells tr:first-child i", "e.title.slice(e.title.indexOf(': ') + 2)")
    assert titles[:2] == ["start, 60 s", "warm-up, 2 min"]
    assert browser.text("#before-rollouts") == "Before these rollouts: start 60 s, warm-up 2 min"
    browser.point("#cells tr:first-child .warm_up")
    assert browser.text("#pointed").endswith("warm-up, 2 min")
    events = browser.text("#events")
    assert "warm-up: 400 steps committed" in events and "run demo started" in events and "step -1" not in events


@pytest.mark.parametrize("width", [400, 600])
def test_the_page_is_readable_on_a_phone(run, browser, view, width):
    view(width=width)
    browser.refresh()
    browser.click("#samples .row")
    browser.enter("#window", "0")
    assert browser.run("document.documentElement.scrollWidth") == width
    cause = browser.box(".cause")
    assert cause["width"] > 0.8 * width and cause["height"] < 120 and "cost 5 s" in browser.text("#failures")
    labels = browser.each("#cells b", "e.getBoundingClientRect().toJSON()")
    assert len(labels) > 3 and all(
        one["right"] + 4 < following["left"] for one, following in zip(labels, labels[1:], strict=False)
    )
    assert set(
        browser.each(".key", "e.getBoundingClientRect().top - e.firstChild.getBoundingClientRect().top > -12")
    ) == {True}


def test_a_refresh_keeps_what_the_reader_has_opened_scrolled_to_and_focused(run, browser, view):
    view()
    browser.refresh()
    browser.click("#samples .row:nth-child(3)")
    browser.run(
        "id('events').scrollTop = 1e5; getSelection().selectAllChildren(document.querySelector('#samples pre'))"
    )
    in_events = "[...id('events').children].find(row => row.offsetTop > id('events').scrollTop)"
    place = f"""[document.activeElement.dataset.key, String(getSelection()), {in_events}.innerText,
        ...[{in_events}, document.activeElement].map(e => Math.round(e.getBoundingClientRect().top))]"""
    before, opened = browser.run(place), browser.text("#samples .whole")
    assert before[0].startswith("44/") and before[1].startswith("What is")
    run.rollout(kills="The list of failures grows above the sample.")
    run.rollouts(11)
    browser.refresh()
    assert "rollouts trained 57" in browser.text("#facts")
    assert browser.run(place) == pytest.approx(before, abs=1) and browser.text("#samples .whole") == opened
    assert browser.text("#found") == "8 samples of rollout 44, kept while you read"
    assert "no longer stores" in browser.text("#samples-note")
    browser.click("#samples .row:nth-child(3)")
    browser.refresh()
    assert browser.text("#found") == "8 samples of rollout 56"


def test_the_keyboard_keeps_its_focus_and_stacks_stay_open(run, browser, view):
    run.say("cell_dead", side="rollout", cell=1, incarnation=0, cause="hung", stacks="<module> a.py:7")
    view()
    browser.click("#failures summary")
    browser.press("Tab")
    browser.run("window.focused = document.activeElement")
    run.rollout(kills="again")
    browser.refresh()
    assert browser.text("#failures pre") == "<module> a.py:7"
    assert browser.run("focused == document.activeElement && focused.innerText") == "show on the timeline"


def test_samples_stay_text_and_are_searched_without_newer_features(run, browser, view):
    run.store_samples(44, markup := "<img src=x onerror=alert(1)> (a+b)*")
    view()
    browser.run("delete RegExp.escape")
    browser.refresh()
    assert browser.run("id('samples').className") == "no-cell"
    browser.enter("#search", "(A+b)* the answer is 706")
    assert browser.text("#found") == "1 of 8 samples of rollout 44"
    browser.run("document.querySelector('#samples .row').focus()")
    browser.press("Enter")
    assert markup in browser.text("#samples .whole") and "sample 353 of rollout 44" in browser.text("#samples .whole")
    assert browser.each("#samples .whole mark") == ["(a+b)* The answer is 706"] and browser.each("#samples img") == []


def test_an_idle_refresh_is_one_small_request_to_the_pages_own_server(run, browser, view):
    server = view()
    browser.refresh()
    loaded = "performance.getEntriesByType('resource').map(({name, decodedBodySize}) => [name, decodedBodySize])"
    assert all(name.startswith(server.url) for name, _ in browser.run(loaded))
    browser.run("performance.clearResourceTimings()")
    browser.refresh()
    assert all(re.search(r"/summary/\d+\?rows=47$", name) and size < 2000 for name, size in browser.run(loaded))
    assert browser.run(loaded)
