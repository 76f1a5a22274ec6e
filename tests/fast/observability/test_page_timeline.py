"""In a browser, the dashboard's timeline and its shares of time, mostly for the events of slime and Miles."""

import json
import re

import pytest

from tests.browser.written_runs import PAST, WrittenLog
from trainer_hooks.samples.zero_advantages import OF_TRAINED, SAVED_RATIO, SAVED_TIME

pytestmark = pytest.mark.e2e
STARTED = dict(run="demo", trainer_cells=1, rollout_cells=0, generates=False)


def bars(browser, selector):
    """Return the kind, the left edge and the width of bars, in percent."""
    return [
        tuple(bar) for bar in browser.each(selector, "[e.className, ...[e.style.left, e.style.width].map(parseFloat)]")
    ]


def attempts(browser, lane):
    """Return the kind and the seconds of each bar of an attempt in a lane of the timeline."""
    found = browser.each(f"[data-key='{lane}'] :is(.train, .discarded)", "[e.className, e.title]")
    return [(kind, float(re.search(r", ([\d.]+) s$", title)[1])) for kind, title in found]


def shares(browser):
    """Return each phase's share of the time, in percent."""
    rows = browser.each("#shares tr[data-key]", "[e.dataset.key, parseFloat(e.cells[1].innerText)]")
    return {kind: share for kind, share in rows if share}


def test_the_pause_before_a_run_is_extended_takes_no_room_on_the_timeline(tmp_path, browser, view):
    with WrittenLog(tmp_path) as log:
        for rollout in range(2):
            log.say("run_started", 52 * 3600, run="demo", trainer_cells=1, rollout_cells=0, resumed=rollout > 0)
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            log.say("attempt", **step, cells=[0])
            log.say("trained", 10, **step, cell=0, samples=[rollout])
            log.say("committed", **step, samples=[rollout], version=rollout + 1, loss=0.5)
            log.say("run_finished", rollouts=rollout + 1)
    view()
    assert "goodput 100.0%" in browser.text("#facts") and "time 20 s paused 52.0 h" in browser.text("#facts")
    assert bars(browser, "[data-key^=trainer] .train, #cells .pause") == [
        ("train", 0, 50),
        ("train", 50, 50),
        ("end pause", 50, 0),
    ]


def test_the_generation_of_a_framework_is_drawn_on_the_servers_that_were_ready(tmp_path, browser, view):
    with WrittenLog(tmp_path) as log:
        log.say("run_started", **STARTED)
        log.say("generation_began", rollout_id=0, evaluation=False, servers=2)
        log.say("cell_dead", 20, side="rollout", cell=1, incarnation=0, cause="hung", stacks="<module> a.py:7")
        log.say("generation_ended", 20, rollout_id=0, evaluation=False, seconds=40.0, at=0.0, tokens=6000)
        late = dict(seconds=10.0, at=log.now + 40, tokens=7000, tokens_per_step=1.25)
        log.say(
            "generation_ended", 60, rollout_id=1, evaluation=False, **late
        )  # Some versions log it once it is trained.
        log.say("manager_dead", cause="no answer", stacks="generate b.py:9")
    view()
    assert "kept tokens/s 700 tokens per step with drafts 1.25" in browser.text("#facts")
    assert "server 0 ● unknown server 1 ● dead" in browser.text("#cells")
    assert [bar[1:] for bar in bars(browser, "[data-key^=server] .generate")] == [(0, 40), (70, 10), (0, 20)]
    manager, server = browser.each("#failures li", "e.textContent")
    assert manager.startswith("rollout manager") and manager.endswith("no answerstacks before the killgenerate b.py:9")
    assert server.startswith("server 1") and "not back" in server and server.endswith("<module> a.py:7")


def write_rollouts(directory, calls, during=lambda rollout: ()):
    """Write three rollouts of a framework. `calls` has each one's (phase, start, end), and its step ends at 7 of 10 s.

    `during` returns a rollout's further events, as (second, kind, fields).
    """
    with WrittenLog(directory) as log:
        log.say("run_started", **STARTED)
        log.say("loaded", role="actor", rollout_id=None, identity=None, saves_as="a")
        for rollout in range(3):
            began = PAST + 10 * rollout
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            commit = 7, "committed", dict(step, samples=[rollout], version=rollout + 1)
            attempt = 5, "attempt", dict(step, cells=[0])
            for second, kind, fields in sorted([attempt, commit, *during(rollout)], key=lambda event: event[0]):
                log.now = began + second
                log.say(kind, **fields)
            log.now = began + 10  # Phases may be logged late.
            for phase, start, end in calls:
                fields = dict(seconds=end - start, at=began + end)
                if phase == "evaluate":
                    log.say("generation_ended", rollout_id=rollout, evaluation=True, **fields)
                else:
                    log.say("phase", phase=phase, **fields)


def test_each_second_of_a_colocated_step_belongs_to_one_phase(tmp_path, browser, view):
    calls = [("generate", 0, 4), ("offload", 4, 4.5), ("train", 4.5, 8), ("offload", 4.5, 5), ("offload", 7.5, 8)]
    calls += [("save", 8, 8.4), ("update", 8.5, 9.3), ("evaluate", 9.3, 10)]
    write_rollouts(tmp_path, calls)
    view()
    assert browser.text("#shares-of") == "rollouts 0 to 2, 10 s each"
    assert shares(browser) == dict(generate=40, evaluate=7, train=25, save=4, update=8, offload=15, other=1)
    in_order = [kind for kind, _, _ in sorted(bars(browser, "[data-key=run] i"), key=lambda bar: bar[1])]
    assert in_order == 3 * ["generate", "offload", "train", "offload", "save", "update", "evaluate"]


def test_training_beside_generation_has_its_own_row(tmp_path, browser, view):
    write_rollouts(tmp_path, [("generate", 0, 9), ("train", 1, 8), ("update", 9, 10)])
    view()
    assert shares(browser) == {"generate": 20, "train generate": 70, "update": 10}
    assert "training beside generation 70.0% 7 s 21 s" in browser.text("#shares")


def test_a_call_that_takes_samples_from_a_queue_is_not_shown_as_generation(tmp_path, browser, view):
    def during(rollout):
        named = dict(rollout_id=rollout, evaluation=False)
        timed = dict(seconds=1.0, at=PAST + 1 + 10 * rollout, tokens=9000, in_background=True)
        return [(0, "generation_began", dict(named, servers=1)), (1, "generation_ended", named | timed)]

    write_rollouts(tmp_path, [("generate", 0, 1), ("train", 1, 10)], during)
    view()
    assert "tokens/s" not in browser.text() and "drafts" not in browser.text()
    assert shares(browser) == dict(rollout=10, train=90)
    assert bars(browser, "[data-key='server 0'] i") == [("background", 0, 100)]


def test_the_wait_for_a_replacement_is_not_training(tmp_path, browser, view):
    """In rollout 1, the trainer waits from its commit until the heal. In rollout 2, a server returns beside training."""
    trainer, server = dict(side="trainer", cell=1, incarnation=0), dict(side="rollout", cell=0, incarnation=0)
    events = {
        1: [(6, "cell_dead", dict(trainer, cause="exit")), (9, "heal", dict(trainer, source=0, version=2))],
        2: [(1, "cell_dead", dict(server, cause="exit")), (4.5, "cell_restarted", server)],
    }
    write_rollouts(tmp_path, [("generate", 0, 4), ("train", 4, 9), ("update", 9, 10)], lambda n: events.get(n, ()))
    view()
    assert shares(browser) == dict(generate=40, train=43.3, update=10, wait=6.7)


def test_discarded_attempts_are_drawn_and_have_their_share(tmp_path, browser, view):
    """Cell 1 dies 1 s into rollout 1's step. Cell 0 fails 1 s later, retries for 1 s, and starts over after the heal."""
    step = dict(role="actor", rollout_id=1, step_index=0, quorum_id=1)
    cell = dict(side="trainer", cell=1, incarnation=0)
    events = [
        (0, "attempt", dict(step, attempt=1, cells=[0, 1])),
        (1, "cell_dead", dict(cell, cause="exit")),
        (2, "decision", dict(step, attempt=1, decision="discard", votes=[[1, "died"]])),
        (2, "attempt", dict(step, attempt=2, cells=[0])),
        (3, "decision", dict(step, attempt=2, decision="discard", votes=[[0, "starts over"]])),
        (4.5, "heal", dict(cell, source=0, version=1)),
    ]
    write_rollouts(tmp_path, [("train", 0, 10)], lambda rollout: events * (rollout == 1))
    view()
    committed = ("train", 2)
    assert attempts(browser, "trainer cell 0") == [committed, ("discarded", 2), ("discarded", 1), committed, committed]
    assert attempts(browser, "trainer cell 1") == [("discarded", 1)]
    assert shares(browser) == dict(train=83.3, discarded=11.7, wait=5)
    assert browser.text("#failures .cost") == "cost 5 s", "the step began 5 s before the attempt that was committed"


def test_a_restart_discards_the_open_attempt_and_the_steps_after_its_checkpoint(tmp_path, browser, view):
    """Each rollout has two steps. The driver dies in rollout 2, and returns to the checkpoint of rollout 0."""
    with WrittenLog(tmp_path) as log:
        log.say("run_started", **STARTED)
        log.say("generation_ended", rollout_id=0, evaluation=True, seconds=0.0, at=log.now, scores={"aime": 0.125})
        for rollout in range(3):
            first, second = (
                dict(role="actor", rollout_id=rollout, step_index=i, quorum_id=1, attempt=0) for i in (0, 1)
            )
            log.say("attempt", **first, cells=[0])
            log.say("attempt", 1, **second, cells=[0])  # The driver logs this before the first step's commit.
            log.say("committed", **first, samples=[])
            log.say("trained", 2, **second, cell=0, samples=[])
            if rollout < 2:
                log.say("committed", **second, samples=[])
                timed = dict(seconds=0.0, at=log.now, scores={"aime": 0.25 + rollout})
                log.say("generation_ended", rollout_id=rollout, evaluation=True, **timed)
        log.say("run_started", **STARTED, resumed=True)
        log.say("restored", checkpoint="iter_0", steps={"actor": [0, 1]}, version=2, lost_rollouts=[1, 2])
    view()
    assert attempts(browser, "trainer cell 0") == [
        ("train", 1),
        ("train", 2),
        *[("discarded", 1), ("discarded", 2)] * 2,
    ]
    values = dict(browser.each(".chart", "[e.querySelector('select').value, e.querySelector('.value').innerText]"))
    assert values["eval/aime"] == "rollout 0: 0.25" and len(browser.each("circle.held-out")) == 2
    assert browser.run("[...scores.get('eval/aime')]") == [[-0.5, 0.125], [0, 0.25]]
    assert "held-out reward on aime 0.25 rollout 0" in browser.text("#facts")
    assert "2 rollouts rolled back" in browser.text("#failures")


def test_the_means_of_lean_rollouts_continue_their_curves_and_the_saving_is_shown(tmp_path, browser, view):
    rows = []
    for rollout in range(12):
        suffix = OF_TRAINED if rollout % 10 else ""
        rows.append({"rollout_id": rollout, f"train/train_rollout_logprob_abs_diff{suffix}": 0.01 * (1 + rollout)})
        rows[-1] |= {f"train/entropy_loss{suffix}": 0.5} | (
            {SAVED_TIME: 41.0, SAVED_RATIO: 0.2} if rollout >= 10 else {}
        )
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    write_rollouts(tmp_path, [])
    view()
    chart = ".chart:has(.more span)"
    assert browser.text(f"{chart} :is(.value, .more)") == "rollout 11: 0.12 of the trained samples"
    assert browser.each(f"{chart} path", "e.getAttribute('d').split('L').length") == [12]
    menu = browser.each(".chart select", "e.textContent")[0]
    assert "train/entropy_loss" in menu and OF_TRAINED not in menu
    assert "saved by lean steps 41 s, 1.20 times as fast" in browser.text("#facts")
