"""The dashboard's HTTP routes and its command. The `test_page_*.py` files look at it in a browser."""

from __future__ import annotations

import json
import random
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from tests.browser.chromium import served
from tests.browser.written_runs import WrittenRun
from trainer_hooks.audit.cli import main as audit
from trainer_hooks.trainer import report
from trainer_hooks.trainer.data import Sample
from trainer_hooks.view import dashboard
from trainer_hooks.view.feed import Feed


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
    with WrittenRun(tmp_path_factory.mktemp("run")) as run:
        run.start().rollouts(4)
        run.finish()
    return run.directory


def test_logs_can_be_read_incrementally(run: Path) -> None:
    client = TestClient(Starlette(routes=dashboard.routes(Feed(run))))
    events = (run / "events.jsonl").read_bytes()
    assert client.get("/events.jsonl").content == events
    rest = client.get("/events.jsonl", headers={"range": f"bytes={len(events) - 9}-"})
    assert (rest.status_code, rest.content) == (206, events[-9:])
    assert client.get("/events.jsonl", headers={"range": f"bytes={len(events)}-"}).status_code == 416
    assert len(client.get("/samples/3").text.splitlines()) == 8
    assert client.get("/samples/4").status_code == client.get("/control.json").status_code == 404


def test_view_shows_a_run_only_to_the_holder_of_its_url(run: Path) -> None:
    command = [sys.executable, "-m", "trainer_hooks.view", str(run)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as view:
        try:
            url, token = view.stdout.readline().split()[0].split("#")
            with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
                assert token not in client.get("/").raise_for_status().text
                for path in ("/samples/3", "/events.jsonl", "/metrics.jsonl", "/summary/0"):
                    assert client.get(path).status_code == 401
                    assert client.get(path, headers={"authorization": f"Bearer {token}"}).status_code == 200
        finally:
            view.kill()


def test_samples_require_the_token(run: Path) -> None:
    with closing(Feed(run)) as feed:
        client = TestClient(Starlette(routes=dashboard.routes(feed, "secret")))
        assert client.get("/events.jsonl").status_code == 200
        for headers in ({}, {"authorization": "Bearer x"}):
            assert client.get("/samples/3", headers=headers).status_code == 401
            assert client.get("/summary/0", headers=headers).json()["samples"] is None
            assert client.get("/launches", headers=headers).status_code == 401
        headers = {"authorization": "Bearer secret"}
        assert client.get("/samples/3", headers=headers).status_code == 200
        assert [rollout for rollout, _ in client.get("/summary/0", headers=headers).json()["samples"]] == [3, 2, 1, 0]
        assert client.get("/summary/0?rows=x").status_code == 400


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
    with served(run) as server:
        assert "<title>" in httpx.get(server.url, trust_env=False, timeout=60).text
        assert (
            httpx.get(server.url, headers={"origin": "http://localhost"}, trust_env=False, timeout=60).status_code
            == 403
        )


def test_a_directory_without_a_run_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert dashboard.main([str(tmp_path)]) == 2
    assert f"{tmp_path} holds no run" in capsys.readouterr().err


@pytest.mark.parametrize(("port", "problem"), [(None, "in use"), (70000, "must be in [0, 65535]")])
def test_a_port_that_cannot_be_used_gets_one_line(run, capsys, port, problem):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = port or taken.getsockname()[1]
        assert dashboard.main([str(run), "--port", str(port)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"error: --port {port}") and problem in line


def test_damaged_log_is_reported_in_one_line(run, tmp_path, capsys):
    damaged = tmp_path / "damaged"
    damaged.mkdir()
    (damaged / "events.jsonl").write_text("not an event\n" + (run / "events.jsonl").read_text())
    assert dashboard.main([str(damaged)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ") and "events.jsonl" in line
