"""The account covers the wall clock of real and simulated runs wherever they are cut off, and its figures agree."""

import tarfile
import time
from pathlib import Path

import pytest
from simulation.patching import simulated
from simulation.world import simulate

from tests.browser.agreement import check_truncations
from trainer_hooks.events.log import read_events
from trainer_hooks.events.run_reader import RunReader
from trainer_hooks.report.status import read_status

TESTS = Path(__file__).parents[2]


def unpack(archive, directory):
    """Return the runs in an archive, without their checkpoints."""
    with tarfile.open(archive) as tar:
        logs = [member for member in tar if member.name.endswith(("events.jsonl", "metrics.jsonl", "heartbeat"))]
        tar.extractall(directory, logs, filter="data")
    return [log.parent for log in directory.rglob("events.jsonl")]


def test_the_stored_runs_of_all_releases(tmp_path):
    archives = [*TESTS.glob("hosts/stored/*run*.tar.xz"), *TESTS.glob("fast/migrations/stored_runs/*.tar.xz")]
    runs = [run for archive in archives for run in unpack(archive, tmp_path / archive.name)]
    assert len(runs) > 40
    for run in runs:
        check_truncations(events := read_events(run / "events.jsonl"), count=4)
        assert read_status(run).rollouts_done == 1 + max(e["rollout_id"] for e in events if e.kind == "committed")


def test_the_killed_run_of_miles_has_lost_the_time_after_its_checkpoint(tmp_path):
    (run,) = unpack(TESTS / "hosts/stored/f3ffb8ed-miles-killed-run.tar.xz", tmp_path)
    events = list((reader := RunReader(run)).read())
    update, trained, save, last = (events[seq] for seq in (2, 19, 22, -1))
    assert (update["phase"], trained["phase"], save["phase"]) == ("update", "train", "save")
    account = reader.account(reader.state(time.time()))
    lost_s = last.time - trained["at"] - save["seconds"]
    elapsed_s = last.time - update["at"] + update["seconds"]
    assert (account.lost_s, account.elapsed_s) == pytest.approx((lost_s, elapsed_s), abs=1e-3)
    assert reader.health.counts()["perf/live_trainer_cells"] == 1, "Miles' own trainer logs no heal"


def test_the_logs_of_the_simulation():
    kinds = set()
    for seed in range(12):
        shown = []
        with simulated():
            simulate(seed, show=shown.append)
        check_truncations(shown[1:], count=4)
        kinds |= {event.kind for event in shown[1:]}
    assert {"cell_dead", "cell_restarted", "restored"} <= kinds
