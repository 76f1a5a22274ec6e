"""What a chat model writes beside its answer: thoughts between `<think>` and `</think>`, and calls of tools.

The text itself tells which format the model was trained on:

    <tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call>                                   Qwen 2.5 and 3, Hermes
    <tool_call><function=add><parameter=a>1</parameter></function></tool_call>                      Qwen 3 Coder, Qwen 3.5
    <tool_call>add<arg_key>a</arg_key><arg_value>1</arg_value></tool_call>                          GLM 4.5 to 5
    <｜tool▁call▁begin｜>function<｜tool▁sep｜>add\\n```json\\n{"a": 1}\\n```<｜tool▁call▁end｜>         DeepSeek V3 and R1
    <｜tool▁call▁begin｜>add<｜tool▁sep｜>{"a": 1}<｜tool▁call▁end｜>                                   DeepSeek V3.1
    <|tool_call_begin|>functions.add:0<|tool_call_argument_begin|>{"a": 1}<|tool_call_end|>         Kimi-K2
    {"name": "add", "parameters": {"a": 1}}                          Llama 3, as the whole answer

What is no complete call of a tool that the model was given stays text. Loads no web server.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterable, Mapping
from typing import Any

from megatron_rollout.types import several

#: SGLang's names of the formats above, for its options `--tool-call-parser` and `--reasoning-parser`.
TOOL_CALL_PARSERS = (
    "deepseekv3", "deepseekv31", "glm", "glm45", "glm47", "hermes", "kimi_k2", "kimi_k2_raw_id", "llama3",
    "qwen", "qwen25", "qwen3_coder",
)  # fmt: skip
REASONING_PARSERS = ("deepseek-r1", "deepseek-v3", "glm45", "kimi_k2", "qwen3", "qwen3-thinking")

_THINK, _THOUGHT = "<think>", "</think>"
#: {what begins a call: what ends it}
_CALLS = {
    "<tool_call>": "</tool_call>",
    "<｜tool▁call▁begin｜>": "<｜tool▁call▁end｜>",
    "<|tool_call_begin|>": "<|tool_call_end|>",
}
_BARE_CALL = '{"name":'
_AROUND_CALLS = (
    "<｜tool▁calls▁begin｜>",
    "<｜tool▁calls▁end｜>",
    "<|tool_calls_section_begin|>",
    "<|tool_calls_section_end|>",
    "<|python_tag|>",
)
_DEEPSEEK = re.compile(r"(?:function<｜tool▁sep｜>)?([^<]*?)(?:<｜tool▁sep｜>|\n```json\n)(.*?)(?:\n```)?", re.DOTALL)
_KIMI = re.compile(r"((?:functions\.)?([^<:]+):\d+)\s*<\|tool_call_argument_begin\|>(.*)", re.DOTALL)
_TAGGED_NAME = re.compile(r"(?:<function=)?([^<>\s]+)")
# What is not closed ends where the next begins, or with the call: models forget to, and each letter is read but once.
_TAGGED_ARGUMENT = re.compile(
    r"<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*?)(?:</arg_value>|\Z)"
    r"|<parameter=([^<>]+)>\n?(.*?)\n?(?:</parameter>|(?=<parameter=|</function>\Z)|\Z)",
    re.DOTALL,
)
#: {Python type of a value that was written as JSON: the types of its schema}. A string is written as it is.
_JSON_TYPES: dict[type, set[str]] = {
    bool: {"boolean"}, int: {"integer", "number"}, float: {"number"}, str: set(), list: {"array"}, dict: {"object"},
    type(None): {"null"},
}  # fmt: skip


class MessageReader:
    """Splits one response, while it grows, into thoughts, content and tool calls.

    tools: {name: {parameter: its JSON schema}}; without any, calls are text. thinking: whether the prompt has begun a
    thought; None: thoughts are text.
    """

    def __init__(self, tools: Mapping[str, Mapping[str, Any]], *, thinking: bool | None) -> None:
        self.calls = 0
        self._tools = tools
        self._thinking = bool(thinking)
        self._marks = (*_CALLS, *_AROUND_CALLS) if tools else ()
        self._first_marks = (_THINK,) * (thinking is not None) + (_BARE_CALL,) * bool(tools)  # before any content
        self._text = ""  # that is not decided on
        self._space = ""  # after the last word of the content: dropped if a call follows
        self._awaited = ""  # the end of a call that has begun, or of the thought that it is in

    def read(self, text: str, end: bool) -> dict[str, Any]:
        """The fields of a chat message with what the next piece of the response adds to them. end: it is the last one."""
        news = self._text[-len(self._awaited) :] + text
        self._text += text
        message: dict[str, Any] = {"content": ""}
        if self._awaited in news or end:  # not all of a long call again at every token
            while (found := self._next(end)) is not None:
                field, value = found
                message[field] = message[field] + value if field in message else value
        if end and not self.calls:
            message["content"] += self._space
        return message

    def _next(self, end: bool) -> tuple[str, Any] | None:
        """(field, what is added to it) of the next piece that can be decided on; None: more text has to come."""
        marks = (_THOUGHT, *self._marks) if self._thinking else (*self._marks, *self._first_marks)
        found = re.search("|".join(map(re.escape, marks)), self._text) if marks else None
        mark = found[0] if found else ""
        at = found.start() if found else len(self._text) - (0 if end else held_back(self._text, marks))
        if at:
            return self._plain(at)
        if self._thinking and mark in self._marks:
            return self._call_in_thought(end)
        if mark in _CALLS or mark == _BARE_CALL:
            return self._call(_CALLS.get(mark, ""), end)
        if not mark:
            return None
        self._text = self._text.removeprefix(mark)
        if mark in (_THINK, _THOUGHT):
            self._thinking = mark == _THINK
        return "content", ""

    def _plain(self, length: int) -> tuple[str, str]:
        text, self._text = self._text[:length], self._text[length:]
        if self._thinking:
            return "reasoning_content", text
        if not (words := text.rstrip()):
            self._space += text
            return "content", ""
        words, self._space = self._space + words, text[len(words) :]
        self._first_marks = ()
        return "content", words

    def _call_in_thought(self, end: bool) -> tuple[str, str] | None:
        """It is only thought of if the thought ends after it. Otherwise the model has forgotten to end the thought."""
        at = self._text.find(_THOUGHT)
        self._awaited = "" if at >= 0 else _THOUGHT
        if at >= 0:
            return self._plain(at)
        if not end:
            return None
        self._thinking = False
        return "content", ""

    def _call(self, close: str, end: bool) -> tuple[str, Any] | None:
        """The call that the text begins with. A bare one has no `close`: it is the whole rest of the response."""
        at = self._text.find(close) if close else -1
        self._awaited = "" if at >= 0 else close or "\0"
        if at < 0 and not end:
            return None
        length = len(self._text) if at < 0 else at + len(close)
        written, self._text = self._text[:length], self._text[length:]
        space, self._space = self._space, ""
        try:
            if close and at < 0:
                raise ValueError("the response ended within the call")
            call_id, name, arguments = _parse_call(written, self._tools)
        except (ValueError, RecursionError):
            return "content", space + written
        function = {"name": name, "arguments": json.dumps(arguments, ensure_ascii=False)}
        call = {"index": self.calls, "id": call_id, "type": "function", "function": function}
        self.calls += 1
        return "tool_calls", [call]


def held_back(text: str, marks: Iterable[str]) -> int:
    """Length of the longest end of `text` that may be the beginning of one of `marks`."""
    lengths = (n for mark in marks for n in range(1, min(len(mark), len(text)) + 1) if text.endswith(mark[:n]))
    return max(lengths, default=0)


def _parse_call(written: str, tools: Mapping[str, Mapping[str, Any]]) -> tuple[str, str, dict[str, Any]]:
    """(id, name, arguments). Raises ValueError for what is no call of one of `tools`."""
    for begin, end in _CALLS.items():
        written = written.removeprefix(begin).removesuffix(end)
    written = written.strip()
    call_id, name, arguments = f"call_{uuid.uuid4().hex[:24]}", "", {}
    if written.startswith("{"):
        call = json.loads(written)
        name, arguments = call.get("name"), call.get("arguments", call.get("parameters", {}))
    elif match := _KIMI.fullmatch(written):  # its template writes the id back, not the name
        call_id, name, arguments = match[1], match[2], json.loads(match[3])
    elif match := _DEEPSEEK.fullmatch(written):
        name, arguments = match[1].strip(), json.loads(match[2])
    elif match := _TAGGED_NAME.match(written):
        name = match[1]
        for glm_key, glm_value, key, value in _TAGGED_ARGUMENT.findall(written):
            key = (glm_key or key).strip()
            arguments[key] = _typed(glm_value if glm_key else value, tools.get(name, {}).get(key))
    if not isinstance(name, str) or name not in tools or not isinstance(arguments, dict):
        raise ValueError(f"no call of a known tool: {written}")
    return call_id, name, arguments


def _typed(text: str, schema: Any) -> Any:
    """An argument that was written without quotes, as its JSON schema wants it."""
    types = _types(schema)
    if types == {"string"}:
        return text
    try:
        value = json.loads({"True": "true", "False": "false", "None": "null"}.get(text.strip(), text))
    except ValueError:
        return text
    return text if "string" in types and not _JSON_TYPES[type(value)] & types else value


def _types(schema: Any) -> set[str]:
    """The types that a schema allows; none if it does not say."""
    if not isinstance(schema, dict):
        return set()
    if types := several(schema.get("type")):
        return {one for one in types if isinstance(one, str)}
    if isinstance(values := schema.get("enum"), list) and all(isinstance(value, str) for value in values):
        return {"string"}
    choices = schema.get("anyOf") or schema.get("oneOf")
    found = [_types(choice) for choice in choices] if isinstance(choices, list) else []
    return set().union(*found) if all(found) else set()
