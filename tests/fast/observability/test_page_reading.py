"""In a browser, the dashboard answers its reader, keeps their place, and fits a phone."""

import json
import re
import time

import pytest

from tests.browser.written_runs import WrittenRun
from trainer_hooks.runs.launch_record import record_data, record_launch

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
    assert browser.text("#uncounted") == "Not counted here or for goodput: start 60 s, warm-up 2 min"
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


def test_the_headline_gives_each_reward_with_its_rollout(tmp_path, browser, view):
    with WrittenRun(tmp_path) as run:
        run.start().evaluate(0.465)
        run.rollouts(3)
    view()
    assert re.search(r"reward 0\.\d+ rollout 2 held-out reward 0\.465 before rollout 0 ", browser.text("#facts"))


@pytest.mark.parametrize("cells", [2, 64])
def test_on_a_phone_the_header_covers_nothing_that_a_failure_selects_and_numbers_are_whole(
    tmp_path, browser, view, cells
):
    with WrittenRun(tmp_path, cells=cells) as run:
        run.start().rollouts(2)
        run.say("cell_dead", side="rollout", cell=cells - 1, incarnation=0, cause="exit")
        run.rollouts(2)
    path = tmp_path / "samples/3.jsonl"
    path.write_text(
        "".join(
            json.dumps(json.loads(line) | {"length": 32768, "reward": -0.00123}) + "\n"
            for line in path.read_text().splitlines()
        )
    )
    view(width=400)
    browser.wait_for_text("#samples", "32,768")
    assert set(browser.each("#samples .row td:nth-child(-n+3)", "e.scrollWidth <= e.clientWidth")) == {True}
    browser.run("timing.pause = 1e6")
    browser.refresh()
    browser.run(
        "id('name').textContent = 'qwen3-30b-a3b-grpo-long-context-'.repeat(3); new Promise(requestAnimationFrame)"
    )
    browser.click("#failures button")
    header, row = browser.box("#top"), browser.box("#cells .chosen")
    assert header["height"] > 80 and header["bottom"] <= row["top"] < row["bottom"] <= 901
    assert browser.text("#cells .chosen").startswith(f"server {cells - 1} ")
    assert cells > 2 or header["bottom"] <= browser.box("#window")["top"]
    browser.run("document.querySelector('#cells .chosen').scrollIntoView(); new Promise(requestAnimationFrame)")
    browser.run("showState('Out of date. '.repeat(20)); new Promise(requestAnimationFrame)")
    assert header["bottom"] + 50 < browser.box("#top")["bottom"] <= browser.box("#cells .chosen")["top"]


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_no_two_states_look_the_same(tmp_path, browser, view, theme):
    with WrittenRun(tmp_path) as run:
        run.start().rollout()
    view(theme=theme)
    looks = browser.run("""showState("Out of date"), [...new Set([...Object.keys({...BAR_NAMES, ...phaseNames()}), "other"])]
        .filter(kind => kind != "slowdown").map(kind => getComputedStyle(id("legend").appendChild(make("i", kind))))
        .map(style => style.backgroundColor + style.backgroundImage)""")
    assert len(set(looks)) == len(looks) > 15 and "rgba(0, 0, 0, 0)none" not in looks


def test_each_launch_shows_its_record_and_the_options_that_it_has_changed(run, browser, view):
    view(width=400)
    assert browser.text("#about-launches") == ""
    record_launch(run.directory, ["Run: <b>new</b>"], {"--lr": "1e-06", "--seed": "1"}, "slime v0.4.0")
    record_launch(run.directory, ["Run: resumed"], {"--lr": "2e-06", "--seed": "1"}, is_restart=True)
    record_data({"prompts": 30, "content": "0a1b"})
    browser.refresh()
    browser.wait_for_text("#launches", "launch 1")
    browser.run("document.querySelectorAll('#launches details').forEach(details => details.open = true)")
    second, first = browser.each("#launches li")
    assert re.match(r"automatic restart 2 · .* · 1 option changed\n", second) and "--lr: 1e-06 → 2e-06" in second
    assert "content: 0a1b" in second and "--seed 1" in second
    assert all(text in first for text in ("Run: <b>new</b>", "slime v0.4.0", "Command, in /", "2 resolved options"))
    assert browser.run("document.documentElement.scrollWidth") == 400


def test_each_process_has_one_name_and_figures_are_plain(tmp_path, browser, view):
    server = dict(side="rollout", cell=0, incarnation=0)
    with WrittenRun(tmp_path) as run:
        run.start().rollout()
        run.say("fault_injected", fault="kill", side="rollout", cell=1, how="SIGKILL", kills=True)
        for cell in (server, dict(side="trainer", role="actor", cell=1, incarnation=0)):
            for outcome in ("serving", "failed", "failed"):
                run.say("place", **cell, gpus="GPU 0 of a", places=[["a", 0]], outcome=outcome)
        run.say("cell_dead", **server, cause="exit", detail="rollout cell 0 died")
        run.say("gpus_excluded", **server, gpus="GPU 0 of a", cause="Xid 79", places=[["a", 0]])
        run.say("refit", 1, version=2, trainer_cell=0, rollout_cell=0, ok=True, seconds=0.000023)
    view()
    browser.wait_for_text("#audit", "server 0 died")
    page = " ".join([browser.text(), *browser.each("[title]", "e.title")])
    assert re.findall(r"rollout cell|actor cell|trainer \d|\(s\)|0\.00\d* s", page) == []
    assert "under server 0: 1 failure in" in page and "under server 0: Xid 79" in page and "in < 0.01 s" in page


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
    assert all(
        re.search(r"/summary/\d+\?rows=47&revision=\d+$", name) and size < 2000 for name, size in browser.run(loaded)
    )
    assert browser.run(loaded)
