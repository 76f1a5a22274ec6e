"""The SGLang API as slime and Miles use it, tested against a loopback server with a fake engine."""

from __future__ import annotations

import base64
import json
import threading
from array import array

import httpx
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, draw, served

from megatron_rollout.http.calls import Frontend

pytestmark = pytest.mark.timeout(180)
TOKENIZER = byte_level_tokenizer()


@pytest.fixture(scope="module")
def cell():
    engine = FakeEngine(TOKENIZER)
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        yield engine, client


@pytest.fixture
def own_cell():
    """A cell whose state a test may change."""
    engine = FakeEngine(TOKENIZER, step_s=0.005)
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        yield engine, client


def generate(client: httpx.Client, **body) -> dict:
    response = client.post("/generate", json=body)
    assert response.status_code == 200, response.text
    return response.json()


def events(client: httpx.Client, **body) -> list[dict]:
    with client.stream("POST", "/generate", json={**body, "stream": True}) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        lines = [line[6:] for line in response.iter_lines() if line.startswith("data: ")]
    assert lines[-1] == "[DONE]"
    return [json.loads(line) for line in lines[:-1]]


def test_slime_request_and_response_fields(cell):
    engine, client = cell
    ids = [5, 6, 7]
    out = generate(
        client, input_ids=ids, return_logprob=True,
        sampling_params={
            "temperature": 0.8, "top_p": 1.0, "top_k": -1, "max_new_tokens": 6, "stop": None, "stop_token_ids": None,
            "skip_special_tokens": False, "no_stop_trim": True, "spaces_between_special_tokens": False,
            "sampling_seed": 9,
        },
    )  # fmt: skip
    expected = [draw(tuple(ids), 9, position, engine.vocab) for position in range(6)]
    meta = out["meta_info"]
    assert meta["output_token_logprobs"] == [[logprob, token, None] for token, logprob in expected]
    assert out["output_ids"] == [token for token, _ in expected]
    assert out["text"] == TOKENIZER.decode(out["output_ids"])
    assert meta["finish_reason"] == {"type": "length", "length": 6}
    assert (meta["prompt_tokens"], meta["completion_tokens"], meta["cached_tokens"]) == (3, 6, 1)
    assert meta["weight_version"] == "3" and meta["weight_versions"] == [{"version": "3", "start": 0, "end": 6}]
    assert meta["input_token_logprobs"] == []
    sampling = engine.submitted[-1].sampling
    assert (sampling.temperature, sampling.seed, sampling.max_new_tokens) == (0.8, 9, 6)


def test_no_logprobs_unless_asked_for(cell):
    _, client = cell
    out = generate(client, text="the cat", sampling_params={"max_new_tokens": 2})
    assert not [name for name in out["meta_info"] if "logprob" in name]


def test_prompt_scoring_as_miles_does_it(cell):
    """With max_new_tokens 0, logprobs start at logprob_start_len, and the first one is null."""
    _, client = cell
    ids = [5, 6, 7, 8, 9]
    out = generate(
        client, input_ids=ids, return_logprob=True, logprob_start_len=2, top_logprobs_num=2,
        sampling_params={"max_new_tokens": 0, "temperature": 0},
    )  # fmt: skip
    meta = out["meta_info"]
    assert meta["input_token_logprobs"] == [[None, 7, None], [-1.5, 8, None], [-2.0, 9, None]]
    assert meta["output_token_logprobs"] == [] and meta["completion_tokens"] == 0 and out["text"] == ""
    assert meta["finish_reason"]["type"] == "length"
    assert (meta["weight_version"], meta["weight_versions"]) == ("3", []), "without a token it is the cell's"


def test_top_logprobs_and_texts_of_tokens(cell):
    _, client = cell
    out = generate(
        client, text="x", return_logprob=True, top_logprobs_num=2, return_text_in_logprobs=True,
        sampling_params={"max_new_tokens": 3},
    )  # fmt: skip
    meta = out["meta_info"]
    assert [len(top) for top in meta["output_top_logprobs"]] == [2, 2, 2]
    assert [entry[2] for entry in meta["output_token_logprobs"]] == [TOKENIZER.decode([i]) for i in out["output_ids"]]


def test_a_model_without_a_tokenizer_works_with_token_ids():
    engine = FakeEngine(TOKENIZER)
    engine.tokenizer = None
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        body = {
            "input_ids": [5, 6],
            "return_logprob": True,
            "sampling_params": {"max_new_tokens": 3, "ignore_eos": True},
        }
        out = generate(client, **body)
        assert (len(out["output_ids"]), out["text"]) == (3, "")
        streamed = events(client, **body)
        assert {e["text"] for e in streamed} == {""} and streamed[-1]["output_ids"] == out["output_ids"]
        refused = client.post("/generate", json={"text": "the cat"})
        assert refused.status_code == 400 and "prompts must be token ids" in refused.text


def test_batches_and_n(cell):
    engine, client = cell
    out = generate(client, input_ids=[[5], [6, 7]], sampling_params={"max_new_tokens": 3, "sampling_seed": 1}, rid="b")
    assert [item["meta_info"]["prompt_tokens"] for item in out] == [1, 2]
    assert [item["meta_info"]["id"] for item in out] == ["b_0", "b_1"]
    out = generate(
        client, text=["a", "b"], rid=["r0", "r1"], return_logprob=[True, False],
        sampling_params=[{"max_new_tokens": 1}, {"max_new_tokens": 2}],
    )  # fmt: skip
    assert [item["meta_info"]["completion_tokens"] for item in out] == [1, 2]
    assert ["output_token_logprobs" in item["meta_info"] for item in out] == [True, False]
    assert isinstance(generate(client, text=["a"], sampling_params={"max_new_tokens": 1}), list)
    assert isinstance(generate(client, input_ids=[[5]], sampling_params={"max_new_tokens": 1}), list)

    many = generate(client, text="the cat", sampling_params={"n": 4, "max_new_tokens": 8, "sampling_seed": 7})
    again = generate(client, text="the cat", sampling_params={"n": 4, "max_new_tokens": 8, "sampling_seed": 7})
    assert [item["text"] for item in many] == [item["text"] for item in again]
    assert len({item["text"] for item in many}) == 4
    same = generate(client, input_ids=[[5, 6]] * 4, sampling_params={"max_new_tokens": 8, "sampling_seed": 7})
    assert len({item["text"] for item in same}) == 4  # Repeating a prompt in a batch gives distinct samples.


def test_stream_events_are_cumulative(own_cell):
    _, client = own_cell
    body = {"text": "x", "return_logprob": True, "sampling_params": {"max_new_tokens": 20, "sampling_seed": 4}}
    whole = generate(client, **body)
    chunks = events(client, **body)
    assert len(chunks) > 3
    for earlier, later in zip(chunks, chunks[1:], strict=False):
        assert later["text"].startswith(earlier["text"])
        entries = earlier["meta_info"]["output_token_logprobs"]
        assert later["meta_info"]["output_token_logprobs"][: len(entries)] == entries
        assert earlier["meta_info"]["finish_reason"] is None
        assert len(entries) == earlier["meta_info"]["completion_tokens"] == len(earlier["output_ids"])
    last = chunks[-1]
    assert last["text"] == whole["text"] and last["output_ids"] == whole["output_ids"]
    assert last["meta_info"]["output_token_logprobs"] == whole["meta_info"]["output_token_logprobs"]

    params = {"max_new_tokens": 20, "sampling_seed": 4, "stream_interval": 8}
    sizes = [chunk["meta_info"]["completion_tokens"] for chunk in events(client, text="x", sampling_params=params)]
    assert len(sizes) <= 3 and sizes[-1] == 20

    batch = events(client, text=["x", "y"], sampling_params={"max_new_tokens": 5})
    assert {chunk["index"] for chunk in batch} == {0, 1}


@pytest.mark.parametrize("keep", [False, True])
def test_stop_string(keep):
    engine = FakeEngine(TOKENIZER, script=TOKENIZER.encode("the cat sat on the mat"))
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        body = {"text": "x", "return_logprob": True}
        body["sampling_params"] = {"max_new_tokens": 50, "stop": ["mat", "cat s"], "no_stop_trim": keep}
        for out in (generate(client, **body), events(client, **body)[-1]):
            assert out["text"] == ("the cat s" if keep else "the ")
            assert out["meta_info"]["finish_reason"] == {"type": "stop", "matched": "cat s"}
            assert "cat s" in TOKENIZER.decode(out["output_ids"])
            assert len(out["output_ids"]) == len(out["meta_info"]["output_token_logprobs"])


def test_null_and_absent_fields_have_their_defaults(cell):
    engine, client = cell
    names = (
        "rid", "input_ids", "sampling_params", "return_logprob", "logprob_start_len", "top_logprobs_num",
        "return_text_in_logprobs", "stream", "image_data", "lora_path", "return_hidden_states", "token_ids_logprob",
        "return_routed_experts", "session_params", "model", "no_logs", "log_metrics", "bootstrap_host",
    )  # fmt: skip
    assert generate(client, text="x", **dict.fromkeys(names))["meta_info"]["completion_tokens"] > 0
    fields = (
        "temperature", "top_p", "top_k", "min_p", "stop", "stop_token_ids", "ignore_eos", "n",
        "sampling_seed", "no_stop_trim", "skip_special_tokens", "spaces_between_special_tokens", "custom_params",
        "frequency_penalty", "repetition_penalty", "regex", "json_schema", "logit_bias", "min_new_tokens",
        "stream_interval",
    )  # fmt: skip
    generate(client, text="x", sampling_params=dict.fromkeys(fields))
    sampling = engine.submitted[-1].sampling
    assert (sampling.max_new_tokens, sampling.temperature, sampling.top_p, sampling.top_k) == (128, 1.0, 1.0, -1)
    # These are the fields that sglang-router 0.3.2 adds, and neutral values for unsupported features.
    router = {"model": None, "log_metrics": True, "return_hidden_states": False, "background": False, "no_logs": False}
    generate(client, text="x", sampling_params={"min_p": 0.0, "max_new_tokens": 1}, **router)


def test_penalties_reach_the_engine(cell):
    engine, client = cell
    strengths = {"repetition_penalty": 1.05, "frequency_penalty": 0.5, "presence_penalty": -1.0}
    generate(client, text="x", sampling_params={**strengths, "min_new_tokens": 3})
    response = client.post("/v1/completions", json={"prompt": "x", **strengths, "min_tokens": 3})
    assert response.status_code == 200, response.text
    for request in engine.submitted[-2:]:
        sampling = request.sampling
        assert {name: getattr(sampling, name) for name in strengths} == strengths and sampling.min_new_tokens == 3


def test_routed_experts_are_returned_by_both_apis():
    """slime and Miles expect base64 of int32 [prompt + output - 1 - start, layers, top_k]."""
    engine = FakeEngine(TOKENIZER, return_routed_experts=True)
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:

        def rows(meta: dict, start: int) -> list[int]:
            numbers = array("i", base64.b64decode(meta["routed_experts"]))
            assert len(numbers) == (meta["prompt_tokens"] + meta["completion_tokens"] - 1 - start) * 2 * 3
            return list(numbers)

        asked = {"input_ids": [5, 6, 7], "sampling_params": {"max_new_tokens": 4}, "return_routed_experts": True}
        whole = rows(generate(client, **asked)["meta_info"], 0)
        assert whole == list(range(6 * 2 * 3))
        assert rows(generate(client, **asked, routed_experts_start_len=2)["meta_info"], 2) == whole[2 * 2 * 3 :]
        assert "routed_experts" not in generate(client, **asked | {"return_routed_experts": False})["meta_info"]
        del asked["return_routed_experts"]  # sglang-router 0.3.2 drops this field.
        assert rows(generate(client, **asked)["meta_info"], 0) == whole
        answer = client.post("/generate", json=asked | {"routed_experts_start_len": 4})
        assert "routed_experts_start_len: 4 is outside the prompt of 3 tokens" in answer.json()["message"]
        chat = {"messages": [], "input_ids": [5, 6, 7], "max_tokens": 4, "return_routed_experts": True}
        choice = client.post("/v1/chat/completions", json=chat).json()["choices"][0]
        assert rows(choice["meta_info"], 0) == whole


BAD = [
    ({}, "exactly one of text and input_ids"),
    ({"text": "x", "input_ids": [1]}, "exactly one of text and input_ids"),
    ({"text": [[1]]}, "text: must hold strings only"),
    ({"input_ids": "x"}, "input_ids: must hold token ids only"),
    ({"input_ids": [[1], []]}, "input_ids[1]: must be a string or a non-empty list of token ids, got []"),
    ({"input_ids": [[1], [500]]}, "input_ids[1]: token 500 at position 0 is outside the vocabulary of 320"),
    ({"input_ids": [1.5]}, "input_ids[0]: must be a string or a non-empty list of token ids, got 1.5"),
    ({"text": "x", "sampling_params": {"temperature": -0.5}}, "temperature must be a finite number >= 0, got -0.5"),
    ({"text": "x", "sampling_params": {"top_p": 1.5}}, "top_p must be in [0, 1], got 1.5"),
    ({"text": "x", "sampling_params": {"max_new_token": 5}}, "sampling_params.max_new_token: is not supported"),
    ({"text": "x", "sampling_params": {"min_p": 1.1}}, "min_p must be in [0, 1], got 1.1"),
    ({"text": "x", "sampling_params": {"stop_regex": "a"}}, "stop_regex: is not supported by the Megatron engine"),
    ({"text": "x", "sampling_params": {"n": 10**9}}, "sampling_params.n: 1000000000 is more than the 4096 samples"),
    ({"text": "x", "temperature": 0}, "temperature: belongs in sampling_params, got 0"),
    ({"text": "x", "regex": "a"}, "regex: belongs in sampling_params, got 'a'"),
    (
        {"text": "x", "sampling_params": {"custom_params": {"return_top_p_token_ids": True}}},
        "return_top_p_token_ids: is not supported without top_p < 1",
    ),
    ({"text": "x", "sampling_params": {"stop": ["a" * 1025]}}, "stop.0: string should have at most 1024 characters"),
    ({"text": "x", "sampling_params": 5}, "sampling_params"),
    ({"text": ["x", "y"], "sampling_params": [{}]}, "sampling_params: 1 values for 2 prompts"),
    ({"text": ["x", "y"], "rid": ["a", "a"]}, "rid: needs 2 different non-empty ids, got 1"),
    ({"text": ["x", "y"], "return_logprob": [True]}, "return_logprob: 1 values for 2 prompts"),
    ({"text": "x", "return_logprob": True, "logprob_start_len": 99}, "logprob_start_len: 99 is outside the prompt"),
    ({"text": "x", "return_logprob": True, "top_logprobs_num": 999}, "top_logprobs_num: 999 is more than"),
    ({"text": "x", "image_data": ["u"]}, "image_data: images are not supported"),
    ({"text": "x", "lora_path": "a"}, "lora_path: this server generates with no adapter, not with 'a'"),
    ({"text": "x", "return_routed_experts": True}, "return_routed_experts: this server does not record them"),
    ({"text": "x", "return_indexer_topk": True}, "return_indexer_topk: this server does not record them"),
    ({"input_ids": [5] * 257}, "input_ids: This model's maximum context length is 256 tokens, but the prompt has 257"),
]


@pytest.mark.parametrize(("body", "message"), BAD, ids=range(len(BAD)))
def test_bad_requests_are_rejected_in_one_line(cell, body, message):
    _, client = cell
    for stream in (False, True):
        response = client.post("/generate", json={**body, "stream": stream})
        assert response.status_code == 400
        said = response.json()["error"]["message"]
        assert message in said and "\n" not in said


def test_bodies_that_are_not_json_objects_are_rejected(cell):
    _, client = cell
    for content, message in ((b"{", "not valid JSON"), (b"[1]", "must be a JSON object, got list"), (b"\xff", "JSON")):
        response = client.post("/generate", content=content, headers={"content-type": "application/json"})
        assert response.status_code == 400 and message in response.json()["message"]
    assert client.post("/nowhere").status_code == 404
    assert "not found" in client.post("/nowhere").json()["error"]["message"]
    assert client.get("/generate").status_code == 405


def test_abort_returns_the_partial_output(own_cell):
    engine, client = own_cell
    engine.hold = 9
    for body in ({"rid": "mine"}, {"abort_all": True}, {"rid": "", "abort_all": True}):
        results = []
        worker = threading.Thread(
            target=lambda results=results: results.append(
                generate(client, text="x", rid="mine", return_logprob=True, sampling_params={"max_new_tokens": 250})
            )
        )
        worker.start()
        engine.holds(1)
        loads = client.get("/v1/loads?include=core").json()["loads"]
        assert loads[0]["num_running_reqs"] + loads[0]["num_waiting_reqs"] == loads[0]["num_reqs"] == 1
        assert client.post("/abort_request", json=body).status_code == 200
        worker.join(60)
        meta = results[0]["meta_info"]
        assert meta["finish_reason"]["type"] == "abort" and meta["completion_tokens"] == 9
        assert len(meta["output_token_logprobs"]) == meta["completion_tokens"]
        assert client.get("/v1/loads?include=core").json()["loads"][0]["num_reqs"] == 0
    assert "rid: is required" in client.post("/abort_request", json={}).json()["message"]
    assert client.post("/abort_request", json={"rid": "long gone"}).status_code == 200


def test_a_batch_can_be_aborted_by_its_rid(own_cell):
    engine, client = own_cell
    engine.hold = 9
    results = []
    body = {"text": ["x", "y", "z"], "rid": "batch", "sampling_params": {"max_new_tokens": 250}}
    worker = threading.Thread(target=lambda: results.extend(generate(client, **body)))
    worker.start()
    engine.holds(3)
    response = client.post("/generate", json={"text": "x", "rid": "batch"})
    assert response.status_code == 400 and "'batch' is in flight already" in response.json()["message"]
    client.post("/abort_request", json={"rid": "batch"})
    worker.join(60)
    assert [item["meta_info"]["finish_reason"]["type"] for item in results] == ["abort"] * 3


def test_pause_flush_and_continue_with_a_request_in_flight(own_cell):
    engine, client = own_cell
    engine.hold = 9
    results = []
    worker = threading.Thread(
        target=lambda: results.append(generate(client, text="x", sampling_params={"max_new_tokens": 60}))
    )
    worker.start()
    engine.holds(1)
    refused = client.get("/flush_cache")
    assert refused.status_code == 400 and "held by 1 requests" in refused.json()["message"]
    assert client.post("/pause_generation", json={"mode": "retract"}).status_code == 200
    assert client.get("/health").status_code == 200  # A paused cell is healthy and queues requests.
    assert client.post("/flush_cache").status_code == 200
    assert client.post("/update_weight_version", json={"new_version": "4", "abort_all_requests": False}).json()[
        "success"
    ]
    assert client.post("/continue_generation", json={}).status_code == 200
    engine.hold = None
    worker.join(60)
    meta = results[0]["meta_info"]
    assert meta["completion_tokens"] == 60 and meta["weight_version"] == "4"
    first, second = meta["weight_versions"]
    assert (first["version"], first["start"], second["version"], second["end"]) == ("3", 0, "4", 60)
    assert first["end"] == second["start"] == 9
    assert client.get("/flush_cache", params={"timeout": "5"}).status_code == 200
    assert "timeout: must be between" in client.get("/flush_cache", params={"timeout": "x"}).json()["message"]
    assert client.post("/pause_generation", json={"mode": "now"}).status_code == 400


def test_pause_without_a_mode_aborts_as_sglang_does(own_cell):
    engine, client = own_cell
    client.post("/pause_generation", json={})
    assert engine.commands[-1] == ("pause", {"mode": "abort"})


def test_server_info(cell):
    _, client = cell
    for path in ("/server_info", "/get_server_info"):
        info = client.get(path).json()
        assert (info["tp_size"], info["pp_size"], info["dp_size"], info["num_gpus"]) == (2, 1, 1, 2)
        assert info["enable_memory_saver"]
        state = info["internal_states"][0]
        assert (state["num_reqs"], state["world_size"]) == (0, 2) and info["served_model_name"] == "fake-model"
    for path in ("/model_info", "/get_model_info"):
        info = client.get(path).json()
        assert info["is_generation"] and info["weight_version"] == "3" and info["model_path"] == "fake-model"
    assert client.get("/get_weight_version").json() == {"weight_version": "3"}
    assert client.get("/get_load").json()[0]["num_reqs"] == 0
    place = client.get("/parallelism_config", params={"rank": 1}).json()
    assert (place["tp_size"], place["tp_rank"], place["pp_rank"], place["global_rank"]) == (2, 1, 0, 1)
    refused = client.get("/parallelism_config", params={"rank": 2})
    assert (
        refused.status_code == 400 and "rank: must be one of the server's 2 ranks, got '2'" in refused.json()["message"]
    )


def test_health_follows_the_cells_state(own_cell, monkeypatch):
    engine, client = own_cell
    assert client.get("/health").status_code == client.get("/health_generate").status_code == 200
    engine.serving, engine.state, engine.reason = False, "STARTING", "weights have not landed"
    response = client.get("/health")
    assert response.status_code == 503 and "STARTING: weights have not landed" in response.json()["message"]
    assert client.get("/health_generate").json()["status"] == "STARTING", "alive: a restart would not help"
    assert client.post("/generate", json={"text": "x"}).status_code == 503
    engine.serving = True
    engine.close()  # The server is alive, but its step loop has stopped.
    assert client.get("/health").status_code == 200
    monkeypatch.setattr(Frontend, "ping_timeout_s", 0.1)
    stuck = client.get("/health_generate")
    assert stuck.status_code == 504 and "ping: the engine did not answer within 0.1 s" in stuck.json()["message"]
