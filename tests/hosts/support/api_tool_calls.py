"""Responses with tool calls in every format that SGLang and our server both read, and what each server makes of them.

A tiny model cannot write them, and a server has one parser. They therefore go straight to the code of the chat route.
"""

import json
import re
from types import SimpleNamespace

from sglang.srt.entrypoints.openai.protocol import Tool
from sglang.srt.entrypoints.openai.serving_chat import OpenAIServingChat
from sglang.srt.function_call.function_call_parser import FunctionCallParser
from tool_writers import WRITERS, named

from megatron_rollout.http.chat.harmony import message_reader
from megatron_rollout.http.chat.layouts import ALIASES
from megatron_rollout.http.chat.tool_arguments import parameter_types
from megatron_rollout.http.chat.tools import TOOL_CALL_PARSERS
from megatron_rollout.reasoning_tags import THINK

SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}, "lines": {"type": "integer"}}}
TOOL = {"type": "function", "function": {"name": "view", "parameters": SCHEMA}}
PARSERS = [name for name in TOOL_CALL_PARSERS if name in FunctionCallParser.ToolCallParserEnum]
_DEEPSEEK = "<｜tool▁calls▁begin｜>{}<｜tool▁calls▁end｜>"
_SECTIONS = {"deepseekv3": _DEEPSEEK, "deepseekv31": _DEEPSEEK}
_SECTIONS["kimi_k2"] = "<|tool_calls_section_begin|>{}<|tool_calls_section_end|>"
_HARMONY = "<|start|>assistant<|channel|>commentary to=functions.{} <|constrain|>json<|message|>{}<|call|>"
_WRITERS = WRITERS | {"gpt-oss": named(_HARMONY)}
#: How the end of one call and the beginning of the next become one, in the formats that have all calls in one block.
_JOINTS = {
    "deepseekv32": ("\n</｜DSML｜function_calls>\n<｜DSML｜function_calls>", ""),
    "minimax-m2": ("\n</minimax:tool_call>\n<minimax:tool_call>", ""),
    "mistral": ("]\n[TOOL_CALLS][", ", "),
    "llama3": ("}\n{", "}; {"),
}
_TAG = re.compile(r"<[^<>]+>|\[[A-Z_]+\]")


def _response(parser, *calls):
    form = ALIASES.get(parser, parser)
    text = "\n".join(_WRITERS[form](*call) for call in calls).replace(*_JOINTS.get(form, ("", "")))
    if parser in ("glm", "glm45"):  # GLM-4.7 has dropped these line breaks.
        text = re.sub(r"(<tool_call>\w+|</arg_key>|</arg_value>)", "\\1\n", text)
    return _SECTIONS.get(form, "{}").format(text).replace("[TOOL_CALLS][", "[TOOL_CALLS] [")


def responses(parser):
    """Yield the name and the text of each response in a parser's format."""
    known, unknown = ("view", {"path": "a.py", "lines": 3}), ("read", {"path": "a.py"})
    whole = _response(parser, known)
    yield "well formed", whole
    yield "no call", "The file is empty."
    yield "no arguments", _response(parser, ("view", {}))
    yield "two calls", _response(parser, known, ("view", {"path": "b.py"}))
    yield "text before", f"Let me look.\n{whole}"
    yield "text after", f"{whole}\nThat is all."
    yield "unknown tool", _response(parser, unknown)
    yield "known and unknown tool", _response(parser, known, unknown)
    yield "unknown parameter", _response(parser, ("view", {"depth": 2}))
    for value in ("null", "12", " a\n", '"a"'):
        yield f"the string {value!r}", _response(parser, ("view", {"path": value}))
    yield "a word for a number", _response(parser, ("view", {"lines": "all"}))
    yield "repeated parameter", whole.replace("lines", "path")
    yield "no line breaks", whole.replace("\n", "")
    tags = list(_TAG.finditer(whole))
    for number, tag in enumerate(tags):
        yield f"without tag {number}", whole[: tag.start()] + whole[tag.end() :]
    truncated = whole[: whole.index("a.py")]
    yield "truncated", truncated
    yield "begun again", f"{truncated}\n{whole}"
    if '"name": "view"' in whole:
        yield "further field", whole.replace('"name"', '"index": 0, "name"')
        yield "arguments as text", whole.replace(json.dumps(known[1]), json.dumps(json.dumps(known[1])))
    if ALIASES.get(parser, parser) == "hermes":
        call = json.dumps({"name": "view", "arguments": known[1]})
        yield "list of calls", whole.replace(call, f"[{call}, {call}]")


def _parsed(arguments):
    try:
        return json.loads(arguments)
    except ValueError:  # SGLang may return arguments that are not JSON.
        return arguments


def _compared(content, calls, finish_reason):
    listed = [{"name": name, "arguments": _parsed(arguments)} for name, arguments in calls]
    # As text, because `differences` allows our replies further fields.
    return {"status": 200, "calls": json.dumps(listed, sort_keys=True), "content": content, "end": finish_reason}


def read_by_sglang(parser, text):
    route = object.__new__(OpenAIServingChat)
    route.tool_call_parser, route.tokenizer_manager = parser, SimpleNamespace(tokenizer=None)
    calls, content, end = route._process_tool_calls(text, [Tool(**TOOL)], {"type": "stop"}, "auto")
    return _compared(content, [(call.function.name, call.function.arguments) for call in calls or ()], end["type"])


def read_by_us(parser, text):
    reader = message_reader({"view": parameter_types(SCHEMA)}, thinking=None, parser=parser, tags=THINK)
    message = reader.read(text, True)
    calls = [(call["function"]["name"], call["function"]["arguments"]) for call in message.get("tool_calls", ())]
    return _compared(message["content"], calls, "tool_calls" if calls else "stop")


def readings(read):
    """Return what `read` makes of every response, by the response's name."""
    return {f"calls: {name}, {parser}": read(parser, text) for parser in PARSERS for name, text in responses(parser)}
