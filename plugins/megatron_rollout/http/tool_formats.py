"""One strict parser for each tool call format.

    hermes       <tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call>
    qwen3_coder  <tool_call><function=add><parameter=a>1</parameter></function></tool_call>
    glm          <tool_call>add<arg_key>a</arg_key><arg_value>1</arg_value></tool_call>
    deepseekv3   <｜tool▁call▁begin｜>function<｜tool▁sep｜>add\\n```json\\n{"a": 1}\\n```<｜tool▁call▁end｜>
    deepseekv31  <｜tool▁call▁begin｜>add<｜tool▁sep｜>{"a": 1}<｜tool▁call▁end｜>
    kimi_k2      <|tool_call_begin|>functions.add:0<|tool_call_argument_begin|>{"a": 1}<|tool_call_end|>
    llama3       {"name": "add", "parameters": {"a": 1}}, as the whole answer or after <|python_tag|>
    minimax-m2   <minimax:tool_call><invoke name="add"><parameter name="a">1</parameter></invoke></minimax:tool_call>
    gemma4       <|tool_call>call:add{a:1,unit:<|"|>cm<|"|>}<tool_call|>
    olmo3        <function_calls>add(a=1, unit="cm")</function_calls>
    mistral      [TOOL_CALLS]add[ARGS]{"a": 1}, or [TOOL_CALLS][{"name": "add", "arguments": {"a": 1}}]

A parser accounts for every character of a call. Calls that are truncated, malformed, ambiguous or of an unknown tool stay
text. transformers' response parser is not used because it ends a call at the first closing tag, even inside a value.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from megatron_rollout.http.tool_arguments import (
    STRICT_JSON,
    _quoted_string,
    _read_leniently,
    escape_surrogates,
    typed_value,
    unique_keys,
)

#: The JSON schema of each parameter, by tool name and parameter name.
Tools = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True)
class ToolCall:
    """A parsed call. `arguments` is a JSON object as text; `id` is set where the model writes one."""

    name: str
    arguments: str
    id: str | None = None


class _Scanner:
    """A position in a response. Methods raise ValueError where the text does not continue as required."""

    def __init__(self, text: str, position: int) -> None:
        self.text, self.position = text, position

    def accept(self, pattern: str) -> re.Match[str] | None:
        """Consume optional whitespace and `pattern` if they come next."""
        match = re.compile(rf"\s*+(?:{pattern})").match(self.text, self.position)
        if match:
            self.position = match.end()
        return match

    def expect(self, pattern: str) -> re.Match[str]:
        """Consume optional whitespace and `pattern`, which must come next."""
        if not (match := self.accept(pattern)):
            raise ValueError(f"expected {pattern}")
        return match

    def items[T](self, read: Callable[[_Scanner], T], closer: str) -> list[T]:
        """Consume items that commas separate, and the pattern `closer` after them."""
        found: list[T] = []
        while not self.accept(closer):
            if found:
                self.expect(",")
            found.append(read(self))
        return found

    def until(self, pattern: str) -> str:
        """Consume everything up to and including `pattern`, and return the text before it."""
        match = re.compile(pattern).search(self.text, self.position)
        if not match:
            raise ValueError(f"expected {pattern}")
        start, self.position = self.position, match.end()
        return self.text[start : match.start()]

    def json_object(self) -> dict[str, Any]:
        """Consume a JSON object and return it."""
        self.expect(r"(?=\{)")
        value, self.position = STRICT_JSON.raw_decode(self.text, self.position)
        return value


def _call(name: Any, arguments: Any, call_id: str | None = None) -> ToolCall:
    if not isinstance(name, str) or not isinstance(arguments, dict):
        raise ValueError("a call needs a name and an object of arguments")
    return ToolCall(name, escape_surrogates(json.dumps(arguments, ensure_ascii=False)), call_id)


def _json_call(fields: dict[str, Any], default_arguments: dict[str, Any] | None) -> ToolCall:
    key = "arguments" if "arguments" in fields else "parameters"
    if fields.keys() - {"name", "type", key} or fields.get("type", "function") != "function":
        raise ValueError("the object has other fields than a call")
    return _call(fields.get("name"), fields.get(key, default_arguments))


def _tagged_call(name: str, pairs: list[tuple[str, str]], tools: Tools) -> ToolCall:
    schemas = tools.get(name, {})
    return _call(name, unique_keys([(key, typed_value(text, schemas.get(key))) for key, text in pairs]))


def _parse_hermes(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    return [_json_call(scanner.json_object(), {})]


def _parse_llama(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    calls = [_json_call(scanner.json_object(), None)]
    while scanner.accept(r";?\s*+(?=\{)"):
        calls.append(_json_call(scanner.json_object(), None))
    scanner.accept(";")
    return calls


def _parse_named(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    """Parse JSON arguments after a header with the name. Kimi's template needs the model's own id back."""
    return [_call(header["name"], scanner.json_object(), header.groupdict().get("id"))]


_PARAMETER = r"<parameter=([^<>]+)>"
_PARAMETER_TAG = rf"(?:{_PARAMETER}|</parameter>)"
#: A tag at the start or the end of a line is more likely a delimiter than a part of a value.
_DELIMITING_TAG = rf"(?m)^[ \t]*{_PARAMETER_TAG}|{_PARAMETER_TAG}[ \t]*$"
_GLM_KEY = r"<arg_key>([^<]*)</arg_key>\s*<arg_value>"


def _runs_on(value: str, first: str, then: str) -> bool:
    """Return whether `value` contains the tag `first` and later `then`, which suggests a missing closing tag."""
    return first in value and then in value.partition(first)[2]


def _parse_qwen3_coder(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    following = rf"{_PARAMETER}|</function>\s*(?:</tool_call>|<function=)"
    # Some models close no parameter at all. A value then ends at the next line that starts with a tag.
    closes = scanner.text.find("</parameter>", scanner.position) >= 0
    value_end = rf"</parameter>(?=\s*(?:{following}))" if closes else rf"(?<=\n)(?={following})"
    calls = []
    while function := scanner.accept(r"<function=([^<>]+)>"):
        pairs = []
        while key := scanner.accept(_PARAMETER):
            text = scanner.until(value_end)
            own_lines = text.startswith("\n")
            if re.search(_DELIMITING_TAG if own_lines else _PARAMETER_TAG, text):
                raise ValueError("either the value holds a tag or another tag is missing")
            if _runs_on(text, "</parameter>", "<parameter=") or _runs_on(
                text, "<function=", "<parameter=" if closes else ""
            ):
                raise ValueError("the value runs into the next parameter or call")
            pairs.append((key[1].strip(), text.removeprefix("\n").removesuffix("\n")))
        scanner.expect("</function>")
        calls.append(_tagged_call(function[1].strip(), pairs, tools))
    return calls


def _parse_glm(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    pairs = []
    while key := scanner.accept(_GLM_KEY):
        text = scanner.until(r"</arg_value>(?=\s*(?:<arg_key>|</tool_call>))")
        if re.search(r"</arg_key>\s*<arg_value>", text) or any(
            _runs_on(text, end, tag) for end in ("</arg_value>", "<tool_call>") for tag in ("<arg_key>", "<arg_value>")
        ):
            raise ValueError("either the value holds a tag or another tag is missing")
        pairs.append((key[1].strip(), text))
    return [_tagged_call(header["name"], pairs, tools)]


def _parse_minimax(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    calls = []
    while function := scanner.accept(r'<invoke name="([^<>"]+)">'):
        pairs = []
        while key := scanner.accept(r'<parameter name="([^<>"]+)">'):
            text = scanner.until(r"</parameter>(?=\s*(?:<parameter name=|</invoke>))")
            if "<parameter name=" in text or "</parameter>" in text:
                raise ValueError("either the value holds a tag or another tag is missing")
            pairs.append((key[1], text))
        scanner.expect("</invoke>")
        calls.append(_tagged_call(function[1], pairs, tools))
    return calls


def _parse_mistral(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    """Parse either of Mistral's formats. Its templates reject a call whose id is not nine letters or digits."""
    if header["name"]:
        written = [{"name": header["name"], "arguments": scanner.json_object(), "id": header["id"]}]
    else:
        written = scanner.items(_Scanner.json_object, r"\]")
    calls = []
    for fields in written:
        if not re.fullmatch("[A-Za-z0-9]{9}", call_id := str(fields.pop("id", ""))):
            call_id = uuid.uuid4().hex[:9]
        calls.append(replace(_json_call(fields, None), id=call_id))
    return calls


_GEMMA_QUOTE = r'<\|"\|>'
_STRING = r""""(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'"""


def _literal(scanner: _Scanner) -> Any:
    """Consume a value in JSON's, Python's or Gemma's notation. The last has its own quotes, and none around keys."""
    if scanner.accept(_GEMMA_QUOTE):
        return scanner.until(_GEMMA_QUOTE)
    if string := scanner.accept(f"({_STRING})"):
        return _quoted_string(string[1])
    if scanner.accept(r"\["):
        return scanner.items(_literal, r"\]")
    if scanner.accept(r"\{"):
        return unique_keys(scanner.items(_member, r"\}"))
    return _read_leniently(scanner.expect(r"([\w.+-]+)")[1])


def _member(scanner: _Scanner) -> tuple[str, Any]:
    bare = scanner.accept(r"""([^:,{}\[\]<>"']+)(?=:)""")
    if not isinstance(key := bare[1].rstrip() if bare else _literal(scanner), str):
        raise ValueError("a key must be a string")
    scanner.expect(":")
    return key, _literal(scanner)


def _parse_gemma(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    return [_call(header["name"], _literal(scanner))]


def _keyword_argument(scanner: _Scanner) -> tuple[str, Any]:
    return scanner.expect(r"([\w.$-]+)\s*=")[1], _literal(scanner)


def _parse_olmo(scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
    calls = []
    while function := scanner.accept(r"([^<>(\s]+)\("):
        calls.append(_call(function[1], unique_keys(scanner.items(_keyword_argument, r"\)"))))
    return calls


@dataclass(frozen=True)
class ToolFormat:
    """The grammar of one format.

    Attributes:
        openers: The literal tags that a call can start with. Streaming holds back the text from there on.
        header: A regex for the start of a call, specific enough to tell the formats apart.
        parse: Reads what stands between header and footer.
        footer: A regex for the end of a call.
        raw_value_end: For formats that do not escape values, a regex for the end of a call's last value.
        bare: Whether an answer that starts with `{` can be a call.
    """

    openers: tuple[str, ...]
    header: str
    parse: Callable[[_Scanner, re.Match[str], Tools], list[ToolCall]]
    footer: str
    raw_value_end: str | None = None
    bare: bool = False


_NAME = r"(?P<name>[^<>{\s]+)"
_DEEPSEEK_OPENERS = ("<｜tool▁calls▁begin｜>", "<｜tool▁call▁begin｜>")
_DEEPSEEK_BEGIN = r"(?:<｜tool▁calls▁begin｜>\s*)?<｜tool▁call▁begin｜>\s*"
_DEEPSEEK_END = r"<｜tool▁call▁end｜>(?:\s*<｜tool▁calls▁end｜>)?"
_HERMES = ToolFormat(("<tool_call>",), r"<tool_call>(?=\s*\{)", _parse_hermes, "</tool_call>")
_GLM = ToolFormat(
    ("<tool_call>",),
    rf"<tool_call>\s*{_NAME}(?=\s*(?:<arg_key>|</tool_call>))",
    _parse_glm,
    "</tool_call>",
    raw_value_end=r"</arg_value>\s*</tool_call>",
)
_KIMI = ToolFormat(
    ("<|tool_calls_section_begin|>", "<|tool_call_begin|>"),
    r"(?:<\|tool_calls_section_begin\|>\s*)?<\|tool_call_begin\|>\s*"
    rf"(?P<id>(?:functions\.)?{_NAME}:\d+)\s*<\|tool_call_argument_begin\|>",
    _parse_named,
    r"<\|tool_call_end\|>(?:\s*<\|tool_calls_section_end\|>)?",
)

#: The formats by SGLang's names for `--tool-call-parser`.
FORMATS = {
    "deepseekv3": ToolFormat(
        _DEEPSEEK_OPENERS,
        rf"{_DEEPSEEK_BEGIN}function<｜tool▁sep｜>{_NAME}\s+```json",
        _parse_named,
        rf"```\s*{_DEEPSEEK_END}",
    ),
    "deepseekv31": ToolFormat(
        _DEEPSEEK_OPENERS, rf"{_DEEPSEEK_BEGIN}{_NAME}\s*<｜tool▁sep｜>(?=\s*\{{)", _parse_named, _DEEPSEEK_END
    ),
    "gemma4": ToolFormat(
        ("<|tool_call>",),
        rf"<\|tool_call>call:{_NAME}(?=\{{)",
        _parse_gemma,
        r"<tool_call\|>",
        raw_value_end=rf"{_GEMMA_QUOTE}(?s:(?!{_GEMMA_QUOTE}).)*?\}}<tool_call\|>",  # Numbers may follow the last string.
    ),
    "glm": _GLM,
    "glm45": _GLM,
    "glm47": _GLM,
    "hermes": _HERMES,
    "kimi_k2": _KIMI,
    "kimi_k2_raw_id": _KIMI,
    "llama3": ToolFormat(
        ("<|python_tag|>",),
        r'(?:\A|<\|python_tag\|>)(?=\s*\{\s*"(?:name|type|parameters|arguments)")',
        _parse_llama,
        r"\Z",
        bare=True,
    ),
    "minimax-m2": ToolFormat(
        ("<minimax:tool_call>",),
        r"<minimax:tool_call>(?=\s*<invoke )",
        _parse_minimax,
        "</minimax:tool_call>",
        raw_value_end=r"</parameter>\s*</invoke>\s*</minimax:tool_call>",
    ),
    "mistral": ToolFormat(
        ("[TOOL_CALLS]",),
        r"\[TOOL_CALLS\]\s*(?:\[(?=\s*\{)|(?P<name>[^\[\s]+)(?:\[CALL_ID\](?P<id>\w*))?\[ARGS\])",
        _parse_mistral,
        r"(?=\[TOOL_CALLS\]|\Z|</s>)",
    ),
    "olmo3": ToolFormat(("<function_calls>",), r"<function_calls>(?=\s*[^<>(\s]+\()", _parse_olmo, "</function_calls>"),
    "qwen": _HERMES,
    "qwen25": _HERMES,
    "qwen3_coder": ToolFormat(
        ("<tool_call>",),
        r"<tool_call>(?=\s*<function=)",
        _parse_qwen3_coder,
        "</tool_call>",
        raw_value_end=r"</parameter>\s*</function>\s*</tool_call>",
    ),
}


def split_calls(text: str, formats: Sequence[ToolFormat], tools: Tools) -> list[str | ToolCall]:
    """Split the rest of a finished response into text and calls, in order.

    Of several `formats`, the one whose header comes first applies to the whole response.
    """
    starts = {form: match.start() for form in formats if (match := re.search(form.header, text))}
    for form in sorted(starts, key=starts.__getitem__):
        parts = _split(text, form, tools)
        if parts != [text] or not form.bare:  # Plain JSON may precede calls of another format.
            return parts
    return [text]


def _split(text: str, form: ToolFormat, tools: Tools) -> list[str | ToolCall]:
    headers, footers = re.compile(form.header), re.compile(form.footer)
    parts: list[str | ToolCall] = []
    unparsed = []  # The text that follows each well-formed block.
    done = position = 0
    while header := headers.search(text, position):
        scanner = _Scanner(text, header.end())
        try:
            calls = form.parse(scanner, header, tools)
            scanner.expect(form.footer)
        except (ValueError, RecursionError):
            # Without escaping, what looks like a later call may be a part of this call's value.
            if form.raw_value_end or not (footer := footers.search(text, header.end())):
                break
            position = footer.end()
            continue
        if done:
            unparsed.append(text[done : header.start()])
        if all(call.name in tools for call in calls):
            parts += [text[done : header.start()], *calls]
        else:
            parts.append(text[done : scanner.position])
        done = position = scanner.position
    unparsed.append(text[done:])
    if form.raw_value_end and any(re.search(form.raw_value_end, piece) for piece in unparsed):
        return [text]  # A value that held the closing tags has been cut short.
    return [part for part in (*parts, text[done:]) if part]
