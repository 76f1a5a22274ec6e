"""The limits on a request's parts: beyond one, the error is short, and up to it, the request is served."""

import json
import socket
from unittest import mock

import httpx
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, served
from hypothesis import given
from hypothesis import strategies as st

from megatron_rollout.http import limits
from megatron_rollout.http.errors import RequestError, error_body, short_repr

CHAT, USER = "/v1/chat/completions", dict(role="user", content="a")
#: With `input_ids`, a chat's size does not depend on the context.
IDS = dict(input_ids=[5], max_tokens=1)
CALL = dict(function=dict(name="f", arguments="{}"))
JSON_VALUES = st.recursive(
    st.none() | st.integers() | st.text('"\\[{a', max_size=6),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(st.text('"\\[{a', max_size=3), inner, max_size=4),
    max_leaves=40,
)


@pytest.fixture(scope="module")
def http():
    with served(FakeEngine()) as handle, httpx.Client(base_url=handle.url, trust_env=False) as client:
        yield client


def sampled(**sampling):
    return dict(input_ids=[5], sampling_params=dict(max_new_tokens=1) | sampling)


def numbered(count):
    return dict.fromkeys(map(str, range(count)), 1)


#: A route, a function that returns a body with so many items, and the limit.
LIMITS = {
    "rid": ("/generate", lambda count: sampled() | dict(rid="r" * count), 4096),
    "rid in a list": (CHAT, lambda count: IDS | dict(rid=["r" * count]), 4096),
    "stop strings": ("/generate", lambda count: sampled(stop=list(numbered(count))), 4096),
    "stop length": ("/generate", lambda count: sampled(stop="s" * count), 1024),
    "fields": ("/generate", lambda count: sampled() | dict.fromkeys(numbered(count - 2)), 1024),
    "messages": (CHAT, lambda count: IDS | dict(messages=[USER] * count), 16384),
    "messages to tokenize": ("/tokenize", lambda count: dict(messages=[USER] * count), 16384),
    "parts": (CHAT, lambda count: IDS | dict(messages=[dict(content=[dict(type="text", text="")] * count)]), 16384),
    "calls": (CHAT, lambda count: IDS | dict(messages=[dict(tool_calls=[CALL] * count)]), 16384),
    "tools": (CHAT, lambda count: IDS | dict(tools=[CALL] * count), 16384),
    "documents": (CHAT, lambda count: IDS | dict(documents=[{}] * count), 16384),
}


@pytest.mark.parametrize("name", LIMITS)
def test_a_request_is_served_up_to_each_limit(http, name):
    path, body, limit = LIMITS[name]
    assert http.post(path, json=body(limit)).status_code == 200
    reply = http.post(path, json=body(limit + 1))
    assert reply.status_code == 400 and len(reply.content) <= 2000
    assert str(limit) in reply.json()["message"].replace(",", "")


def test_a_chat_may_have_a_message_for_each_token_of_a_long_context():
    tokenizer = byte_level_tokenizer()
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}<|im_end|>{% endfor %}"
    with served(FakeEngine(tokenizer, max_context_length=20_000)) as handle:
        fitting, longer = (
            httpx.post(handle.url + CHAT, json=dict(messages=[USER | dict(content="")] * count, max_tokens=1)).json()
            for count in (20_000, 20_001)
        )
    assert fitting["usage"]["prompt_tokens"] == 20_000
    assert longer["error"]["code"] == "context_length_exceeded"


def test_a_text_that_is_counted_in_pieces_may_fill_the_context():
    """Its tokens are long, and nearly every piece ends inside one."""
    with served(FakeEngine(max_context_length=20_000)) as handle:
        fitting, longer = (
            httpx.post(f"{handle.url}/v1/completions", json=dict(prompt="<|endoftext|>" * count, max_tokens=1)).json()
            for count in (20_000, 20_001)
        )
    assert fitting["usage"]["prompt_tokens"] == 20_000
    assert longer["error"]["code"] == "context_length_exceeded"


def count_items(value):
    """Return the arrays and objects in a JSON value, and its strings."""
    if not isinstance(value, list | dict):
        return 0, int(isinstance(value, str))
    counts = list(map(count_items, [*value, *value.values()] if isinstance(value, dict) else value))
    return 1 + sum(count for count, _ in counts), sum(count for _, count in counts)


@given(JSON_VALUES)
def test_brackets_and_quotes_inside_strings_are_not_counted(value):
    text, count = json.dumps([value]).encode(), max(count_items([value]))
    with mock.patch.object(limits, "MAX_JSON_ITEMS", count):
        limits.check_json_size(text, "it")
    with (
        mock.patch.object(limits, "MAX_JSON_ITEMS", count - 1),
        pytest.raises(RequestError, match=f"it has {count} JSON"),
    ):
        limits.check_json_size(text, "it")


def test_the_arguments_of_earlier_tool_calls_count_as_json(http):
    calls = [dict(function=dict(name="f", arguments=json.dumps([[]] * 60)))] * 2
    with mock.patch.object(limits, "MAX_JSON_ITEMS", 100):
        reply = http.post(CHAT, json=dict(messages=[dict(role="assistant", tool_calls=calls)]))
    assert "arguments has 122 JSON arrays" in reply.json()["message"]


@pytest.mark.parametrize(
    ("path", "body", "findings"),
    [
        ("/generate", sampled(stop_token_ids=["1"] * 100), 1),
        ("/generate", sampled(logit_bias=dict.fromkeys(numbered(100), "1")), 1),
        ("/generate", sampled() | dict(token_ids_logprob_positions=[[1.5] * 10] * 10), 1),
        ("/generate", sampled(**dict.fromkeys(("n", "top_p", "top_k", "min_p", "temperature", "ignore_eos"), "1")), 5),
        ("/generate", sampled(**numbered(100_000)), 1),
        (CHAT, dict(messages=[1] * 100), 1),
        ("/partial_responses", dict(known=numbered(100)), 1),
        ("/update_weights_from_distributed", dict(names=[1] * 100, dtypes=[1] * 100, shapes=[1] * 100), 3),
    ],
)
def test_validation_stops_at_the_first_findings(http, path, body, findings):
    message = http.post(path, json=body).json()["message"]
    assert len(message.removesuffix("; and 1 more").split("; ")) == findings


@pytest.mark.parametrize("character", ["a", "\0", "😀"])
@pytest.mark.parametrize("length", [20, 200, 100_000])
def test_an_error_keeps_its_beginning_and_its_remedy_within_2_kb(character, length):
    quoted = character * length
    body = error_body(RequestError(400, f"rid: {quoted} is wrong; change it", quoted))
    assert len(json.dumps(body, ensure_ascii=False).encode()) <= 2000
    assert body["message"].startswith("rid: ") and body["message"].endswith(" is wrong; change it")


@given(JSON_VALUES)
def test_a_quoted_value_is_the_beginning_of_its_repr(value):
    assert short_repr(value) == (repr(value) if len(repr(value)) <= 80 else repr(value)[:77] + "...")


def status_of(http, *pieces):
    """Send raw bytes, and return the status of the reply, or None if the server has closed the connection."""
    with socket.create_connection(("127.0.0.1", http.base_url.port), 60) as connection:
        try:
            for piece in pieces:
                connection.sendall(piece)
            return int(connection.recv(12)[9:] or 0) or None
        except ConnectionError:
            return None


def test_headers_and_trailers_are_limited_but_a_body_is_not(http):
    head = b"POST /abort_request HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n"
    body = b'{"rid": "a"}'.ljust(3 << 20)
    plain, chunked = b"content-length: %d\r\n\r\n" % len(body), b"transfer-encoding: chunked\r\n\r\n%x\r\n" % len(body)
    for size, statuses in ((1_000_000, {200}), (2 << 20, {400, None})):
        field = b"x: " + b"a" * size + b"\r\n"
        assert status_of(http, head, field, plain, body) in statuses
        assert status_of(http, head, chunked, body, b"\r\n0\r\n", field, b"\r\n") in statuses
    assert http.get("/health").status_code == 200
