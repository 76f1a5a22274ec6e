"""Parsing of reasoning content and tool calls, and an agent conversation through the OpenAI client."""

from __future__ import annotations

import asyncio
import json

import openai
import pytest
from frontend_support import FakeEngine, byte_level_tokenizer, served

from megatron_rollout.http.chat.tools import MessageReader
from megatron_rollout.http.openai import ChatRequest, render_chat
from megatron_rollout.serve import args as serve_args

pytestmark = pytest.mark.timeout(180)
WEATHER = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": "Weather of a city",
        "parameters": {
            "type": "object",
            "properties": {
                "city": {"type": "string"},
                "days": {"type": "integer"},
                "units": {"anyOf": [{"type": "string"}, {"type": "null"}]},
                "hours": {"type": "array", "items": {"type": "integer"}},
            },
        },
    },
}
TOOLS = {"weather": WEATHER["function"]["parameters"]["properties"], "now": {}}
SOUGHT = {"city": "Łódź", "days": 2}
WRITTEN = json.dumps(SOUGHT, ensure_ascii=False)


def read(text: str, size: int = 0, *, tools=TOOLS, thinking: bool | None = None) -> tuple[str, str | None, list]:
    """Parse `text` in chunks of `size` characters (0: whole) into (content, reasoning, [(name, arguments)])."""
    reader = MessageReader(tools, thinking=thinking)
    size = size or len(text)
    pieces = [text[i : i + size] for i in range(0, len(text), size)]
    content, thoughts, calls = "", None, []
    for i, piece in enumerate(pieces):
        message = reader.read(piece, end=i == len(pieces) - 1)
        content += message["content"]
        if "reasoning_content" in message:
            thoughts = (thoughts or "") + message["reasoning_content"]
        calls += message.get("tool_calls", [])
    assert [call["index"] for call in calls] == list(range(reader.calls))
    return content, thoughts, [(call["function"]["name"], json.loads(call["function"]["arguments"])) for call in calls]


CALL = {
    "hermes": f'<tool_call>\n{{"name": "weather", "arguments": {WRITTEN}}}\n</tool_call>',
    "qwen3_coder": "<tool_call>\n<function=weather>\n<parameter=city>\nŁódź\n</parameter>\n"
    "<parameter=days>\n2\n</parameter>\n</function>\n</tool_call>",
    "unclosed parameters": "<tool_call>\n<function=weather>\n<parameter=city>\nŁódź\n<parameter=days>\n2\n</function>\n"
    "</tool_call>",
    "glm45": "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>Łódź</arg_value>\n<arg_key>days</arg_key>\n"
    "<arg_value>2</arg_value>\n</tool_call>",
    "glm47": "<tool_call>weather<arg_key>city</arg_key><arg_value>Łódź</arg_value><arg_key>days</arg_key><arg_value>2"
    "</arg_value></tool_call>",
    "deepseekv3": f"<｜tool▁call▁begin｜>function<｜tool▁sep｜>weather\n```json\n{WRITTEN}\n```<｜tool▁call▁end｜>",
    "deepseekv31": f"<｜tool▁call▁begin｜>weather<｜tool▁sep｜>{WRITTEN}<｜tool▁call▁end｜>",
    "kimi_k2": "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0<|tool_call_argument_begin|>"
    f"{WRITTEN}<|tool_call_end|><|tool_calls_section_end|>",
}


@pytest.mark.parametrize("size", [0, 1, 7])
@pytest.mark.parametrize("model", CALL)
def test_tool_calls_of_each_model_format_are_parsed(model, size):
    call = CALL[model]
    several = f"{call}\n{call}"
    if model.startswith("deepseek"):
        several = f"<｜tool▁calls▁begin｜>{several}<｜tool▁calls▁end｜>"
    assert read(f"I look.\n\n{several}", size) == ("I look.", None, [("weather", SOUGHT)] * 2)
    assert read(several, size, thinking=False) == ("", None, [("weather", SOUGHT)] * 2)


@pytest.mark.parametrize("size", [0, 1])
@pytest.mark.parametrize("mark", ["", "<|python_tag|>", "\n"])
def test_llama_tool_calls_need_no_tags(mark, size):
    call = f'{{"name": "weather", "parameters": {WRITTEN}}}'
    assert read(mark + call, size) == ("", None, [("weather", SOUGHT)])
    assert read(f"So: {call}", size) == (f"So: {call}", None, [])


@pytest.mark.parametrize("size", [0, 1])
@pytest.mark.parametrize(
    "text",
    [
        "It rains.\n",
        '<tool_call>\n{"name": "wea',
        "<tool_call>{no JSON}</tool_call>\n",
        "<tool_call></tool_call>",
        '<tool_call>{"name": "unknown", "arguments": {}}</tool_call>',
        '<tool_call>{"name": "weather", "arguments": [1]}</tool_call>',
        "<tool_call>" + "[" * 100_000 + "</tool_call>",
        '{"name": "Ada"}',
        '<tool_call>{"name": ["weather"], "arguments": {}}</tool_call>',
        "1 <tool 2 <",
    ],
)
def test_invalid_tool_calls_stay_text(text, size):
    assert read(text, size and max(size, len(text) // 50)) == (text, None, [])


@pytest.mark.timeout(20)
@pytest.mark.parametrize(
    "piece", ["<arg_key>", "<arg_key>a</arg_key><arg_value>", "<parameter=", "</tool_call><tool_call>", " "]
)
def test_repetitive_output_is_parsed_quickly(piece):
    text = "<tool_call>weather" + piece * (100_000 // len(piece)) + "</tool_call>"
    for size in (0, 16):
        assert len(read(text, size)[2]) <= 1


def test_arguments_without_quotes_have_the_types_of_their_schemas():
    def value(name, text):
        call = f"<tool_call>weather<arg_key>{name}</arg_key><arg_value>{text}</arg_value></tool_call>"
        return read(call)[2][0][1][name]

    assert value("city", "12") == "12" and value("city", '{"a": 1}') == '{"a": 1}'
    assert value("days", "12") == 12 and value("days", "soon") == "soon"
    assert value("units", "null") is None and value("units", "12") == "12" and value("units", '"C"') == '"C"'
    assert value("hours", "[1, 2]") == [1, 2]
    TOOLS["weather"]["odd"] = {"type": {"a": 1}, "anyOf": 3}
    assert value("odd", "[1]") == [1]
    TOOLS["weather"]["level"] = {"enum": ["1", "2"]}
    assert value("level", "1") == "1"
    assert value("unknown", "True") is True and value("unknown", "x") == "x"
    assert read("<tool_call>now</tool_call>")[2] == [("now", {})]


@pytest.mark.parametrize("size", [0, 1, 5])
def test_reasoning_is_separated_from_content(size):
    def split(text, thinking, tools=TOOLS):
        return read(text, size, tools=tools, thinking=thinking)

    assert split("<think>\nHm.\n</think>\n\n42", False) == ("\n\n42", "\nHm.\n", [])
    assert split("Hm.</think>42", True, {}) == ("42", "Hm.", [])
    assert split("Hm, hm", True) == ("", "Hm, hm", [])  # The reasoning was truncated.
    assert split("<think>Hm.</think>42", None) == ("<think>Hm.</think>42", None, [])
    assert split("Tags like <think> are text.", False) == ("Tags like <think> are text.", None, [])
    assert split(f"Hm.</think>\n\n{CALL['hermes']}", True) == ("", "Hm.", [("weather", SOUGHT)])
    # Some models do not close their reasoning section.
    assert split(f"Hm.{CALL['hermes']}", True) == ("", "Hm.", [("weather", SOUGHT)])
    for thought in ("I need <tool_call> tags.", f"So: {CALL['hermes']}?"):
        assert split(f"{thought}</think>{CALL['hermes']}", True) == ("", thought, [("weather", SOUGHT)])
        assert split(f"{thought}</think>42", True, {}) == ("42", thought, [])


@pytest.mark.parametrize("model", ["qwen3_coder", "glm47"])
@pytest.mark.parametrize("text", ['# Page\n```json\n{"a": 1}\n```', "<function>f</function> and more"])
def test_an_argument_may_look_like_a_call(model, text):
    assert read(CALL[model].replace("Łódź", text))[2] == [("weather", SOUGHT | {"city": text})]


def test_kimi_tool_call_ids_are_preserved():
    (call,) = MessageReader(TOOLS, thinking=None).read(CALL["kimi_k2"], end=True)["tool_calls"]
    assert call["id"] == "functions.weather:0"


def rendered(template: str, **body) -> str:
    tokenizer = byte_level_tokenizer()
    tokenizer.chat_template = template
    message = {"role": "assistant", "tool_calls": [{"function": {"name": "weather", "arguments": WRITTEN}}]}
    return asyncio.run(render_chat(tokenizer, ChatRequest(messages=[message], **body)))


def test_templates_that_need_arguments_as_json_text_work():
    assert rendered("{{ '>' + messages[0].tool_calls[0].function.arguments }}") == f">{WRITTEN}"


def test_reasoning_effort_none_disables_thinking():
    template = "{{ reasoning_effort }} {{ enable_thinking }}"
    assert [rendered(template, reasoning_effort=effort) for effort in ("none", "low")] == ["none False", "low "]


TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool | tojson }}\n{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|im_end|>\n{% endfor %}<|im_start|>assistant\n<think>\n"
)


@pytest.mark.parametrize("stream", [False, True])
def test_an_agent_calls_a_tool_and_answers_with_its_result(stream):
    tokenizer = byte_level_tokenizer()
    tokenizer.chat_template = TEMPLATE
    engine = FakeEngine(tokenizer, max_context_length=2000)
    messages = [{"role": "user", "content": "Rain?"}]

    def turn(client, text):
        engine.script = tokenizer.encode(text)
        options = {"model": "m", "messages": messages, "tools": [WEATHER], "max_tokens": 500}
        if not stream:
            choice = client.chat.completions.create(**options, extra_body={"return_meta_info": True}).choices[0]
            meta = choice.meta_info
            assert len(meta["output_token_logprobs"]) == meta["completion_tokens"] == len(engine.script) + 1
            return choice.finish_reason, choice.message
        with client.chat.completions.stream(**options) as events:
            choice = events.get_final_completion().choices[0]
        return choice.finish_reason, choice.message

    with (
        served(engine, settings={"separate_reasoning": True}) as handle,
        openai.OpenAI(base_url=f"{handle.url}/v1", api_key="none", max_retries=0) as client,
    ):
        reason, message = turn(client, f"I need the weather.\n</think>\n\nI look.\n{CALL['hermes']}")
        (call,) = message.tool_calls
        assert (reason, message.content.strip()) == ("tool_calls", "I look.")
        assert message.reasoning_content == "I need the weather.\n"
        assert (call.function.name, json.loads(call.function.arguments)) == ("weather", SOUGHT)
        messages += [message.to_dict(), {"role": "tool", "tool_call_id": call.id, "content": "It pours."}]
        reason, message = turn(client, "Clear.</think>Yes.")
        assert (reason, message.content, message.tool_calls) == ("stop", "Yes.", None)
        prompt = tokenizer.decode(engine.submitted[-1].prompt_ids)
        assert WRITTEN in prompt and "It pours." in prompt and "I need the weather." not in prompt


def test_a_server_takes_the_frameworks_parser_names():
    """These parser names occur in the examples of slime and Miles."""
    words = ["--hf-checkpoint", "m", "--admin-api-key", "admin"]
    for tool_parser, reasoning_parser in (("qwen25", "qwen3"), ("qwen3_coder", "qwen3"), ("glm47", "glm45")):
        parsers = ["--tool-call-parser", tool_parser, "--reasoning-parser", reasoning_parser]
        settings = serve_args.make_settings(serve_args.parser().parse_args([*words, *parsers]))
        assert settings.separate_reasoning and settings.admin_token == "admin"
    assert not serve_args.make_settings(serve_args.parser().parse_args(words)).separate_reasoning
