"""What the dashboard loads: the condensed event log, the rows of metrics.jsonl and the audit's verdict."""

import json
import math
import time
from contextlib import closing

import pytest
from dist_utils import wait_for

from tests.browser.written_runs import WrittenRun
from trainer_hooks.events import log_summary
from trainer_hooks.events.log import EventLog
from trainer_hooks.events.metrics_file import MetricsWriter
from trainer_hooks.view.feed import Feed


@pytest.fixture
def log(tmp_path):
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("run_started", run="a", trainer_cells=1, rollout_cells=1)
        yield log


def accept(log, rollout):
    log.append("accepted", rollout_id=rollout, samples=[1, 'a",]'], roles=["actor"])


@pytest.fixture
def summary(tmp_path):
    with closing(Feed(tmp_path)) as feed:
        yield feed


def read(summary, after=-1, rows=0, revision=0):
    return json.loads(summary.since(after + 1, rows, revision, has_token=True))


@pytest.fixture(autouse=True)
def whole_reads_and_a_short_timeline(monkeypatch):
    monkeypatch.setattr(log_summary, "_READ_S", float("inf"))
    monkeypatch.setattr(log_summary, "TIMELINE_EVENTS", 2)


def test_only_new_events_are_sent_and_samples_are_counted(log, summary):
    assert len(read(summary)["events"]) == 1
    accept(log, 0)
    assert [(event["seq"], event["samples"]) for event in read(summary, 0)["events"]] == [(1, 2)]
    assert read(summary, 1)["events"] == []


def test_each_viewer_gets_only_the_spans_that_have_changed_since_its_last_reply(tmp_path, summary):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(2)
        run.save()
        run.rollouts(3)
        early, late = read(summary)["account"], read(summary)["account"]
        count = len(early["spans"])
        assert read(summary, revision=late["revision"])["account"]["spans_from"] == count
        run.say("launch_ended", outcome="failed", cause="KeyError")
    assert [read(summary, revision=reply["revision"])["account"]["spans_from"] for reply in (late, early)] == [
        count - 4
    ] * 2
    with closing(Feed(tmp_path)) as restarted:
        assert read(restarted, revision=late["revision"])["account"]["spans_from"] == 0


def test_a_long_log_is_read_over_several_requests(log, summary, monkeypatch):
    monkeypatch.setattr(log_summary, "_READ_S", 0)
    accept(log, 0)
    first, second = read(summary), read(summary)
    assert 0 < first["progress"] < second["progress"] == 1
    assert "events" not in first and len(second["events"]) == 2


def test_old_refits_are_dropped_unless_they_changed_a_cells_state(log, summary):
    for version in range(10):
        if version == 4:
            log.append("cell_dead", side="rollout", cell=0, incarnation=1, cause="exit")
        log.append("refit", version=version, trainer_cell=0, rollout_cell=0, ok=True)
    found = read(summary)
    assert [event.get("version", event["kind"]) for event in found["events"][1:]] == [0, "cell_dead", 4, 8, 9]
    assert found["timeline_from"] == found["events"][-2]["time"]


def test_a_half_written_line_is_read_once_it_is_complete(log, summary):
    accept(log, 0)
    whole = log.path.read_bytes()
    for content, count in ((whole[:-9], 1), (whole, 2)):
        log.path.write_bytes(content)
        found = read(summary)
        assert (found["progress"], found["problem"], len(found["events"])) == (1, "", count)


def test_damage_is_named_and_the_events_before_it_are_shown(log, summary):
    accept(log, 0)
    log.path.write_text(log.path.read_text().replace("actor", "other"))
    found = read(summary)
    assert "events.jsonl, line 2" in found["problem"] and len(found["events"]) == 1


def test_a_new_run_in_the_same_directory_starts_a_new_summary(log, summary):
    before = read(summary)
    log.path.unlink()
    with EventLog(log.path) as new:
        new.append("run_started", run="another", trainer_cells=1, rollout_cells=1)
    after = read(summary)
    assert after["id"] != before["id"] and [event["run"] for event in after["events"]] == ["another"]


def test_each_place_of_a_cell_that_has_failed_is_listed(log, summary):
    for cell, node, outcome in [(0, "a", "serving"), (1, "b", "serving"), (1, "b", "failed"), (1, "c", "failed")]:
        named = dict(side="trainer", cell=cell, incarnation=1)
        log.append("place", **named, gpus=f"GPU 0 of {node}", places=[[node, 0]], outcome=outcome)
    assert read(summary)["places"] == [
        "GPU 0 of b, under trainer cell 1: 1 failure in 0.0 h of service",
        "GPU 0 of c, under trainer cell 1: 0 failures in 0.0 h of service, and 1 failed attempt to start or connect",
    ]


def test_excluded_hardware_is_listed_with_its_evidence_until_an_operator_lifts_that(log, summary):
    cell = dict(side="trainer", cell=1, incarnation=2)
    log.append("gpus_excluded", **cell, gpus="GPU 3 of 10.0.0.7", cause="It died 6 times", places=[["node", 3]])
    log.append("cell_resumed", **cell)
    assert read(summary)["excluded"] == ["GPU 3 of 10.0.0.7, under trainer cell 1: It died 6 times"]
    log.append("cell_resumed", **cell, places=[["node", 3]])
    assert read(summary)["excluded"] == []


def test_only_new_rows_are_sent_and_broken_lines_are_named(tmp_path, summary):
    path = tmp_path / "metrics.jsonl"
    path.write_text('{"rollout_id": 0, "kl": NaN}\n{"rollout_id": 1, "k{"rollout_id": 2}\n[]\n{"rollout_id": 3, "to')
    found = read(summary)
    assert found["rows"] == [{"rollout_id": 0, "kl": None}] and found["broken_rows"]["first"] == [2, 3]
    MetricsWriter(tmp_path).append({"rollout_id": 3, "kl": math.inf, "loss": 0.5})
    found = read(summary, rows=found["row_count"])
    assert found["rows"] == [{"rollout_id": 3, "loss": 0.5}] and found["broken_rows"]["count"] == 2


def verdict(summary):
    wait_for(lambda: (found := read(summary))["audit"] and found["audit"].get("events") == found["count"])
    return read(summary)["audit"]


def test_the_audit_follows_the_log_and_waits_for_the_effect_of_an_injected_fault(tmp_path, summary):
    with WrittenRun(tmp_path) as run:
        run.start().rollouts(2)
        run.say("fault_injected", fault="kill", side="trainer", cell=1, how="SIGKILL", kills=True)
        assert verdict(summary)["problems"] == 2, "the run is silent, so nothing will explain the fault"
        run.now = time.time()
        run.rollout()
        assert (verdict(summary)["samples"], verdict(summary)["problems"]) == (24, 0)


def test_the_audit_outlasts_a_failing_disk_and_gives_no_verdict_once_it_has_ended(log, summary):
    assert verdict(summary)["problems"] == 0
    away = log.path.rename(log.path.with_name("away"))
    wait_for(lambda: "No such file" in read(summary)["audit"].get("error", ""))
    away.rename(log.path)
    assert verdict(summary)["problems"] == 0
    summary._audit._process.kill()
    wait_for(lambda: read(summary)["audit"] == {"error": "its process has exited with status -9"})


def test_a_cause_that_is_not_unicode_is_sent_too(log, summary):
    log.append("launch_ended", outcome="failed", cause="OSError: /data/\udcff")
    assert read(summary)["state"]["cause"] == "OSError: /data/\udcff"


def test_the_events_of_single_cells_are_sent_in_order_with_their_samples_counted(log, summary):
    log.append("generated", rollout_id=0, cell=0, samples=[1, 2])
    log.append("weights", side="rollout", cell=0, model="actor", version=1, checksum="a")
    accept(log, 0)
    assert [(event["seq"], event["samples"]) for event in read(summary, 0)["events"]] == [(1, 2), (3, 2)]
    assert [event["kind"] for event in read(summary, 1)["events"]] == ["accepted"]
