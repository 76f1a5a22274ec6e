"""Behavior that both APIs share, with a fake engine: limits, authentication, timeouts, metrics, start and stop."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import subprocess
import sys
import threading
from pathlib import Path

import httpx
import pytest
from dist_utils import wait_for
from frontend_support import FakeEngine, byte_level_tokenizer, draw, served
from prometheus_client.parser import text_string_to_metric_families

from megatron_rollout.distributed.ports import FrontendSettings, bind_socket, is_loopback
from megatron_rollout.http import protocol
from megatron_rollout.http.app import ROUTES, build_app, serve
from megatron_rollout.http.calls import choice_seed
from megatron_rollout.http.leader import LeaderClient
from megatron_rollout.types import EngineFailed

pytestmark = pytest.mark.timeout(180)
TOKENIZER = byte_level_tokenizer()
LONG = {"text": "x", "sampling_params": {"max_new_tokens": 250}}


def test_the_fake_engine_has_the_leader_client_interface():
    engine = FakeEngine(TOKENIZER)
    for name in ("submit", "abort", "call", "status"):
        assert hasattr(engine, name) and hasattr(LeaderClient, name)
    assert hasattr(engine, "tokenizer")
    engine.close()


# -- settings and authentication ---------------------------------------------------------------------------------------


def test_settings_do_not_reveal_the_token():
    assert "secret" not in repr(FrontendSettings(host="::", token="secret"))
    with pytest.raises(ValueError, match="token must be non-empty ASCII"):
        FrontendSettings(token=" ")


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.8.8.8", True), ("localhost", True), ("::1", True), ("[::1]", True),
     ("::ffff:127.0.0.1", True), ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("node-7", False)],
)  # fmt: skip
def test_loopback_address_detection(host, loopback):
    assert is_loopback(host) is loopback


def test_every_route_but_probes_and_metrics_requires_the_token():
    with (
        served(FakeEngine(TOKENIZER), token="secret") as handle,
        httpx.Client(base_url=handle.url) as client,
    ):
        for path in ("/health", "/health_generate", "/metrics"):
            assert client.get(path).status_code == 200
        for given in (None, b"Bearer wrong", b"secret", b"Bearer \xff"):
            encoded = {} if given is None else {"authorization": given}
            response = client.post("/generate", json={"text": "x"}, headers=encoded)
            assert response.status_code == 401 and response.headers["www-authenticate"] == "Bearer"
            assert client.post("/update_weights_from_disk", json={}, headers=encoded).status_code == 401
            assert client.get("/v1/models", headers=encoded).status_code == 401
        good = {"authorization": "Bearer secret"}
        assert client.post("/generate", json=LONG, headers=good).status_code == 200


def test_mutating_routes_require_the_admin_token_if_set():
    with served(FakeEngine(TOKENIZER), token="user", settings={"admin_token": "admin"}) as handle:
        for path, body, allowed in (("/generate", LONG, "user"), ("/pause_generation", {}, "admin")):
            for token in ("user", "admin"):
                response = httpx.post(handle.url + path, json=body, headers={"authorization": f"Bearer {token}"})
                assert response.status_code == (200 if token == allowed else 401), (path, token)
        for token, status in (("user", 200), ("admin", 200), ("wrong", 401)):
            headers = {"authorization": f"Bearer {token}"}
            assert httpx.post(f"{handle.url}/abort_request", json={"rid": "a"}, headers=headers).status_code == status


def test_an_admin_token_alone_leaves_only_generation_and_status_open():
    generation = "/generate /v1/completions /v1/chat/completions /abort_request /flush_cache"
    tokenization = "/tokenize /v1/tokenize /detokenize /v1/detokenize"
    with (
        served(FakeEngine(TOKENIZER), settings={"admin_token": "admin"}) as handle,
        httpx.Client(base_url=handle.url) as client,
    ):
        posted = [path for methods, paths, _ in ROUTES if "POST" in methods for path in paths.split()]
        answered = {path for path in posted if client.post(path, json={}).status_code != 401}
        assert answered == {*generation.split(), *tokenization.split()}
        assert client.get("/release_memory_occupation").status_code == 405
        assert "admin token" in client.post("/partial_responses", json={}).text
        assert client.post("/generate", json=LONG).status_code == client.get("/model_info").status_code == 200


def test_the_servers_own_limit_caps_every_response():
    with (
        served(FakeEngine(TOKENIZER), settings={"max_new_tokens": 5}) as handle,
        httpx.Client(base_url=handle.url) as client,
    ):
        for asked, length in ((20, 5), (None, 5), (3, 3)):
            params = {"max_new_tokens": asked, "ignore_eos": True}
            meta = client.post("/generate", json={"text": "x", "sampling_params": params}).json()["meta_info"]
            assert (meta["completion_tokens"], meta["finish_reason"]["type"]) == (length, "length")
        reply = client.post("/v1/completions", json={"prompt": "x", "max_tokens": 20, "ignore_eos": True}).json()
        assert reply["usage"]["completion_tokens"] == 5


# -- cross-site requests -----------------------------------------------------------------------------------------------


PAGE = {"origin": "http://page.example"}


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"host": "localhost:8000"}, 200),
        ({"host": "[::1]:8000"}, 200),
        ({"host": "10.0.0.7:8000"}, 200),  # A framework uses the node's IP address.
        ({"host": "page.example"}, 403),  # DNS rebinding resolves this name to 127.0.0.1.
        ({"host": "127.0.0.1.page.example:8000"}, 403),
        ({"origin": "null"}, 403),
        (PAGE, 403),
        ({"content-type": "text/plain"}, 415),
        ({"content-type": "application/x-www-form-urlencoded"}, 415),
        ({"content-type": ""}, 415),
        ({"content-type": "application/json; charset=utf-8"}, 200),
    ],
)
def test_cross_site_requests_without_a_token_are_rejected(headers, status):
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        sent = {"content-type": "application/json", **headers}
        assert client.post("/pause_generation", content=b'{"mode": "abort"}', headers=sent).status_code == status
        assert engine.paused is (status == 200)


def test_a_get_request_from_an_image_tag_cannot_change_the_server():
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        changes = ("release_memory_occupation", "resume_memory_occupation", "weights_checker", "start_profile")
        for name in (*changes, "stop_profile"):
            assert client.get(f"/{name}").status_code == 405
        assert client.get("/flush_cache", headers={"sec-fetch-site": "cross-site"}).status_code == 403
        assert engine.commands == []
        assert client.get("/flush_cache").status_code == 200  # slime and Miles use GET here.


def test_a_trace_is_written_below_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "link").symlink_to("/")
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        for outside in ("/etc/cron.d", "../elsewhere", "link/etc"):
            refused = client.post("/start_profile", json={"output_dir": outside})
            assert refused.status_code == 400 and f"working directory {tmp_path}" in refused.json()["message"]
        assert engine.commands == []
        assert client.post("/start_profile", json={"output_dir": "traces"}).status_code == 200
        assert engine.commands[-1][1]["output_dir"] == str(tmp_path / "traces")


# -- limits ------------------------------------------------------------------------------------------------------------


def test_oversized_bodies_get_413():
    with served(FakeEngine(TOKENIZER), max_body_bytes=2000) as handle, httpx.Client(base_url=handle.url) as client:
        client.headers["content-type"] = "application/json"
        said = client.post("/generate", content=b"x" * 2001)
        assert said.status_code == 413 and "2001 bytes, more than the 2000 accepted" in said.json()["message"]

        def trickle():
            for _ in range(30):
                yield b"x" * 100

        assert client.post("/v1/completions", content=trickle()).status_code == 413
        assert client.post("/generate", json={"text": "x", "sampling_params": {"max_new_tokens": 1}}).status_code == 200


@pytest.mark.parametrize("path", ["/generate", "/v1/completions", "/v1/chat/completions"])
def test_a_prompt_far_over_the_context_is_rejected_without_reading_it_all(path, monkeypatch):
    tokenizer = byte_level_tokenizer()
    read = []
    original = tokenizer.encode
    monkeypatch.setattr(
        tokenizer, "encode", lambda text, **options: read.append(len(text)) or original(text, **options)
    )
    text = "the cat sat " * 100_000
    body = {"text": text} if path == "/generate" else {"prompt": text, "messages": [{"role": "user", "content": text}]}
    with served(FakeEngine(tokenizer)) as handle:
        response = httpx.post(handle.url + path, json=body, timeout=30)
        assert response.status_code == 400 and "characters has more than 256 tokens" in response.json()["message"]
    assert sum(read) < len(text) / 20


def test_a_full_server_sends_retry_after():
    engine = FakeEngine(TOKENIZER)
    engine.paused = True
    with served(engine, max_samples_in_flight=2) as handle, httpx.Client(base_url=handle.url) as client:
        waiting = threading.Thread(
            target=lambda: httpx.post(handle.url + "/generate", json={**LONG, "text": ["x", "y"]})
        )
        waiting.start()
        wait_for(lambda: len(engine.submitted) == 2)
        refused = client.post("/generate", json=LONG)
        assert refused.status_code == 503 and int(refused.headers["retry-after"]) > 0
        assert "2 samples are in flight, and the limit is 2" in refused.json()["message"]
        engine.paused = False
        waiting.join(30)
        assert client.post("/generate", json=LONG).status_code == 200


# -- disconnects and deadlines -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/generate", "/v1/completions"])
def test_client_disconnect_aborts_the_request(path, stream):
    engine = FakeEngine(TOKENIZER, step_s=0.01)
    engine.hold = 9
    with served(engine) as handle:
        body = {"text" if path == "/generate" else "prompt": ["x", "y"], "stream": stream}
        body["sampling_params"] = {"max_new_tokens": 250}

        async def leave() -> None:
            async with httpx.AsyncClient(base_url=handle.url) as client:
                task = asyncio.create_task(client.post(path, json=body))
                while engine.status().running_requests < 2:
                    await asyncio.sleep(0.005)
                task.cancel()

        asyncio.run(asyncio.wait_for(leave(), 100))
        wait_for(lambda: engine.status().running_requests == 0)
        assert len(engine.aborted) >= 2
        text = httpx.get(handle.url + "/metrics").text
        assert value(text, "megatron_rollout_http_disconnects_total") == 1
        assert value(text, "megatron_rollout_http_samples_in_flight") == 0


def test_a_finished_call_aborts_nothing():
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        for stream in (False, True):
            client.post("/generate", json={**LONG, "stream": stream})
            client.post("/v1/completions", json={"prompt": "x", "n": 3, "stream": stream})
        assert engine.aborted == []


@pytest.mark.parametrize("stream", [False, True])
def test_a_call_on_a_stalled_server_is_aborted_with_an_error(stream):
    engine = FakeEngine(TOKENIZER)
    engine.paused = True
    with served(engine, request_timeout_s=0.2) as handle, httpx.Client(base_url=handle.url) as client:
        response = client.post("/generate", json={**LONG, "text": ["x", "y"], "stream": stream})
        assert response.status_code == 504
        assert "nothing for 0.2 s (--request-timeout); 2 of 2 samples were aborted" in response.json()["message"]
        wait_for(lambda: engine.status().running_requests == engine.status().waiting_requests == 0)


@pytest.mark.parametrize(("failure", "status"), [(ValueError, 400), (EngineFailed, 503), (RuntimeError, 500)])
def test_one_rejected_sample_ends_its_call_and_frees_the_others(failure, status):
    engine = FakeEngine(TOKENIZER, step_s=0.01)

    def submit(request, on_delta=None, original=engine.submit, **options):
        if request.prompt_ids == (9,):
            raise failure("the engine cannot run this")
        return original(request, on_delta, **options)

    engine.submit = submit
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        response = client.post("/generate", json={"input_ids": [[5], [6], [9]]})
        assert response.status_code == status and "cannot run this" in response.json()["message"]
        wait_for(lambda: engine.status().running_requests == 0)


# -- metrics -----------------------------------------------------------------------------------------------------------


def value(text: str, name: str, **labels: str) -> float:
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name == name and labels.items() <= sample.labels.items():
                return sample.value
    raise AssertionError(f"{name} {labels} not in\n{text}")


def test_metrics_report_calls_samples_and_engine_state():
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url) as client:
        client.post("/generate", json={"text": "x", "sampling_params": {"max_new_tokens": 5, "n": 2}})
        client.post("/generate", json={"text": 5})
        text = client.get("/metrics").text
        assert value(text, "megatron_rollout_http_requests_total", route="/generate", status="200") == 1
        assert value(text, "megatron_rollout_http_requests_total", route="/generate", status="400") == 1
        assert value(text, "megatron_rollout_samples_total", finish_reason="length") == 2
        assert value(text, "megatron_rollout_sample_tokens_total") == 10
        assert value(text, "megatron_rollout_generated_tokens_total") == 10
        assert value(text, "megatron_rollout_serving") == 1 and value(text, "megatron_rollout_weight_version") == 3
        engine.serving, engine.weight_version = False, None
        text = client.get("/metrics").text
        assert value(text, "megatron_rollout_serving") == 0 and value(text, "megatron_rollout_weight_version") == -1


def test_two_apps_in_one_process_have_separate_metrics():
    with served(FakeEngine(TOKENIZER)) as a, served(FakeEngine(TOKENIZER)) as b:
        httpx.post(a.url + "/generate", json={"text": "x"})
        assert value(httpx.get(a.url + "/metrics").text, "megatron_rollout_samples_total", finish_reason="length") == 1
        assert "samples_total{" not in httpx.get(b.url + "/metrics").text


# -- starting and stopping ---------------------------------------------------------------------------------------------


def test_stop_drains_calls_and_frees_the_port_for_a_restart():
    engine = FakeEngine(TOKENIZER, step_s=0.01)
    engine.hold = 9
    handle = serve(build_app(engine), bind_socket("127.0.0.1"))
    results = []
    body = {"text": "x", "sampling_params": {"max_new_tokens": 50}}
    worker = threading.Thread(target=lambda: results.append(httpx.post(handle.url + "/generate", json=body)))
    worker.start()
    engine.holds(1)
    with httpx.Client() as idle:  # The server closes this connection, which leaves it in TIME_WAIT.
        idle.get(handle.url + "/health")
        engine.hold = None
        handle.stop(60)
    worker.join(60)
    assert results[0].json()["meta_info"]["completion_tokens"] == 50
    assert not handle.is_alive()
    with pytest.raises(httpx.ConnectError):
        httpx.get(handle.url + "/health")
    again = serve(build_app(engine), bind_socket("127.0.0.1", handle.port))
    assert httpx.get(again.url + "/health").status_code == 200
    again.stop(60)
    again.stop(60)
    engine.close()


def test_a_failed_start_reports_its_cause():
    engine = FakeEngine(TOKENIZER)
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)  # A UDP socket cannot listen.
    sock.bind(("127.0.0.1", 0))
    with pytest.raises(OSError, match="not supported"):
        serve(build_app(engine), sock)
    engine.close()


@pytest.mark.machine
def test_the_server_listens_on_ipv6_too():
    engine = FakeEngine(TOKENIZER)
    try:
        sock = bind_socket("::1")
    except OSError as error:
        engine.close()
        pytest.skip(f"no IPv6 loopback here: {error}")
    handle = serve(build_app(engine), sock)
    assert handle.url == f"http://[::1]:{handle.port}"
    assert httpx.get(handle.url + "/health").status_code == 200
    handle.stop(60)
    engine.close()


# -- helper functions and slow clients ---------------------------------------------------------------------------------


def test_choice_seeds_differ_and_depend_on_their_arguments_only():
    seeds = [choice_seed(7, i) for i in range(1000)]
    assert seeds[0] == 7 and len(set(seeds)) == 1000 and seeds == [choice_seed(7, i) for i in range(1000)]
    assert choice_seed(None, 5) is None and choice_seed(7, 1) != choice_seed(8, 1)
    assert all(0 <= seed < 1 << 63 for seed in seeds)


def test_non_finite_logprobs_serialize_to_valid_json():
    inf = float("inf")
    logprobs = [-1.0, -1e308, None, -inf, inf, float("nan")]
    sent = json.loads(protocol.JSONReply([protocol.json_logprob(logprob) for logprob in logprobs]).body)
    assert sent == [-1.0, -1e308, None, -9999.0, None, None]


def test_missing_request_body_times_out(caplog):
    head = (
        b"POST /generate HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n{"
    )
    with served(FakeEngine(TOKENIZER), body_timeout_s=0.2) as handle:
        with socket.create_connection((handle.host, handle.port), timeout=120) as slow:
            slow.sendall(head)
            answer = slow.recv(4096)
            assert b" 408 " in answer.split(b"\r\n")[0] and b"within 0.2 s (1 bytes so far)" in answer
    with served(FakeEngine(TOKENIZER)) as handle:
        with socket.create_connection((handle.host, handle.port), timeout=120) as gone:
            gone.sendall(head)
        wait_for(lambda: 'status="400"' in httpx.get(handle.url + "/metrics").text)
        text = httpx.get(handle.url + "/metrics").text
        assert value(text, "megatron_rollout_http_requests_total", route="/generate", status="400") == 1
    assert not caplog.records


def test_an_unread_stream_times_out(monkeypatch):
    monkeypatch.setattr(protocol, "SEND_TIMEOUT_S", 0.05)
    ended = []

    async def events():
        try:
            while True:
                yield [{"text": "x"}]
        finally:
            ended.append(True)

    async def send(message):
        if message["type"] == "http.response.body":
            await asyncio.Event().wait()  # Block like a server whose send buffers are full.

    async def respond():
        stream = events()
        response = protocol.EventStream(await anext(stream), stream)
        await response({"type": "http"}, None, send)

    asyncio.run(respond())
    assert ended == [True]


def test_an_incomplete_request_times_out(monkeypatch):
    monkeypatch.setattr("megatron_rollout.http.app.HEADERS_S", 0.2)
    with served(FakeEngine(TOKENIZER)) as handle:
        with socket.create_connection((handle.host, handle.port), timeout=120) as slow:
            slow.sendall(b"POST /generate HTTP/1.1\r\ncontent-le")
            assert slow.recv(4096) == b""


@pytest.mark.e2e
def test_many_incomplete_requests_do_not_block_other_clients():
    """Partial requests must not exhaust the file descriptors. Here 200 of them meet a limit of 150."""
    script = str(Path(__file__).parents[1] / "support/frontend_support.py")
    command = ["sh", "-c", 'ulimit -Sn 150; exec "$0" "$1"', sys.executable, script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server, contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        url = httpx.URL(server.stdout.readline().strip())
        for _ in range(200):
            half = stack.enter_context(socket.create_connection((url.host, url.port), timeout=120))
            half.sendall(b"POST /generate HTTP/1.1\r\ncontent-le")
        assert httpx.get(url.join("/health"), timeout=120).status_code == 200


def test_long_prompts_are_tokenized_in_a_thread():
    engine = FakeEngine(TOKENIZER, max_context_length=100_000)
    long = "the cat sat " * 3000
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=30) as client:
        one = client.post("/generate", json={"text": long, "sampling_params": {"max_new_tokens": 1}}).json()
        assert one["meta_info"]["prompt_tokens"] == len(TOKENIZER.encode(long))
        chat = {"messages": [{"role": "user", "content": long}], "max_tokens": 1}
        ids = client.post("/v1/chat/completions", json=chat).json()["choices"][0]["prompt_token_ids"]
        assert TOKENIZER.decode(ids) == f"<|im_start|>user\n{long}<|im_end|>\n<|im_start|>assistant\n"


@pytest.mark.e2e
def test_256_concurrent_calls_receive_all_their_tokens():
    """Nothing is lost between the engine's thread and the loop, and a call that does not stream wakes the loop once."""
    engine = FakeEngine(TOKENIZER, max_context_length=1000)

    async def ask(client: httpx.AsyncClient, index: int) -> bool:
        params = {"max_new_tokens": 20 + index % 7, "sampling_seed": index}
        body = {"text": "x", "return_logprob": True, "sampling_params": params, "stream": index % 2 == 0}
        response = await client.post("/generate", json=body)
        lines = response.text.replace("data: ", "").split("\n\n")
        last = json.loads(lines[-3] if index % 2 == 0 else lines[0])
        prompt = tuple(TOKENIZER.encode("x"))
        expected = [draw(prompt, index, i, engine.vocab)[0] for i in range(20 + index % 7)]
        return last["output_ids"] == expected == [entry[1] for entry in last["meta_info"]["output_token_logprobs"]]

    async def ask_all(url: str) -> list[bool]:
        limits = httpx.Limits(max_connections=256)
        async with httpx.AsyncClient(base_url=url, timeout=50, limits=limits) as client:
            return await asyncio.gather(*(ask(client, index) for index in range(256)))

    with served(engine) as handle:
        assert all(asyncio.run(ask_all(handle.url)))
        assert engine.aborted == [] and engine.status().running_requests == 0


@pytest.mark.parametrize("first_update", ["has a version", "ends with continue_generation"])
def test_a_server_that_awaits_weights_is_healthy_and_generates_nothing_before_them(first_update):
    engine = FakeEngine(TOKENIZER)
    engine.weight_version = 0
    calls = {
        "/generate": {"text": "x", "sampling_params": {"max_new_tokens": 2}},
        "/v1/completions": {"prompt": "x", "max_tokens": 2},
        "/v1/chat/completions": {"messages": [{"role": "user", "content": "x"}], "max_tokens": 2},
    }
    with served(engine, settings={"await_weights": True}) as handle, httpx.Client(base_url=handle.url) as client:
        refusals = [client.post(path, json=body) for path, body in calls.items()]
        assert {(one.status_code, one.headers["retry-after"]) for one in refusals} == {(503, "1")}
        assert engine.submitted == []
        assert client.get("/health").status_code == client.get("/health_generate").status_code == 200
        if first_update == "has a version":
            engine.weight_version = 4
        else:
            client.post("/continue_generation", json={}).raise_for_status()
        assert [client.post(path, json=body).status_code for path, body in calls.items()] == [200] * 3
