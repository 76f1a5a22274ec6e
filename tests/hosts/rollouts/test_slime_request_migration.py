"""slime's own `generate` continues the requests that are aborted for a new server. The router and server are fakes."""

import asyncio
import json
import threading
from array import array
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.slime.rollouts import request_migration as slime_request_migration
from trainer_hooks.frameworks.slime.rollouts.request_migration import RequestMigration

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(120)]
#: Tokens are bytes. An abort comes after two of the response's, in the middle of a character.
PROMPT, RESPONSE, NEW_SERVER = b"p", "aéz".encode(), "http://127.0.0.1:1"
SAMPLING = dict(max_new_tokens=len(RESPONSE), temperature=1.0, stop=None, no_stop_trim=True)


class Cluster(BaseHTTPRequestHandler):
    """A router and its old server in one. A first request is answered when it is aborted or `server.finish` is set."""

    def do_GET(self):
        self.answer({"workers": [{"url": url, "is_healthy": True} for url in self.server.workers]})

    def do_POST(self):
        server, body = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with server.changed:
            if self.path == "/abort_request":
                server.aborts[body["rid"]] = self.headers["Authorization"]
                server.changed.notify_all()
                return self.answer({})
            if self.path == "/partial_responses":
                ids, logprobs = array("i", [RESPONSE[0]]), array("d", [-RESPONSE[0]])
                first = dict(arrival=0, start=0, weight_version="1")
                first |= dict(output_ids=b64encode(ids).decode(), logprobs=b64encode(logprobs).decode())
                return self.answer({one["rid"]: first for one in server.requests if "rid" in one})
            server.requests.append(body)
            server.changed.notify_all()
            done = len(body["input_ids"]) - len(PROMPT)
            assert server.changed.wait_for(lambda: done or server.finish or body.get("rid") in server.aborts, 60)
        aborted = body.get("rid") in server.aborts
        ids = RESPONSE[done : 2 if aborted else done + body["sampling_params"]["max_new_tokens"]]
        meta = {
            "finish_reason": {"type": "abort" if aborted else "length"},
            "output_token_logprobs": [[-float(token), token] for token in ids],
        }
        return self.answer({"text": ids.decode(errors="replace"), "meta_info": meta})

    def answer(self, body):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def cluster(monkeypatch):
    import httpx
    from slime.rollout import sglang_rollout
    from slime.utils import http_utils

    server = ThreadingHTTPServer(("127.0.0.1", 0), Cluster)
    tokenizer = SimpleNamespace(
        encode=lambda *_, **__: list(PROMPT), decode=lambda ids, **_: bytes(ids).decode(errors="replace")
    )
    state = SimpleNamespace(tokenizer=tokenizer, processor=None, aborted=False)
    vars(server).update(changed=threading.Condition(), requests=[], aborts={}, finish=False, state=state)
    server.workers = [f"http://127.0.0.1:{server.server_port}", NEW_SERVER]
    monkeypatch.setattr(sglang_rollout, "GenerateState", lambda _: state)
    monkeypatch.setattr(http_utils, "_http_client", httpx.AsyncClient(trust_env=False, timeout=60))
    for name in ("generate", "post"):  # This undoes the patches after the test.
        monkeypatch.setattr(sglang_rollout, name, getattr(sglang_rollout, name))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    with server.changed:
        server.finish = True
        server.changed.notify_all()
    server.shutdown()
    server.server_close()


def generate_while_a_server_joins(cluster, dies=False, **sampling):
    from slime.rollout import sglang_rollout
    from slime.utils.types import Sample

    args = SimpleNamespace(sglang_router_ip="127.0.0.1", sglang_router_port=cluster.server_port, ci_test=False)
    args.use_rollout_routing_replay, args.rollout_http_token = False, "secret"
    migration = RequestMigration(args)
    migration.install()

    def join():
        with cluster.changed:
            assert cluster.changed.wait_for(lambda: len(cluster.requests) == 4, 60)
        if dies:
            migration.save(cluster.workers[:1])
            return migration.rescue(cluster.workers[0])
        migration.rebalance(NEW_SERVER)
        with cluster.changed:
            cluster.finish = True
            cluster.changed.notify_all()

    async def run():
        calls = [sglang_rollout.generate(args, Sample(prompt="p"), SAMPLING | sampling) for _ in range(4)]
        return await asyncio.gather(asyncio.to_thread(join), *calls)

    return asyncio.run(run())[1:]


def test_a_share_of_the_requests_continues_from_its_partial_responses(cluster):
    samples = generate_while_a_server_joins(cluster)
    assert list(cluster.aborts.values()) == ["Bearer secret"] * 2
    continued = [(bytes(one["input_ids"]), one["sampling_params"]["max_new_tokens"]) for one in cluster.requests[4:]]
    assert continued == [(PROMPT + RESPONSE[:2], 2)] * 2
    for sample in samples:
        assert (bytes(sample.tokens), sample.response, sample.status.name) == (PROMPT + RESPONSE, "aéz", "TRUNCATED")
        assert sample.rollout_log_probs == [-float(token) for token in RESPONSE] and sample.loss_mask == [1] * 4


@pytest.mark.parametrize(
    "sampling", [{"stop": ["éz"]}, {"sampling_seed": 0}, {"frequency_penalty": 0.5}, {"no_stop_trim": False}], ids=str
)
def test_requests_that_depend_on_where_the_response_began_stay(cluster, sampling):
    samples = generate_while_a_server_joins(cluster, **sampling)
    assert not cluster.aborts and [sample.response for sample in samples] == ["aéz"] * 4


def test_nothing_continues_after_slime_has_aborted_the_rollout(cluster):
    cluster.state.aborted = True
    samples = generate_while_a_server_joins(cluster)
    assert sorted(sample.status.name for sample in samples) == ["ABORTED"] * 2 + ["TRUNCATED"] * 2
    assert len(cluster.requests) == 4


def test_nothing_is_aborted_for_a_server_that_the_router_does_not_list(cluster, monkeypatch):
    monkeypatch.setattr(slime_request_migration, "_REQUEST_S", 1.0)
    cluster.workers.remove(NEW_SERVER)
    generate_while_a_server_joins(cluster)
    assert not cluster.aborts and len(cluster.requests) == 4


@pytest.mark.parametrize(("aborted", "response", "status"), [(False, "aéz", "TRUNCATED"), (True, "a", "ABORTED")])
def test_a_dead_servers_requests_keep_their_saved_tokens_and_text(cluster, aborted, response, status):
    cluster.state.aborted = aborted
    for sample in generate_while_a_server_joins(cluster, dies=True):
        assert (bytes(sample.tokens), sample.response) == (PROMPT + response.encode(), response)
        assert sample.rollout_log_probs == [-float(token) for token in response.encode()]
        assert sample.status.name == status
    assert [bytes(one["input_ids"]) for one in cluster.requests[4:]] == ([] if aborted else [PROMPT + b"a"] * 4)


def test_polling_continues_after_an_unexpected_error(monkeypatch, caplog):
    monkeypatch.setattr(slime_request_migration, "_SAVE_S", 0.01)
    migration, stopped, polls = RequestMigration(SimpleNamespace()), threading.Event(), []

    def save(urls):
        polls.append(urls)
        if len(polls) == 1:
            raise ValueError("the reply is not JSON")
        stopped.set()

    migration.save = save
    migration.keep_saving(stopped)
    assert stopped.wait(60) and len(polls) == 2
    assert "the reply is not JSON" in caplog.text
