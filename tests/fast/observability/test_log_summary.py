"""The condensed event log that the dashboard loads."""

import json

import pytest

from trainer_hooks.events import log_summary
from trainer_hooks.events.log import EventLog
from trainer_hooks.events.log_summary import LogSummary


@pytest.fixture
def log(tmp_path):
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="a", trainer_cells=1, rollout_cells=1)
        yield log


def accept(log, rollout):
    log.append("accepted", rollout_id=rollout, samples=[1, 'a",]'], roles=["actor"])


def read(summary, after=-1):
    return json.loads(summary.since(after))


@pytest.fixture(autouse=True)
def whole_reads(monkeypatch):
    monkeypatch.setattr(log_summary, "_READ_S", float("inf"))


def test_only_new_events_are_sent_and_samples_are_counted(log):
    summary = LogSummary(log.path)
    assert len(read(summary)["events"]) == 1
    accept(log, 0)
    assert [(event["seq"], event["samples"]) for event in read(summary, 0)["events"]] == [(1, 2)]
    assert read(summary, 1)["events"] == []


def test_a_long_log_is_read_over_several_requests(log, monkeypatch):
    monkeypatch.setattr(log_summary, "_READ_S", 0)
    accept(log, 0)
    summary = LogSummary(log.path)
    first, second = read(summary), read(summary)
    assert 0 < first["progress"] < second["progress"] == 1
    assert (len(first["events"]), len(second["events"])) == (0, 2)


def test_old_refits_are_dropped_unless_they_changed_a_cells_state(log, monkeypatch):
    monkeypatch.setattr(log_summary, "TIMELINE_EVENTS", 2)
    for version in range(10):
        if version == 4:
            log.append("cell_dead", side="rollout", cell=0, incarnation=1, cause="exit")
        log.append("refit", version=version, trainer_cell=0, rollout_cell=0, ok=True)
    found = read(LogSummary(log.path))
    assert [event.get("version", event["kind"]) for event in found["events"][1:]] == [0, "cell_dead", 4, 8, 9]
    assert found["timeline_from"] == found["events"][-2]["time"]


def test_a_half_written_line_is_read_once_it_is_complete(log):
    accept(log, 0)
    whole, summary = log.path.read_bytes(), LogSummary(log.path)
    for content, count in ((whole[:-9], 1), (whole, 2)):
        log.path.write_bytes(content)
        found = read(summary)
        assert (found["progress"], found["problem"], len(found["events"])) == (1, "", count)


def test_damage_is_named_and_the_events_before_it_are_shown(log):
    accept(log, 0)
    log.path.write_text(log.path.read_text().replace("actor", "other"))
    found = read(LogSummary(log.path))
    assert "events.jsonl, line 2" in found["problem"] and len(found["events"]) == 1


def test_a_new_run_in_the_same_directory_starts_a_new_summary(log):
    summary = LogSummary(log.path)
    before = read(summary)
    log.path.unlink()
    with EventLog(log.path) as new:
        new.append("run_started", run="another", trainer_cells=1, rollout_cells=1)
    after = read(summary)
    assert after["id"] != before["id"] and [event["run"] for event in after["events"]] == ["another"]


def test_each_place_of_a_cell_that_has_failed_is_listed(log):
    summary = LogSummary(log.path)
    for cell, node, outcome in [(0, "a", "serving"), (1, "b", "serving"), (1, "b", "failed"), (1, "c", "failed")]:
        named = dict(side="trainer", cell=cell, incarnation=1)
        log.append("place", **named, gpus=f"GPU 0 of {node}", places=[[node, 0]], outcome=outcome)
    assert json.loads(summary.since(0))["places"] == [
        "GPU 0 of b, under actor cell 1: 1 failure(s) in 0.0 h of service",
        "GPU 0 of c, under actor cell 1: 0 failure(s) in 0.0 h of service, and 1 failed start(s) or link(s)",
    ]


def test_excluded_hardware_is_listed_with_its_evidence_until_an_operator_lifts_that(log):
    summary = LogSummary(log.path)
    cell = dict(side="trainer", cell=1, incarnation=2)
    log.append("gpus_excluded", **cell, gpus="GPU 3 of 10.0.0.7", cause="It died 6 times", places=[["node", 3]])
    log.append("cell_resumed", **cell)
    assert json.loads(summary.since(0))["excluded"] == ["GPU 3 of 10.0.0.7, under trainer cell 1: It died 6 times"]
    log.append("cell_resumed", **cell, places=[["node", 3]])
    assert json.loads(summary.since(0))["excluded"] == []
