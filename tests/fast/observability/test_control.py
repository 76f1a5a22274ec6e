"""The control API over real HTTP, with fake cells that record their commands."""

from __future__ import annotations

from collections.abc import Iterator
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from trainer_hooks.cells.faults import Fault
from trainer_hooks.view.control import ControlServer

STATUS: dict[str, Any] = {
    "rollout_id": 7,
    "version": 8,
    "tokens_per_s": 120.5,
    "quorum": {"quorum_id": 3, "members": [[0, 1], [1, 2]]},
    "trainer": [
        {"cell": 0, "state": "ready", "incarnation": 1, "restarts": 0, "cause": ""},
        {"cell": 1, "state": "ready", "incarnation": 2, "restarts": 1, "cause": ""},
    ],
    "rollout": [{"cell": 0, "state": "empty", "incarnation": 0, "version": 8, "pair": 1, "cause": ""}],
}


class Server(ControlServer):
    def status(self) -> dict[str, Any]:
        return STATUS


class Bench:
    def __init__(self, fault_injection: bool = False) -> None:
        self.done: list[Any] = []
        self.refuse: Exception | None = None
        self._output = TemporaryDirectory()
        args = SimpleNamespace(
            output_dir=self._output.name,
            control_host="127.0.0.1",
            control_port=0,
            enable_fault_injection=fault_injection,
        )
        faults: Any = SimpleNamespace(inject=self._do)
        self.server = Server(args, faults, {}, self._cells_of, lambda: {"rollout_id": 7})
        self.client = httpx.Client(base_url=self.server.url, timeout=120)

    def _cells_of(self, side: str) -> Any:
        return SimpleNamespace(
            suspend=lambda cell: self._do(("suspend", side, cell)), resume=lambda cell: self._do(("resume", side, cell))
        )

    def _do(self, change: Any) -> None:
        if self.refuse is not None:
            raise self.refuse
        self.done.append(change)

    def patch(self, path: str, body: Any = None, token: str | None = None, **kw: Any) -> httpx.Response:
        headers = {"authorization": f"Bearer {token}"} if token else {}
        headers["content-type"] = "application/json"
        content = {"content": kw["content"]} if "content" in kw else {"json": body}
        return self.client.patch(path, headers=headers, **content)

    def close(self) -> None:
        self.client.close()
        self.server.close()
        self._output.cleanup()


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.close()


def test_rejected_requests_change_nothing(bench: Bench) -> None:
    body = {"action": "suspend"}
    other = Bench()
    try:
        assert bench.patch("/cells/trainer/0", body).status_code == 401
        assert bench.patch("/cells/trainer/0", body, other.server.token).status_code == 401
    finally:
        other.close()
    token = bench.server.token
    answer = bench.patch("/cells/trainer/9", body, token)
    assert answer.status_code == 404 and "trainer cells are 0, 1" in answer.json()["error"]
    assert bench.patch("/cells/driver/0", body, token).status_code == 404
    assert bench.patch("/cells/trainer/0", token=token, content=b"suspend").status_code == 400
    assert bench.patch("/cells/trainer/0", ["suspend"], token).status_code == 400
    for action in ("kill", [], {}, None, 1):
        assert bench.patch("/cells/trainer/0", {"action": action}, token).status_code == 400
    assert bench.patch("/cells/trainer/0", token=token, content=b"[" * 50_000).status_code == 400
    assert bench.patch("/cells/trainer/0", {**body, "cell": 1}, token).status_code == 400
    assert bench.patch("/cells/trainer/0", token=token, content=b" " * 100_000).status_code == 413
    assert bench.done == []


def test_samples_need_the_token_also_on_loopback(bench: Bench) -> None:
    assert (
        bench.client.get("/samples/0").status_code == 401 and bench.client.get("/summary/0").json()["samples"] is None
    )
    headers = {"authorization": f"Bearer {bench.server.token}"}
    assert bench.client.get("/summary/0", headers=headers).json()["samples"] == []


def test_cross_origin_requests_are_rejected(bench: Bench) -> None:
    """This includes read-only requests, because the run's data is private."""
    for headers in ({"host": "page.example"}, {"origin": "http://page.example"}, {"sec-fetch-site": "cross-site"}):
        assert bench.client.get("/status", headers=headers).status_code == 403
    assert bench.client.get("/status", headers={"sec-fetch-site": "same-origin"}).status_code == 200


def test_suspend_and_resume_reach_the_cells(bench: Bench) -> None:
    token = bench.server.token
    assert bench.patch("/cells/trainer/1", {"action": "suspend"}, token).status_code == 200
    assert bench.patch("/cells/rollout/0", {"action": "resume"}, token).status_code == 200
    assert bench.done == [("suspend", "trainer", 1), ("resume", "rollout", 0)]
    bench.refuse = ValueError("trainer cell 1 is Stopped")
    answer = bench.patch("/cells/trainer/1", {"action": "suspend"}, token)
    assert (answer.status_code, answer.json()) == (409, {"error": "trainer cell 1 is Stopped"})


def test_faults_exist_only_where_they_are_enabled(bench: Bench) -> None:
    fault = {"side": "trainer", "cell": 0, "how": "SIGKILL"}
    headers = {"authorization": f"Bearer {bench.server.token}"}
    assert bench.client.post("/faults", json=fault, headers=headers).status_code == 404
    enabled = Bench(fault_injection=True)
    try:
        assert enabled.client.post("/faults", json=fault).status_code == 401
        headers = {"authorization": f"Bearer {enabled.server.token}"}
        for wrong in (
            {**fault, "how": "politely"},
            {**fault, "moment": "lunch"},
            {"side": "trainer"},
            {**fault, "why": "x"},
        ):
            assert enabled.client.post("/faults", json=wrong, headers=headers).status_code == 400
        assert enabled.client.post("/faults", json={**fault, "cell": 5}, headers=headers).status_code == 404
        assert enabled.client.post("/faults", json=fault, headers=headers).status_code == 200
        assert enabled.done == [Fault("now", "SIGKILL", "trainer", 0, 7)]
    finally:
        enabled.close()


def test_status_and_prometheus_metrics(bench: Bench) -> None:
    page = bench.client.get("/")
    assert (
        page.headers["content-type"].startswith("text/html") and "fetch(" in bench.client.get("/page/refresh.js").text
    )
    assert bench.client.get("/status").json() == STATUS
    assert bench.client.get("/cells").json() == {side: STATUS[side] for side in ("trainer", "rollout")}
    metrics = bench.client.get("/metrics").text
    assert "trainer_hooks_quorum_id 3.0" in metrics
    assert 'trainer_hooks_cell_state{cell="0",side="rollout",state="empty"} 1.0' in metrics
    assert 'trainer_hooks_cell_incarnation{cell="1",side="trainer"} 2.0' in metrics


def test_the_control_api_listens_on_loopback_by_default(bench: Bench) -> None:
    assert bench.server.url.startswith("http://127.0.0.1:")


def test_curls_default_content_type_is_accepted_only_with_the_token(bench):
    for token, status in (("wrong", 415), (bench.server.token, 200)):
        headers = {"authorization": f"Bearer {token}", "content-type": "application/x-www-form-urlencoded"}
        answer = bench.client.patch("/cells/trainer/1", headers=headers, content=b'{"action": "suspend"}')
        assert answer.status_code == status
