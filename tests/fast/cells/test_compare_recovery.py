"""tests/release/compare_recovery.py runs each checkout's own code, and says which schedules have become worse."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests/release"))

import compare_recovery  # noqa: E402


def results(*rollouts, violations=()):
    return [
        dict(seed=seed, rollouts=count, violation="broken" * (seed in violations), ending="", last_resorts=0)
        | {"ends_needlessly": False}
        for seed, count in enumerate(rollouts)
    ]


def test_a_regression_is_a_clear_loss_of_rollouts():
    new = results(11, 10, 18, 7, 6, 10, 10, violations=(5, 6))
    old = results(10, 10, 20, 8, 8, 10, 10, violations=(6,))
    summary = compare_recovery.summarize(new, {"v1": old})
    assert (summary["more_rollouts_than_v1"], summary["fewer_rollouts_than_v1"]) == (1, 3)
    assert summary["over_10_percent_fewer_than_v1"] == {"3": [7, 8], "4": [6, 8]}
    assert summary["regressions_from_v1"] == [4] and list(summary["failing_seeds"]) == ["5", "6"]


def test_ends_are_counted_by_cause_and_new_ones_are_listed():
    new, old = results(4, 4, 4), results(4, 4, 4)
    new[0]["ending"] = "error: The run failed: x. It was restarted 3 times, the limit of --max-run-restarts."
    new[1]["ending"] = old[1]["ending"] = old[2]["ending"] = "OSError: No space left on device"
    summary = compare_recovery.summarize(new, {"v1": old})
    assert summary["ends_by_cause"] == {"restarts used up": 1, "an error that also ends a run without cells": 1}
    assert summary["ends_unlike_v1"] == [0] and sum(summary["ends_by_cause_of_v1"].values()) == 2


def test_an_end_is_a_regression_only_if_it_is_needless_and_the_baseline_goes_on():
    new, old = results(0, 0, 0, 0), results(1, 1, 1, 0)  # The baseline's last run hangs in its start.
    for result in (*new, old[1]):
        result["ending"] = "after 2 h"
    new[0]["ends_needlessly"] = new[1]["ends_needlessly"] = new[3]["ends_needlessly"] = True
    summary = compare_recovery.summarize(new, {"v1": old})
    assert (summary["regressions_from_v1"], summary["needless_ends"]) == ([0], 3) and compare_recovery.has_failed(
        summary
    )
    assert not compare_recovery.has_failed(compare_recovery.summarize(new[1:], {"v1": old[1:]}))


@pytest.mark.parametrize("baseline", [{}, {"violation": "broken"}, {"ending": "after 2 h", "ends_needlessly": True}])
def test_a_violation_fails_whatever_the_baseline_does(baseline):
    old = [results(0)[0] | baseline]
    assert compare_recovery.has_failed(compare_recovery.summarize(results(6, violations=(0,)), {"v1": old}))


def compare_with_a_bug(tmp_path, module, line, options):
    """Return the summary for a copy of this checkout in which `line` ends a module. The command must fail."""
    broken = tmp_path / "broken"
    for source in compare_recovery.SOURCES:
        shutil.copytree(ROOT / source, broken / source, ignore=shutil.ignore_patterns("__pycache__"))
    with (broken / "trainer_hooks" / module).open("a") as file:
        file.write(f"{line}\n")
    options += f" --baseline {ROOT} --candidate {broken} --output {tmp_path}/result.json"
    done = subprocess.run([sys.executable, compare_recovery.__file__, *options.split()], capture_output=True, text=True)
    assert done.returncode == 1 and (tmp_path / "result.json").exists(), done.stderr
    return json.loads((tmp_path / "result.json").read_text())


@pytest.mark.slow
def test_a_checkout_that_never_replaces_a_cell_trains_fewer_rollouts(tmp_path):
    bug = "cells/supervision/fleet.py", "Fleet.launch_due = lambda self: None"
    assert compare_with_a_bug(tmp_path, *bug, "--schedules 6")[f"regressions_from_{ROOT.name}"]


@pytest.mark.slow
def test_a_crash_in_every_start_over_fails_the_comparison(tmp_path):
    bug = "frameworks/checkpoints/resume.py", "set_aside = lambda: None"
    failing = compare_with_a_bug(tmp_path, *bug, "--schedules 20")["failing_seeds"]
    assert failing and all("TypeError" in violation for violation in failing.values())


def test_an_extracted_revision_has_what_its_simulation_imports(tmp_path):
    checkout = compare_recovery.checkout_of("HEAD", tmp_path)
    assert (checkout / compare_recovery.SUPPORT / "fake_framework.py").exists()


@pytest.mark.slow
def test_release_0_7_0_and_a_commit_meet_a_hang_in_the_same_call():
    """This schedule's first hang begins at a time when one release takes a step and the other saves."""
    options = ["--baseline", "51cce94c", "--candidate", "HEAD", "--schedules", "1", "--first-seed", "60423742"]
    done = subprocess.run([sys.executable, compare_recovery.__file__, *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["rollouts"] > 30
