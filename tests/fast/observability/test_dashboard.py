"""The dashboard: its HTTP routes, and its rendering in a browser."""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import numpy as np
import pytest
from starlette.applications import Starlette
from starlette.responses import HTMLResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from megatron_rollout.distributed.ports import bind_socket
from megatron_rollout.http.app import serve
from trainer_hooks.audit.cli import main as audit
from trainer_hooks.events import log
from trainer_hooks.samples.zero_advantages import OF_TRAINED, SAVED_RATIO, SAVED_TIME
from trainer_hooks.trainer import report
from trainer_hooks.trainer.data import Sample
from trainer_hooks.view import dashboard


def write_run(output: Path, *, cells: int = 2, rollouts: int = 4, samples: int = 8) -> None:
    """Write a run with `samples` per rollout and a fake clock. Trainer cell 1 dies in rollout 2 and is replaced."""
    rng, clock = random.Random(1), itertools.count(1_700_000_000, 0.25)
    seconds = SimpleNamespace(time=lambda: next(clock))
    every = range(cells)
    with pytest.MonkeyPatch.context() as patch, log.EventLog(output / "events.jsonl") as events:
        patch.setattr(log, "time", seconds)
        patch.setattr(log, "_sync_directory", print)
        patch.setattr(log.os, "fsync", lambda fd: None)
        say = events.append
        say("run_started", run="demo", trainer_cells=cells, rollout_cells=cells)
        for cell in every:
            say("heal", cell=cell, incarnation=0, source=None, version=0)
        say("quorum", role="actor", quorum_id=1, members=[[cell, 0] for cell in every])
        metrics = report.Report(str(output), rollouts)
        for rollout in range(rollouts):
            for cell in every:
                say("refit", version=rollout + 1, trainer_cell=cell, rollout_cell=cell, ok=True, seconds=0.2)
            metrics.begin(rollout, live_cells=(cells, cells))
            next(itertools.islice(clock, 12, 12), None)  # Generation takes 3 s.
            ids = range(rollout * samples, (rollout + 1) * samples)
            made = {cell: list(ids[cell::cells]) for cell in every}
            for cell, mine in made.items():
                say("generated", rollout_id=rollout, cell=cell, samples=mine)
            say("accepted", rollout_id=rollout, samples=list(ids), roles=["actor"])
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            say("attempt", **step, cells=list(every))
            if rollout == 2:
                say(
                    "cell_dead",
                    side="trainer",
                    cell=1,
                    incarnation=0,
                    role="actor",
                    cause="exit",
                    detail="<b>killed</b>",
                )
                say("cell_restarted", side="trainer", cell=1, incarnation=1, role="actor")
                say("heal", cell=1, incarnation=1, source=0, version=rollout, seconds=0.5, bytes=2_000_000)
            for cell, mine in made.items():
                say("trained", **step, cell=cell, samples=mine)
            say("committed", **step, samples=list(ids), version=rollout + 1, loss=0.5)
            if rollout >= rollouts - 10:
                metrics.samples(rollout, *_samples(ids, rng))
            skill = 1 - 0.97**rollout
            metrics.add({"rollout/reward": skill + rng.gauss(0, 0.03), "rollout/response_length": 100 + 3 * rollout})
            metrics.add_steps([{"loss": rng.gauss(0, 0.1), "train_rollout_logprob_abs_diff": 1e-3 * rng.random()}])
            metrics.end(tokens=rollout * 1000, version=rollout + 1)
            if rollout % 5 == 0:
                metrics.evaluation(rollout, {"eval/reward": skill})
        say("run_finished", rollouts=rollouts)


def _samples(ids: range, rng: random.Random) -> tuple[list[Sample], dict[str, Any]]:
    made = [
        Sample(
            index=i,
            prompt=f"What is {i} + {i}? Think first.",
            response="Let me think. " * rng.randrange(1, 60) + f"The answer is {2 * i}.",
            response_length=rng.randrange(4, 700),
            label=2 * i,
            weight_versions=[[0, 1]],
            status=Sample.Status.COMPLETED,
            cell=0 if i == 0 else -1,
        )
        for i in ids
    ]
    rewards = [float(rng.random() < 0.6) for _ in ids]
    columns = {
        "sample_indices": list(ids),
        "raw_reward": rewards,
        "advantages": [np.full(3, reward - 0.6, np.float32) for reward in rewards],
    }
    return made, columns


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("run")
    write_run(output)
    return output


def test_logs_can_be_read_incrementally(run: Path) -> None:
    client = TestClient(Starlette(routes=dashboard.routes(run)))
    assert "events.jsonl" in client.get("/").text
    events = (run / "events.jsonl").read_bytes()
    assert client.get("/events.jsonl").content == events
    rest = client.get("/events.jsonl", headers={"range": f"bytes={len(events) - 9}-"})
    assert (rest.status_code, rest.content) == (206, events[-9:])
    assert client.get("/events.jsonl", headers={"range": f"bytes={len(events)}-"}).status_code == 416
    assert client.get("/samples").json() == [3, 2, 1, 0]
    assert len(client.get("/samples/3").text.splitlines()) == 8
    assert client.get("/samples/4").status_code == client.get("/control.json").status_code == 404


def test_view_shows_a_run_only_to_the_holder_of_its_url(run: Path) -> None:
    command = [sys.executable, "-m", "trainer_hooks.view", str(run)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as view:
        try:
            url, token = view.stdout.readline().split()[0].split("#")
            with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
                assert token not in client.get("/").raise_for_status().text
                for path in ("/samples", "/samples/3", "/events.jsonl", "/metrics.jsonl", "/summary/0"):
                    assert client.get(path).status_code == 401
                    assert client.get(path, headers={"authorization": f"Bearer {token}"}).status_code == 200
        finally:
            view.kill()


def test_samples_require_the_token(run: Path) -> None:
    client = TestClient(Starlette(routes=dashboard.routes(run, "secret")))
    assert client.get("/events.jsonl").status_code == 200
    for path in ("/samples", "/samples/3"):
        assert (
            client.get(path).status_code == client.get(path, headers={"authorization": "Bearer x"}).status_code == 401
        )
        assert client.get(path, headers={"authorization": "Bearer secret"}).status_code == 200


def test_the_last_rollouts_samples_are_kept(tmp_path: Path) -> None:
    metrics, rng = report.Report(str(tmp_path), 30), random.Random(1)

    def kept() -> list[int]:
        return sorted(int(file.stem) for file in (tmp_path / "samples").iterdir())

    for rollout in range(12):
        metrics.samples(rollout, *_samples(range(3), rng))
    assert kept() == list(range(2, 12))
    metrics.samples(8, *_samples(range(3), rng))  # The run rolled back to a checkpoint.
    assert kept() == list(range(2, 9))
    lines = [json.loads(line) for line in (tmp_path / "samples" / "8.jsonl").read_text().splitlines()]
    assert [line["cell"] for line in lines] == [0, None, None]
    assert lines[1]["label"] == 2 and lines[1]["versions"] == [1]
    assert all(isinstance(line["advantage"], float) for line in lines)


def test_long_responses_are_shortened_in_the_middle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trainer_hooks.events.stored_samples._CHARACTERS", 80)
    samples, data = _samples(range(1), random.Random(1))
    samples[0].response = "begin" + 1000 * "." + "end"
    report.Report(str(tmp_path), 1).samples(0, samples, data)
    response = json.loads((tmp_path / "samples" / "0.jsonl").read_text())["response"]
    assert len(response) < 50 and response.startswith("begin") and response.endswith("end")


def test_the_audit_takes_a_directory_as_the_dashboard_does(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert audit([str(run)]) == audit([str(run / "events.jsonl")])
    first, second, _ = capsys.readouterr().out.split(str(run / "events.jsonl"))
    assert second.endswith(first)


def test_the_dashboard_is_served_without_httptools(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the frameworks nor SGLang install it."""
    monkeypatch.setitem(sys.modules, "httptools", None)
    monkeypatch.delitem(sys.modules, "uvicorn.protocols.http.httptools_impl", raising=False)
    server = serve(Starlette(routes=dashboard.routes(run)), bind_socket("127.0.0.1", 0))
    try:
        assert "<title>" in httpx.get(server.url, trust_env=False, timeout=60).text
        assert (
            httpx.get(server.url, headers={"origin": "http://localhost"}, trust_env=False, timeout=60).status_code
            == 403
        )
    finally:
        server.stop()


def test_a_directory_without_a_run_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert dashboard.main([str(tmp_path)]) == 2
    assert f"{tmp_path} holds no run" in capsys.readouterr().err


# This script searches for a sample, opens it and follows the count of deaths, as a user would.
_CLICKS = """<script>setTimeout(() => {
  id("search").value = "is 29"; id("search").oninput();
  setTimeout(() => document.querySelector("#samples .row").click(), 200);
  document.querySelector("#facts a").click();
}, 1500)</script>"""


@pytest.fixture
def clicked(run: Path) -> Iterator[str]:
    """Serve the dashboard with the click script added, and provide its URL."""
    page = Path(dashboard.__file__).with_name("page.html").read_text().replace("</body>", _CLICKS)
    app = Starlette(routes=[Route("/clicked", lambda request: HTMLResponse(page)), *dashboard.routes(run)])
    server = serve(app, bind_socket("127.0.0.1", 0))
    yield f"{server.url}/clicked"
    server.stop()


needs_chromium = pytest.mark.skipif(
    shutil.which("chromium") is None, reason="needs Chromium (Debian: apt-get install chromium)"
)


def rendered(url: str, profile: Path) -> tuple[str, str]:
    """Return the markup of a page after its scripts have run, and its text."""
    quiet = ["background-networking", "component-update", "sync", "gpu", "quic"]
    browser = ["chromium", "--headless", "--no-first-run", *(f"--disable-{what}" for what in quiet)]
    browser += [f"--user-data-dir={profile}", "--virtual-time-budget=4000", "--dump-dom", url]
    browser += ["--no-sandbox"] * (os.geteuid() == 0)  # The browser does not start as root without this.
    page = subprocess.run(browser, capture_output=True, text=True, timeout=120).stdout.partition("<script>")[0]
    return page, re.sub(r"\s+", " ", re.sub(r"<[^>]+>", " ", page))


@pytest.mark.e2e
@needs_chromium
def test_dashboard_renders_in_a_browser(clicked: str, tmp_path: Path) -> None:
    page, text = rendered(clicked, tmp_path)
    assert "run demo finished" in text and "rollouts trained 4" in text
    assert "trainer cells ready 2 of 2 servers ready 2 of 2" in text and "critics" not in text
    assert page.count("<svg") == 9 and "held out" in text
    assert "deaths 1 redone steps 0" in text and re.search(r"goodput 9\d\.\d%", text)
    assert "trainer 1 ● ready refits server 1 1 restart" in text
    assert "server 0 ● ready weights 4 from trainer 0" in text
    assert "weights 4 reached 2 servers" in text and "run finished after 4 rollouts" in text
    assert "trainer cell 1 died: exit (&lt;b&gt;killed&lt;/b&gt;)" in text, "what a log says is text, not markup"
    assert "rollout 2 trainer cell 1 exit (&lt;b&gt;killed&lt;/b&gt;) back after 0.5 s" in text
    assert re.search(r'<li class="chosen">.{0,80}trainer cell 1 died', page)
    lanes, legend = (page.partition(f'id="{name}"')[2].partition("</table>")[0] for name in ("cells", "legend"))
    drawn = set(re.findall(r'<i class="([a-z ]+)"', lanes)) - {"end"}
    assert "state bad" in drawn and drawn <= set(re.findall(r'<i class="([a-z ]+)"', legend.partition("</span>")[0]))
    axes = [re.findall(r'text-anchor="end">([^<]+)', chart) for chart in page.split("<svg")[1:]]
    assert min(map(len, axes)) >= 2 and axes.count(["0", "1", "2"]) == 2, "the live cells are whole numbers"
    assert '<table id="samples" class="no-cell">' in page, "no sample of the last rollout names its cell"
    assert "1 of 8 samples" in text and "sample 29 of rollout 3" in text


@pytest.mark.e2e
@needs_chromium
def test_the_pause_before_a_run_is_extended_takes_no_room_on_the_timeline(tmp_path, monkeypatch):
    now = SimpleNamespace(seconds=1_700_000_000)
    monkeypatch.setattr(log, "time", SimpleNamespace(time=lambda: now.seconds))
    for rollout in range(2):
        with log.EventLog(tmp_path / "events.jsonl") as events:
            events.append("run_started", run="demo", trainer_cells=1, rollout_cells=0, resumed=rollout > 0)
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            events.append("attempt", **step, cells=[0])
            now.seconds += 10
            events.append("trained", **step, cell=0, samples=[rollout])
            events.append("committed", **step, samples=[rollout], version=rollout + 1, loss=0.5)
            events.append("run_finished", rollouts=rollout + 1)
        now.seconds += 52 * 3600
    server = serve(Starlette(routes=dashboard.routes(tmp_path)), bind_socket("127.0.0.1", 0))
    try:
        page, text = rendered(server.url, tmp_path / "profile")
    finally:
        server.stop()
    assert "goodput 100.0%" in text and "time 20 s paused 52.0 h" in text
    bars = re.findall(r'<i class="(train|end pause)"[^>]* style="left: ([\d.]+)%; width: ([\d.]+)%', page)
    assert bars == [("train", "0", "50"), ("train", "50", "50"), ("end pause", "50", "0")]


@pytest.mark.e2e
@needs_chromium
def test_the_generation_of_a_framework_is_drawn_on_the_servers_that_were_ready(tmp_path, monkeypatch):
    now = SimpleNamespace(seconds=1_700_000_000)
    monkeypatch.setattr(log, "time", SimpleNamespace(time=lambda: now.seconds))
    with log.EventLog(tmp_path / "events.jsonl") as events:
        events.append("run_started", run="demo", trainer_cells=1, rollout_cells=0, generates=False)
        events.append("generation_began", rollout_id=0, evaluation=False, servers=2)
        now.seconds += 20
        events.append("cell_dead", side="rollout", cell=1, incarnation=0, cause="hung", stacks="<module> a.py:7")
        now.seconds += 20
        events.append("generation_ended", rollout_id=0, evaluation=False, seconds=40.0, at=0.0, tokens=6000)
        now.seconds += 60  # Some versions log a rollout only once it is trained.
        late = dict(seconds=10.0, at=now.seconds - 20.0, tokens=7000, tokens_per_step=1.25)
        events.append("generation_ended", rollout_id=1, evaluation=False, **late)
        events.append("manager_dead", cause="no answer", stacks="generate b.py:9")
    server = serve(Starlette(routes=dashboard.routes(tmp_path)), bind_socket("127.0.0.1", 0))
    try:
        page, text = rendered(server.url, tmp_path / "profile")
    finally:
        server.stop()
    assert (
        "kept tokens/s 700 tokens per step with drafts 1.25" in text
        and "server 0 ● ready" in text
        and "server 1 ● dead" in text
    )
    bars = re.findall(r'<i class="generate"[^>]* style="left: ([\d.]+)%; width: ([\d.]+)%', page)
    assert bars == [("0", "40"), ("70", "10"), ("0", "20")]
    assert "server 1 hung stacks before the kill &lt;module&gt; a.py:7" in text
    assert "rollout manager no answer stacks before the kill generate b.py:9 not back" in text


def framework_page(directory, monkeypatch, calls, during=lambda rollout: ()):
    """Render three rollouts of a framework. `calls` has each one's (phase, start, end), and its step ends at 7 of 10 s.

    `during` returns a rollout's further events, as (second, kind, fields).
    """
    now = SimpleNamespace(seconds=1_700_000_000)
    monkeypatch.setattr(log, "time", SimpleNamespace(time=lambda: now.seconds))
    with log.EventLog(directory / "events.jsonl") as events:
        events.append("run_started", run="demo", trainer_cells=1, rollout_cells=0, generates=False)
        for rollout in range(3):
            began = 1_700_000_000 + 10 * rollout
            step = dict(role="actor", rollout_id=rollout, step_index=0, quorum_id=1, attempt=0)
            commit = 7, "committed", dict(step, samples=[rollout], version=rollout + 1)
            attempt = 5, "attempt", dict(step, cells=[0])
            for second, kind, fields in sorted([attempt, commit, *during(rollout)], key=lambda event: event[0]):
                now.seconds = began + second
                events.append(kind, **fields)
            now.seconds = began + 10  # Phases may be logged late.
            for phase, start, end in calls:
                fields = dict(seconds=end - start, at=began + end)
                if phase == "evaluate":
                    events.append("generation_ended", rollout_id=rollout, evaluation=True, **fields)
                else:
                    events.append("phase", phase=phase, **fields)
    server = serve(Starlette(routes=dashboard.routes(directory)), bind_socket("127.0.0.1", 0))
    try:
        return rendered(server.url, directory / "profile")
    finally:
        server.stop()


@pytest.mark.e2e
@needs_chromium
def test_each_second_of_a_colocated_step_belongs_to_one_phase(tmp_path, monkeypatch):
    calls = [("generate", 0, 4), ("offload", 4, 4.5), ("train", 4.5, 8), ("offload", 4.5, 5), ("offload", 7.5, 8)]
    calls += [("save", 8, 8.4), ("update", 8.5, 9.3), ("evaluate", 9.3, 10)]
    page, text = framework_page(tmp_path, monkeypatch, calls)
    assert "rollouts 1 to 2, 10 s each phase" in text
    shares = "rewards 4 s 40.0% evaluation 0.7 s 7.0% training 2.5 s 25.0% saves 0.4 s 4.0% weight updates 0.8 s 8.0%"
    assert f"{shares} offloads 1.5 s 15.0% other 0.1 s 1.0%" in text
    lane = page.partition(">step<")[2].partition("</tr>")[0]
    assert sorted(re.findall(r'<i class="(\w+)"', lane)) == sorted(3 * [phase for phase, _, _ in calls])


@pytest.mark.e2e
@needs_chromium
def test_generation_beside_training_counts_for_both(tmp_path, monkeypatch):
    _, text = framework_page(tmp_path, monkeypatch, [("generate", 0, 9), ("train", 1, 8), ("update", 9, 10)])
    assert "phases overlap" in text
    assert "rewards 9 s 90.0% training 7 s 70.0% weight updates 1 s 10.0% other 0 s 0.0%" in text


@pytest.mark.e2e
@needs_chromium
def test_a_call_that_takes_samples_from_a_queue_is_not_shown_as_generation(tmp_path, monkeypatch):
    def during(rollout):
        named = dict(rollout_id=rollout, evaluation=False)
        timed = dict(seconds=1.0, at=1_700_000_001.0 + 10 * rollout, tokens=9000, in_background=True)
        return [(0, "generation_began", dict(named, servers=1)), (1, "generation_ended", named | timed)]

    page, text = framework_page(tmp_path, monkeypatch, [("generate", 0, 1), ("train", 1, 10)], during)
    assert (
        "tokens/s" not in text
        and "drafts" not in text
        and "share rollout function 1 s 10.0% training 9 s 90.0%" in text
    )
    assert re.findall(r'<i class="(\w+)"[^>]* width: (\d+)%', page.partition(">server 0<")[2])[0] == (
        "background",
        "100",
    )


@pytest.mark.e2e
@needs_chromium
def test_the_wait_for_a_replacement_is_not_training(tmp_path, monkeypatch):
    """In rollout 1, the trainer waits from its commit until the heal. In rollout 2, a server returns beside training."""
    trainer, server = dict(side="trainer", cell=1, incarnation=0), dict(side="rollout", cell=0, incarnation=0)
    events = {
        1: [(6, "cell_dead", dict(trainer, cause="exit")), (9, "heal", dict(trainer, source=0, version=2))],
        2: [(1, "cell_dead", dict(server, cause="exit")), (4.5, "cell_restarted", server)],
    }
    calls = [("generate", 0, 4), ("train", 4, 9), ("update", 9, 10)]
    _, text = framework_page(tmp_path, monkeypatch, calls, lambda rollout: events.get(rollout, ()))
    assert "training 4 s 40.0% weight updates 1 s 10.0% waiting for replacements 1 s 10.0% other 0 s" in text


def bars_of(page, lane):
    """Return the kind and the seconds of each bar of an attempt in a lane of the timeline."""
    row = page.partition(f">{lane}<")[2].partition("</tr>")[0]
    return re.findall(r'<i class="(train|discarded)" title="[^"]*, ([\d.]+) s"', row)


@pytest.mark.e2e
@needs_chromium
def test_discarded_attempts_are_drawn_and_count_as_lost_time(tmp_path, monkeypatch):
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
    page, text = framework_page(tmp_path, monkeypatch, [("train", 0, 10)], lambda rollout: events * (rollout == 1))
    committed = ("train", "2")
    assert bars_of(page, "trainer 0") == [committed, ("discarded", "2"), ("discarded", "1"), committed, committed]
    assert bars_of(page, "trainer 1") == [("discarded", "1")]
    assert "10 s each; 4.5 s lost to failures" in text
    assert "training 7.8 s 77.5% discarded attempts 1.5 s 15.0% waiting for replacements 0.75 s 7.5% other 0 s" in text


@pytest.mark.e2e
@needs_chromium
def test_a_restart_discards_the_open_attempt_and_the_steps_after_its_checkpoint(tmp_path, monkeypatch):
    """Each rollout has two steps. The driver dies in rollout 2, and returns to the checkpoint of rollout 0."""
    now = SimpleNamespace(seconds=1_700_000_000)
    monkeypatch.setattr(log, "time", SimpleNamespace(time=lambda: now.seconds))
    started = dict(run="demo", trainer_cells=1, rollout_cells=0, generates=False)
    with log.EventLog(tmp_path / "events.jsonl") as events:
        events.append("run_started", **started)
        for rollout in range(3):
            first, second = (
                dict(role="actor", rollout_id=rollout, step_index=i, quorum_id=1, attempt=0) for i in (0, 1)
            )
            events.append("attempt", **first, cells=[0])
            now.seconds += 1
            events.append("attempt", **second, cells=[0])  # The driver logs this before the first step's commit.
            events.append("committed", **first, samples=[])
            now.seconds += 2
            events.append("trained", **second, cell=0, samples=[])
            if rollout < 2:
                events.append("committed", **second, samples=[])
                timed = dict(seconds=0.0, at=now.seconds, scores={"aime": 0.25 + rollout})
                events.append("generation_ended", rollout_id=rollout, evaluation=True, **timed)
        events.append("run_started", **started, resumed=True)
        events.append("restored", checkpoint="iter_0", steps={"actor": [0, 1]}, version=2, lost_rollouts=[1, 2])
    server = serve(Starlette(routes=dashboard.routes(tmp_path)), bind_socket("127.0.0.1", 0))
    try:
        page, text = rendered(server.url, tmp_path / "profile")
    finally:
        server.stop()
    assert bars_of(page, "trainer 0") == [("train", "1"), ("train", "2"), *[("discarded", "1"), ("discarded", "2")] * 2]
    assert "eval/aime" in text and page.count("<circle") == 1 and ">0.25</b>" in page


@pytest.mark.e2e
@needs_chromium
def test_the_means_of_lean_rollouts_continue_their_curves_and_the_saving_is_shown(tmp_path, monkeypatch):
    rows = []
    for rollout in range(12):
        suffix = OF_TRAINED if rollout % 10 else ""
        rows.append({"rollout_id": rollout, f"train/train_rollout_logprob_abs_diff{suffix}": 0.01 * (1 + rollout)})
        rows[-1] |= {f"train/entropy_loss{suffix}": 0.5} | (
            {SAVED_TIME: 41.0, SAVED_RATIO: 0.2} if rollout >= 10 else {}
        )
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    page, text = framework_page(tmp_path, monkeypatch, [])
    (chart,) = (chart for chart in page.split('class="chart"') if "of the trained samples" in chart)
    assert re.search(r'class="curve" d="([^"]*)"', chart)[1].count(",") == 12 and '<b class="">0.12</b>' in chart
    assert "train/entropy_loss" in text and OF_TRAINED not in text
    assert "saved by lean steps 41 s, 1.20 times as fast" in text


def test_damaged_log_is_reported_in_one_line(run, tmp_path, capsys):
    damaged = tmp_path / "damaged"
    damaged.mkdir()
    (damaged / "events.jsonl").write_text("not an event\n" + (run / "events.jsonl").read_text())
    assert dashboard.main([str(damaged)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ") and "events.jsonl" in line
