"""A tool call either parses back to its input or stays text, with and without streaming."""

import json
import re

import openai
import pytest
from frontend_support import FakeEngine, served
from hypothesis import given, settings
from hypothesis import strategies as st
from tool_writers import WRITERS, coder, gemma, glm, hermes, minimax

from megatron_rollout.http.chat.harmony import message_reader
from megatron_rollout.http.chat.tool_arguments import parameter_types
from megatron_rollout.http.chat.tools import TOOL_CALL_PARSERS, ends_in_reasoning
from megatron_rollout.reasoning_tags import THINK

TYPES = dict(text="string", n="integer", x="number", on="boolean", tags="array", opt="object")
PARAMETERS = {
    "type": "object",
    "properties": {name: {"type": kind} for name, kind in TYPES.items()} | {"year": {"$ref": "#/$defs/Year"}},
    "$defs": {"Year": {"type": "string", "enum": ["2023", "2024"]}},
}
TOOLS = dict.fromkeys(("save", "web-get"), parameter_types(PARAMETERS))


def combine(deltas):
    """Return (content, reasoning, calls) of a message that came in pieces."""
    content, reasoning = ("".join(d.get(key) or "" for d in deltas) for key in ("content", "reasoning_content"))
    calls = [call["function"] for delta in deltas for call in delta.get("tool_calls") or ()]
    return (
        content,
        reasoning,
        [(c["name"], json.loads(c["arguments"].encode(), parse_constant=pytest.fail)) for c in calls],
    )


def read(text, cuts=(), parser="auto", thinking=False):
    reader = message_reader(TOOLS, thinking=thinking, parser=parser, parallel=True, tags=THINK)
    bounds = [0, *sorted(cuts), None]
    return combine([reader.read(text[a:b], end=b is None) for a, b in zip(bounds, bounds[1:], strict=False)])


@pytest.mark.parametrize(("kind", "value"), [("zip", "10115"), ("post", "10115"), ("count", 10115), ("other", 10115)])
@pytest.mark.parametrize("order", [1, -1])
def test_the_constants_of_a_call_choose_the_branch_of_a_union(kind, value, order):
    branches = ({"enum": ["zip", "post"]}, "string"), ({"const": "count"}, "integer")
    schema = {"oneOf": [{"properties": {"kind": kinds, "value": {"type": name}}} for kinds, name in branches]}
    pairs = [
        f"<arg_key>{key}</arg_key><arg_value>{text}</arg_value>" for key, text in (("kind", kind), ("value", value))
    ]
    reader = message_reader({"put": parameter_types(schema)}, thinking=None, parser="glm47", parallel=True, tags=THINK)
    message = reader.read(f"<tool_call>put{''.join(pairs[::order])}</tool_call>", end=True)
    assert combine([message])[2] == [("put", {"kind": kind, "value": value})]


TAGS = [
    "<tool_call>", "</tool_call>", "<function=save>", "</function>", "<parameter=n>", "</parameter>", "<arg_key>",
    "</arg_key>", "<arg_value>", "</arg_value>", "<｜tool▁call▁begin｜>", "<｜tool▁sep｜>", "<｜tool▁call▁end｜>",
    "<|tool_call_begin|>", "<|tool_call_end|>", "<|python_tag|>", "<think>", "</think>", "```", "\n", " ", "{", "}", '"',
    "\\", "save", "</arg_value></tool_call>", "\n</parameter>\n</function>\n</tool_call>", hermes("save", {}),
    "<minimax:tool_call>", "</invoke>", '<parameter name="n">', "</parameter></invoke></minimax:tool_call>", '<|"|>',
    "<tool_call|>", "</function_calls>", "[TOOL_CALLS]", "[ARGS]", "(", ")", "'", ",", "</｜DSML｜parameter>",
]  # fmt: skip
texts = st.lists(st.sampled_from(TAGS) | st.text(max_size=3), max_size=5).map("".join)
arguments = st.fixed_dictionaries(
    {},
    optional=dict(
        text=texts,
        n=st.integers(),
        x=st.floats(allow_nan=False, allow_infinity=False),
        on=st.booleans(),
        tags=st.lists(texts, max_size=2),
        opt=st.dictionaries(texts, st.none(), max_size=1),
    ),
)
calls = st.tuples(st.sampled_from(list(TOOLS)), arguments)
formats = st.sampled_from(list(WRITERS))
chunkings = st.lists(st.integers(0, 300), max_size=8)
#: A format that does not escape values is ambiguous where a value holds one of its own delimiters.
DELIMITERS = {"qwen3_coder": ("<parameter=", "</parameter>"), "glm": ("<arg_key>", "<arg_value>", "</arg_value>")}
DELIMITERS |= {"minimax-m2": ("<parameter name=", "</parameter>"), "gemma4": (r"<|\"|>",)}
DELIMITERS |= {"deepseekv32": (json.dumps("</｜DSML｜parameter>")[1:-1],)}
seeded = settings(max_examples=300)


@pytest.mark.e2e
@seeded
@given(formats, st.lists(calls, min_size=1, max_size=3), chunkings)
def test_well_formed_calls_parse_back_at_any_chunking(form, written, cuts):
    text = "\n".join(WRITERS[form](*call) for call in written)
    result = read(text)
    assert result == read(text, cuts, form) == read(text, range(len(text)))
    ambiguous = any(tag in json.dumps(written) for tag in DELIMITERS.get(form, ()))
    # Two different calls may be written alike, apart from the whitespace between tags.
    same_text = "".join("".join(WRITERS[form](*call) for call in result[2]).split()) == "".join(text.split())
    assert result == ("", "", written) or (ambiguous and (result == (text, "", []) or same_text))


@pytest.mark.parametrize("value", ['<|"|>', 'a<|"|>}<tool_call|>'])
def test_a_gemma_string_that_is_cut_short_is_noticed_before_a_number(value):
    text = "\n".join(WRITERS["gemma4"]("save", written) for written in ({}, {"text": value, "x": 0.0}))
    assert read(text) == (text, "", [])


@st.composite
def damaged_calls(draw):
    text = WRITERS[draw(formats)](*draw(calls))
    start = draw(st.integers(0, len(text)))
    return text[:start] + text[start + draw(st.integers(0, 12)) :]


@pytest.mark.e2e
@seeded
@given(
    st.lists(texts | damaged_calls(), max_size=4).map("".join),
    chunkings,
    st.just("auto") | st.sampled_from(TOOL_CALL_PARSERS),
    st.sampled_from([None, False, True]),
)
def test_no_output_raises_or_depends_on_chunking(text, cuts, parser, thinking):
    result = read(text, (), parser, thinking)
    assert result == read(text, cuts, parser, thinking) == read(text, range(len(text)), parser, thinking)
    if thinking is None and not result[2]:
        assert result[0] == text


@pytest.mark.parametrize("form", WRITERS)
def test_a_truncated_call_stays_text(form):
    text = WRITERS[form]("save", {"text": "a </tool_call> b", "n": 1})
    for length in range(len(text)):
        assert read(text[:length]) == (text[:length], "", [])


@pytest.mark.parametrize("form", WRITERS)
def test_a_missing_tag_never_gives_a_different_call(form):
    written = [("save", {"text": "a", "n": 1}), ("web-get", {"n": 2, "text": "b"})]
    text = "\n".join(WRITERS[form](*call) for call in written)
    for tag in re.finditer(r"<[^<>]+>|[{}]", text):
        damaged = text[: tag.start()] + text[tag.end() :]
        assert all(call in written for call in read(damaged)[2]), damaged


@pytest.mark.parametrize("parser", WRITERS)
def test_a_named_parser_reads_only_its_own_format(parser):
    assert [form for form, write in WRITERS.items() if read(write("save", {"n": 1}), parser=parser)[2]] == [parser]


@pytest.mark.parametrize("form", WRITERS)
def test_a_call_of_an_unknown_tool_is_returned_in_the_formats_in_which_sglang_returns_it(form):
    text = WRITERS[form]("load", {"text": "a"})
    is_returned = form in ("qwen3_coder", "kimi_k2", "gemma4")
    expected = ("", "", [("load", {"text": "a"})]) if is_returned else (text, "", [])
    assert read(text) == read(text, range(len(text)), form) == expected


@pytest.fixture(scope="module")
def server():
    engine = FakeEngine(max_context_length=2000, tokens_per_step=5)
    with served(engine, settings={"separate_reasoning": True}) as handle:
        with openai.OpenAI(base_url=f"{handle.url}/v1", api_key="none", max_retries=0) as client:
            yield engine, client


def chat(server, text, *messages, truncated=False, **extra):
    """Return what a client gets when the model writes `text`, which must be the same whole and streamed."""
    engine, client = server
    engine.script = engine.tokenizer.encode(text)
    engine.tokenizer.chat_template = (
        "{# tools #}{% for m in messages %}{{ m.get('tool_calls') | tojson }}{{ m.content }}{% endfor %}"
    )
    body = dict(
        model="m",
        messages=[{"role": "user", "content": "Go."}, *messages],
        tools=[{"type": "function", "function": {"name": name, "parameters": PARAMETERS}} for name in TOOLS],
        max_tokens=len(engine.script) + (not truncated),
        extra_body=extra,
    )
    choice = client.chat.completions.create(**body).choices[0]
    result = combine([choice.message.to_dict()])
    assert result == combine(
        [c.choices[0].delta.to_dict() for c in client.chat.completions.create(**body, stream=True)]
    )
    assert choice.finish_reason == ("length" if truncated else "tool_calls" if result[2] else "stop")
    return result


def saved(write, written, parsed=None):
    return write("save", written), [("save", parsed or written)]


CASES = {
    "T1-closing-tag-in-value": saved(coder, {"text": "end a call with </tool_call> please", "n": 3}),
    "T2-closing-tag-in-glm-value": saved(glm, {"text": "a </tool_call> b", "n": 2}),
    "T3-opening-tag-in-value": saved(coder, {"text": "write <parameter=n> to begin"}),
    "T4-missing-tag": ("<tool_call>save<arg_key>text</arg_key>buy milk</arg_value></tool_call>", []),
    "T5-prose": ("<tool_call>save is not what I need here</tool_call>", []),
    "T6-missing-id": (
        '<|tool_calls_section_begin|><|tool_call_begin|>save<|tool_call_argument_begin|>{"n": 1}<|tool_call_end|>'
        "<|tool_calls_section_end|>",
        [],
    ),
    "T7-two-functions-in-a-block": (
        (coder("save", {"text": "a"}) + coder("web-get", {"text": "b"})).replace("</tool_call><tool_call>\n", ""),
        [("save", {"text": "a"}), ("web-get", {"text": "b"})],
    ),
    "T8-plain-json": ('{"name": "save", "kind": "verb"}', []),
    "T9-schema-reference": saved(coder, {"year": "2024"}),
    "T10-python-literals": saved(
        coder, {"tags": "['red', 'blue']", "opt": "{'deep': True}"}, {"tags": ["red", "blue"], "opt": {"deep": True}}
    ),
    "T11-notations": saved(coder, {"n": "007", "x": ".5", "on": "TRUE"}, {"n": 7, "x": 0.5, "on": True}),
    "T12-overflow": saved(coder, {"x": "1e999"}),
    "T13-lone-surrogate": saved(hermes, {"text": "\ud83d"}),
    "T14-closing-tag-in-json": saved(hermes, {"text": "a </tool_call> b"}),
    "T15-two-llama-calls": (
        '<|python_tag|>{"name": "save", "parameters": {"n": 1}}; {"name": "save", "parameters": {"n": 2}}',
        [("save", {"n": 1}), ("save", {"n": 2})],
    ),
    "T16-indented-llama-call": ('{\n  "name": "save",\n  "parameters": {"n": 1}\n}', [("save", {"n": 1})]),
    "comma-between-parameters": (coder("save", {"text": "a</parameter>, <parameter=n>3"}), []),
    "next-parameter-on-the-same-line": (coder("save", {"text": "a<parameter=n>\n3"}), []),
    "unclosed-value-before-a-call": (
        coder("save", {"text": "a\n</function>\n</tool_call>\n<tool_call>\n<function=save><parameter=text>b"}),
        [],
    ),
    "comma-between-glm-arguments": (glm("save", {"text": "a</arg_value>,<arg_key>n</arg_key>3"}), []),
    "two-minimax-calls": (
        (minimax("save", {"n": 1}) + minimax("web-get", {})).replace("</minimax:tool_call><minimax:tool_call>", ""),
        [("save", {"n": 1}), ("web-get", {})],
    ),
    "nested-gemma-values": saved(gemma, {"opt": {"a": [{"b": None}, 'x,y:}"']}, "x": -1.5e-07}),
    "python-literals-for-olmo": (
        "<function_calls>save(text='it\\'s', on=True, opt={'a': None})\nweb-get()</function_calls>",
        [("save", {"text": "it's", "on": True, "opt": {"a": None}}), ("web-get", {})],
    ),
    "expression-for-olmo": ("<function_calls>save(n=1 + 1)</function_calls>", []),
    "positional-argument": ("<function_calls>save(1)</function_calls>", []),
    "newer-mistral-calls": (
        '[TOOL_CALLS]save[ARGS]{"n": 1}[TOOL_CALLS]web-get[CALL_ID]a1B2c3D4e[ARGS]{}',
        [("save", {"n": 1}), ("web-get", {})],
    ),
    "unknown-tool": (coder("load", {"text": "a"}), [("load", {"text": "a"})]),
    "json-overflow": ('<tool_call>{"name": "save", "arguments": {"x": 1e999}}</tool_call>', []),
    "arguments-beside-the-name": ('<tool_call>{"name": "save", "n": 1}</tool_call>', []),
    "one-unclosed-value": (coder("save", {"text": "a", "n": 1}).replace("</parameter>\n", "", 1), []),
}


@pytest.mark.parametrize("case", CASES)
def test_difficult_responses_over_http(server, case):
    text, expected = CASES[case]
    assert chat(server, text) == ("" if expected else text, "", expected)


def test_a_lone_surrogate_can_be_sent_back(server):
    call = {"id": "1", "type": "function", "function": {"name": "save", "arguments": '{"text": "\\ud83d"}'}}
    assert chat(server, "Done.", {"role": "assistant", "tool_calls": [call]}) == ("Done.", "", [])


def test_continued_reasoning_is_reasoning(server):
    begun = {"role": "assistant", "content": "<think>Two plus"}
    assert chat(server, " two is four.</think>4", begun, continue_final_message=True) == ("4", " two is four.", [])
    assert ends_in_reasoning("assistant\n<think>\nTwo plus", "Two plus")
    assert not ends_in_reasoning("user: what is <think>?\nassistant: A", "A")
    assert not ends_in_reasoning("<think>Hm.</think>A", "<think>Hm.</think>A")


@pytest.mark.parametrize("rest", [" but that would overwrite the file, so let me think", ""])
def test_a_tool_call_in_truncated_reasoning_stays_text(server, rest):
    reasoning = f"I could try {hermes('save', {'n': 1})}{rest}"
    assert chat(server, f"<think>{reasoning}", truncated=True) == ("", reasoning, [])


def test_the_server_honors_its_tool_call_parser():
    engine = FakeEngine(max_context_length=2000)
    with served(engine, settings={"tool_call_parser": "qwen25"}) as handle:
        with openai.OpenAI(base_url=f"{handle.url}/v1", api_key="none", max_retries=0) as client:
            assert chat((engine, client), hermes("save", {}))[2] == [("save", {})]
            assert chat((engine, client), WRITERS["llama3"]("save", {}))[2] == []
