"""Replies hold what SGLang's clients read. The tables are those of SGLang 1.0.1."""

import json
import time

import httpx
import pytest
from frontend_support import FakeEngine, served
from prometheus_client.parser import text_string_to_metric_families

from megatron_rollout.types import FIELDS_PROBE

NUMBER, NULL = (int, float), type(None)
#: The `meta_info` of every event and reply of `/generate`, and what a finished one adds.
ALWAYS = dict(
    id=str, finish_reason=(dict, NULL), prompt_tokens=int, completion_tokens=int, reasoning_tokens=int, cached_tokens=int,
    cached_tokens_details=(dict, NULL), num_retractions=int, weight_version=str, dp_rank=(int, NULL),
)  # fmt: skip
FINISHED = dict(e2e_latency=NUMBER, queue_time=NUMBER, first_token_latency=NUMBER, weight_versions=list)
WITH_LOGPROBS = dict(input_token_logprobs=list, output_token_logprobs=list, output_token_logprobs_length=int)
MODEL_INFO = dict(
    model_path=str, served_model_name=str, tokenizer_path=str, is_generation=bool, preferred_sampling_params=(dict, NULL),
    weight_version=str, load_format=str, reasoning_parser=(str, NULL), tool_call_parser=(str, NULL),
    disaggregation_mode=str, has_image_understanding=bool, has_audio_understanding=bool, model_type=(str, NULL),
    architectures=(list, NULL),
)  # fmt: skip
#: For these fields null means the default, as for all others but `max_new_tokens`.
NULL_SAMPLING = [
    "stop", "stop_token_ids", "stop_regex", "temperature", "top_p", "top_k", "min_p", "frequency_penalty",
    "presence_penalty", "repetition_penalty", "min_new_tokens", "n", "beam_width", "json_schema", "regex", "ebnf",
    "structural_tag", "ignore_eos", "skip_special_tokens", "spaces_between_special_tokens", "no_stop_trim",
    "stream_interval", "logit_bias", "sampling_seed", "custom_params", "watermark",
]  # fmt: skip
NULL_FIELDS = [
    "rid", "text", "input_embeds", "image_data", "video_data", "audio_data", "return_logprob", "logprob_start_len",
    "top_logprobs_num", "token_ids_logprob", "token_ids_logprob_rows", "return_sampling_mask",
    "sampling_logprobs_mode", "session_params", "lora_path", "lora_id", "custom_logit_processor",
    "max_thinking_tokens", "priority", "mm_processor_kwargs", "cache_salt",
]  # fmt: skip
#: Requests for reply fields that this server does not have.
REFUSED = dict(
    return_hidden_states=True, return_entropy=True, return_bytes=True, return_routed_experts=True,
    return_indexer_topk=True, token_ids_logprob_rows=[[5]], token_indices_to_pool=[0], multi_item_delimiter_indices=[0],
)  # fmt: skip


@pytest.fixture(scope="module")
def engine():
    return FakeEngine(max_context_length=160)


@pytest.fixture(scope="module")
def http(engine):
    with served(engine) as handle, httpx.Client(base_url=handle.url, timeout=60) as client:
        yield client


def generate(http, fields=None, **sampling):
    return http.post("/generate", json=dict(input_ids=[5, 6], sampling_params=sampling) | (fields or {}))


def missing(reply, table):
    return [name for name, kind in table.items() if name not in reply or not isinstance(reply[name], kind)]


@pytest.mark.parametrize("tokens", [0, 3])
def test_every_reply_and_event_has_the_unconditional_fields(http, tokens):
    reply = generate(http, dict(return_logprob=True), max_new_tokens=tokens).json()
    assert missing(reply, dict(text=str, output_ids=list)) == []
    assert missing(reply["meta_info"], ALWAYS | FINISHED | WITH_LOGPROBS) == []
    lines = generate(http, dict(stream=True), max_new_tokens=tokens).text.splitlines()
    events = [json.loads(line[6:])["meta_info"] for line in lines if line.startswith("data: {")]
    assert [name for event in events for name in missing(event, ALWAYS)] == missing(events[-1], FINISHED) == []


def test_the_latency_covers_the_generation(http, engine, monkeypatch):
    monkeypatch.setattr(engine, "step_s", 0.01)
    reply = generate(http, max_new_tokens=3)
    assert 0.03 <= reply.json()["meta_info"]["e2e_latency"] <= reply.elapsed.total_seconds()


@pytest.mark.parametrize(("text", "thought"), [("a cat</think>b", "a cat</think>"), ("a cat", "a cat<|im_end|>")])
def test_reasoning_tokens_end_with_the_closing_tag(http, engine, monkeypatch, text, thought):
    monkeypatch.setattr(engine, "script", engine.tokenizer.encode(text))
    assert generate(http).json()["meta_info"]["reasoning_tokens"] == 0
    meta = generate(http, dict(require_reasoning=True)).json()["meta_info"]
    assert meta["reasoning_tokens"] == len(engine.tokenizer.encode(thought))


@pytest.mark.parametrize("field", REFUSED)
def test_a_field_that_is_not_answered_is_refused_by_name(http, field):
    reply = generate(http, {field: REFUSED[field]})
    assert reply.status_code == 400 and field in reply.json()["message"]


def test_null_means_the_default_but_for_the_token_limit(http, engine):
    generate(http).raise_for_status()
    default = engine.submitted[-1].sampling
    generate(http, dict.fromkeys(NULL_FIELDS), **dict.fromkeys(NULL_SAMPLING)).raise_for_status()
    generate(http, dict(sampling_params=None)).raise_for_status()
    assert [request.sampling for request in engine.submitted[-2:]] == [default] * 2 and default.max_new_tokens == 128
    assert generate(http, max_new_tokens=None).json()["meta_info"]["completion_tokens"] == 158


@pytest.mark.parametrize("route", ["/model_info", "/get_model_info"])
def test_the_model_info_has_all_fields(http, route):
    assert missing(http.get(route).json(), MODEL_INFO) == []


@pytest.mark.parametrize("route", ["/v1/responses", "/v1/messages", "/v1/messages/count_tokens"])
def test_other_apis_name_the_route_to_use(http, route):
    reply = http.post(route, json={})
    assert reply.status_code == 404 and "use /v1/chat/completions" in reply.json()["error"]["message"]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("words", [200, 20_000])
def test_every_route_words_an_overflow_alike(http, stream, words):
    text = "x " * words
    bodies = {
        "/generate": dict(text=text),
        "/v1/completions": dict(prompt=text),
        "/v1/chat/completions": dict(messages=[dict(role="user", content=text)]),
    }
    for route, body in bodies.items():
        reply = http.post(route, json=body | dict(stream=stream))
        assert (reply.status_code, reply.json()["error"]["code"]) == (400, "context_length_exceeded")
        assert "This model's maximum context length is 160 tokens" in reply.json()["error"]["message"]


def test_sglangs_series_count_what_was_served():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url, timeout=60) as http:
        generate(http, max_new_tokens=3, n=2).raise_for_status()
        http.post("/pause_generation", json={"mode": "in_place"})
        with pytest.raises(httpx.ReadTimeout):
            http.post("/generate", json=dict(input_ids=[5]), timeout=0.2)
        deadline, series = time.monotonic() + 30, {}
        while not series.get("sglang:num_aborted_requests_total") and time.monotonic() < deadline:
            families = text_string_to_metric_families(http.get("/metrics").text)
            series = {sample.name: sample.value for family in families for sample in family.samples}
    expected = dict(
        num_requests_total=3, num_aborted_requests_total=1, generation_tokens_total=6, prompt_tokens_total=4,
        cache_hit_rate=0.5, e2e_request_latency_seconds_count=3, time_to_first_token_seconds_count=2,
        inter_token_latency_seconds_count=2, num_running_reqs=0, num_queue_reqs=0,
    )  # fmt: skip
    assert {name: series[f"sglang:{name}"] for name in expected} == expected


def test_a_probe_lists_its_fields_and_generates_nothing(http, engine):
    before = len(engine.submitted)
    reply = http.post("/generate", json=dict(text=FIELDS_PROBE, unknown=1, sampling_params=dict(top_p=1)))
    assert reply.json()["message"].split() == [FIELDS_PROBE, "text", "unknown", "sampling_params", "top_p"]
    assert len(engine.submitted) == before
