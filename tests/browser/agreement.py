"""Checks that hold for every run: its account covers the wall clock, and all that show its figures agree."""

from collections import Counter
from itertools import pairwise

import pytest

from trainer_hooks.events.account import UNCOUNTED
from trainer_hooks.events.run_health import RunHealth
from trainer_hooks.report.run_report import run_page
from trainer_hooks.report.status import read_status

_ENDS = "launch_ended", "run_started", "restored"
_FAILURES = *_ENDS, "cell_dead", "cell_suspended", "straggler", "decision", "refit"


def intervals_of(account):
    return [interval for span in account.spans for interval in span.intervals]


def check_account(account, events):
    """Compare the account of these events with their times, and its figures with plain sums of its intervals."""
    intervals = intervals_of(account)
    edges = [events[0].time, *(edge for part in intervals for edge in part[:2]), max(event.time for event in events)]
    assert edges[::2] == edges[1::2] and all(left <= right for left, right in pairwise(edges))
    costs, elapsed_s = Counter(), 0.0
    for start, end, phase, loss, causes in intervals:
        assert bool(loss) == bool(causes)
        assert all(cause == len(events) or events[cause].kind in _FAILURES for cause in causes)
        elapsed_s += end - start if loss or phase not in UNCOUNTED else 0.0
        costs.update({(cause, loss): (end - start) / len(causes) for cause in causes})
    listed = {(cause, part): s for cause, parts in account.costs().items() for part, s in parts.items()}
    for key in {*costs, *listed}:
        assert key[1] == "slowdown" or costs[key] == pytest.approx(listed.get(key, 0.0), abs=1e-3)
    assert (account.lost_s, account.elapsed_s) == pytest.approx((sum(listed.values()), elapsed_s), abs=1e-2)
    assert elapsed_s < 1e-3 or account.goodput == pytest.approx(1 - account.lost_s / elapsed_s, abs=1e-6)
    curve = account.goodput_by_rollout()
    assert not curve or curve[max(curve)] == account.goodput


def check_truncations(events, count=12):
    """Cut a log after each event, with a live and a killed driver. A viewer who opens it only then must see the same."""
    followed, every = RunHealth(), max(1, len(events) // count)
    for length, event in enumerate(events, 1):
        followed.see(event)
        if (len(events) - length) % every:
            followed.account(length if length % 2 else None)
            continue
        for killed in (length, None):
            check_account(account := followed.account(killed), events[:length])
            opened = RunHealth()
            for earlier in events[:length]:
                opened.see(earlier)
            assert intervals_of(opened.account(killed)) == intervals_of(account)
            assert opened.account(killed).goodput == pytest.approx(account.goodput, abs=2e-6)


def check_page(browser, directory):
    """Compare the headline, the chart, the failures and the table of an ended run with `status` and `report`."""
    browser.enter("#window", "0")
    goodput = read_status(directory).goodput
    assert browser.text("#facts [data-key=goodput] dd") == f"{goodput:.1%}"
    assert f"| Goodput | {goodput:.1%}; failures cost " in run_page(directory)
    assert browser.run("seriesOf('perf/goodput', rolloutRows())[0].points.at(-1)?.[1] ?? null") in (goodput, None)
    rows, slower_s = browser.run("[spent(0, Infinity).rows, slowdown(0, Infinity)]")
    lost_s, all_s = (sum(row[column] for row in rows) for column in ("lost", "all"))
    assert 1 - (lost_s + slower_s) / all_s == pytest.approx(goodput, abs=2e-3)
    if goodput < 1:
        cost = browser.text("#failures-of").partition("which cost ")[2].partition(" of the")[0]
        assert browser.text("#lost-in-rollouts").startswith(f"Failures cost {cost} of this time")
        assert "in the whole run" not in browser.text("#lost-in-rollouts")
