"""Grammars that force tool calls, in llguidance's Lark syntax. `tool_formats` parses everything that they allow."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from megatron_rollout.engine.grammar.compiler import json_rule
from megatron_rollout.http.tool_arguments import _allowed_types, _subschemas
from megatron_rollout.http.tool_formats import FORMATS
from megatron_rollout.http.tools import _HARMONY_PARSER
from megatron_rollout.types import several

#: In the texts below, these characters stand for a newline that some models of the format write, and for a number.
_OPTIONAL_NEWLINE, _NUMBER = "\x00", "\x01"
_ANYTHING = "(?s:.*)"
#: An array with other keywords than these is written as JSON in every format.
_PLAIN_ARRAY = {"type", "items", "minItems", "maxItems", "title", "description", "default"}


class _Layout(NamedTuple):
    """The fixed text of a format.

    Attributes:
        before, after: What stands around a call's arguments. NAME is the tool's name.
        separator: What stands between two calls, or None if the format has only one.
        section: What stands around all calls.
        parameter: For unquoted values, what stands before each (KEY is its name) and after it.
        forbidden: A regex for the tags that would make an unquoted value ambiguous.
        joiner: What stands between two parameters.
        quote: For a format with `parameter`, what stands around a string. With JSON's quote, all values are JSON.
        sorted_keys: Whether the model writes parameters in alphabetical order.
        thought: What stands around the reasoning, in a format that needs the grammar to allow for it.
        answer: What precedes a response that is not a call.
    """

    before: str
    after: str
    separator: str | None = "\n"
    section: tuple[str, str] = ("", "")
    parameter: tuple[str, str] | None = None
    forbidden: str = ""
    joiner: str = ""
    quote: str = ""
    sorted_keys: bool = False
    thought: tuple[str, str] | None = None
    answer: str = ""


_DEEPSEEK_SECTION = "<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"
#: The format of Mistral's newer models. The parser "mistral" reads both.
_MISTRAL_ARGS = "mistral with [ARGS]"
_LAYOUTS = {
    "hermes": _Layout('<tool_call>\n{"name": "NAME", "arguments": ', "}\n</tool_call>"),
    "qwen3_coder": _Layout(
        "<tool_call>\n<function=NAME>\n",
        "</function>\n</tool_call>",
        parameter=("<parameter=KEY>\n", "\n</parameter>\n"),
        forbidden=r"<\/?(parameter|function)",
    ),
    "glm": _Layout(
        f"<tool_call>NAME{_OPTIONAL_NEWLINE}",
        "</tool_call>",
        _OPTIONAL_NEWLINE,
        parameter=(f"<arg_key>KEY</arg_key>{_OPTIONAL_NEWLINE}<arg_value>", f"</arg_value>{_OPTIONAL_NEWLINE}"),
        forbidden=r"<\/?(arg_|tool_call)",
    ),
    "deepseekv3": _Layout(
        "<｜tool▁call▁begin｜>function<｜tool▁sep｜>NAME\n```json\n",
        "\n```<｜tool▁call▁end｜>",
        "\n",
        _DEEPSEEK_SECTION,
    ),
    "deepseekv31": _Layout("<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>", "<｜tool▁call▁end｜>", "", _DEEPSEEK_SECTION),
    "kimi_k2": _Layout(
        f"<|tool_call_begin|>functions.NAME:{_NUMBER}<|tool_call_argument_begin|>",
        "<|tool_call_end|>",
        "",
        ("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"),
    ),
    "llama3": _Layout('{"name": "NAME", "parameters": ', "}", None),
    "minimax-m2": _Layout(
        '<invoke name="NAME">\n',
        "</invoke>\n",
        "",
        section=("<minimax:tool_call>\n", "</minimax:tool_call>"),
        parameter=('<parameter name="KEY">', "</parameter>\n"),
        forbidden=r"<\/?(parameter|invoke|minimax:)",
    ),
    "gemma4": _Layout(
        "<|tool_call>call:NAME{",
        "}<tool_call|>",
        "",
        parameter=("KEY:", ""),
        forbidden=r'<\|"\|>',
        joiner=",",
        quote='<|"|>',
        sorted_keys=True,
    ),
    "olmo3": _Layout(
        "NAME(", ")", section=("<function_calls>", "</function_calls>"), parameter=("KEY=", ""), joiner=", ", quote='"'
    ),
    "mistral": _Layout('{"name": "NAME", "arguments": ', "}", ", ", ("[TOOL_CALLS][", "]")),
    _MISTRAL_ARGS: _Layout("[TOOL_CALLS]NAME[ARGS]", "", ""),
    _HARMONY_PARSER: _Layout(
        "<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>",
        "",
        None,
        thought=("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"),
        answer="<|channel|>final<|message|>",
    ),
}
#: The first format whose marks all occur in a chat template is the one that the template teaches.
_MARKS = {
    "qwen3_coder": ("<function=",),
    "glm": ("<arg_key>",),
    "deepseekv3": ("<｜tool▁call▁begin｜>", "```json"),
    "deepseekv31": ("<｜tool▁call▁begin｜>",),
    "kimi_k2": ("<|tool_call_begin|>",),
    "minimax-m2": ("<minimax:tool_call>",),
    "gemma4": ("<|tool_call>",),
    "olmo3": ("<function_calls>",),
    _MISTRAL_ARGS: ("[TOOL_CALLS]", "[ARGS]"),
    "mistral": ("[TOOL_CALLS]",),
    _HARMONY_PARSER: ("<|channel|>",),
    "hermes": ("<tool_call>",),
    "llama3": ("<|start_header_id|>",),
}


def format_name(parser: str, template: str) -> str:
    """Return the format of `--tool-call-parser`, or for "auto" that of the chat template. The default is Hermes'."""
    if parser == "mistral" and "[ARGS]" in template:
        return _MISTRAL_ARGS
    if parser != "auto":
        return next(name for name in _LAYOUTS if FORMATS.get(name, name) == FORMATS.get(parser, parser))
    return next((name for name, marks in _MARKS.items() if all(mark in template for mark in marks)), "hermes")


def tool_grammar(
    name: str, tools: Mapping[str, Mapping[str, Any]], tags: Mapping[str, int], *, parallel: bool, answer: Any = None
) -> str:
    """Return a grammar of one or more calls.

    Args:
        name: The format, from `format_name`.
        tools: The JSON schema of the parameters, by tool name. It may be empty if there is an `answer`.
        tags: The tokenizer's added tokens. A tag among them must be written as that token.
        parallel: Whether there may be several calls.
        answer: A JSON schema. If it is given, the response may match it instead.

    Raises:
        ValueError: A tool's name cannot be written in a call.
    """
    layout, rules = _LAYOUTS[name], _Rules(tags)
    calls = []
    for tool, schema in tools.items():
        if not re.fullmatch(r'[^<>{"\\\s\x00-\x1f]+', tool) or set(tool) & set(layout.before) & set("(["):
            raise ValueError(f"the name {tool!r:.80} cannot be written in a call; use letters, digits, _ and -")
        if layout.parameter:
            arguments = rules.unquoted_arguments(schema, layout)
        else:
            closed = {} if schema.keys() & {"$ref", "allOf", "anyOf", "oneOf"} else {"additionalProperties": False}
            arguments = rules.add(json_rule({**closed, **schema, "type": "object"}))
        calls.append(f"{rules.text(layout.before.replace('NAME', tool))} {arguments} {rules.text(layout.after)}")
    choices = []
    if calls:
        call = rules.add(" | ".join(calls))
        more = f"({rules.text(layout.separator)} {call})*" if parallel and layout.separator is not None else ""
        choices.append(f"{rules.text(layout.section[0])} {call} {more} {rules.text(layout.section[1])}")
    if answer is not None:
        choices.append(f"{rules.text(layout.answer)} {rules.add(json_rule(answer))}")
    lead = r"/\n{1,2}/" if layout.thought is None else rules.thought(*layout.thought)
    return "\n".join([f"start: {lead}? ({' | '.join(choices)})", *rules.lines])


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


class _Rules:
    """Collects the rules of one grammar."""

    def __init__(self, tags: Mapping[str, int]) -> None:
        self.lines: list[str] = []
        self._tags = tags

    def add(self, body: str, *, terminal: bool = False) -> str:
        """Define a rule, or a terminal, which is matched as one piece. Return its name."""
        name = f"{'TEXT' if terminal else 'rule'}{len(self.lines)}"
        self.lines.append(f"{name}: {body}")
        return name

    def _pieces(self, text: str) -> list[str]:
        symbols = {_OPTIONAL_NEWLINE: r'"\n"?', _NUMBER: "/[0-9]{1,4}/"}
        pieces, plain = [], ""
        for part in re.split(rf"(<[^<>]*>|\[[A-Z_]+\]|{_OPTIONAL_NEWLINE}|{_NUMBER})", text):
            if symbol := f"<[{self._tags[part]}]>" if part in self._tags else symbols.get(part):
                pieces += [_quoted(plain), symbol] if plain else [symbol]
                plain = ""
            else:
                plain += part
        return [*pieces, _quoted(plain)] if plain else pieces

    def text(self, text: str) -> str:
        """Return the expression for a piece of a layout."""
        return " ".join(self._pieces(text))

    def thought(self, before: str, after: str) -> str:
        """Return the expression for any text without Harmony's tags, between two pieces of a layout."""
        body = _free_text({}, r"<\|[a-z]+\|>")
        return f"({self.text(before)} {self._followed_by(body, after)})"

    def unquoted_arguments(self, schema: Mapping[str, Any], layout: _Layout) -> str:
        """Return the expression for a tool's parameters, in the order of its schema."""
        assert layout.parameter is not None
        before, after = layout.parameter
        parts = _subschemas(schema, schema)
        required = {key for part in parts for key in several(part.get("required")) if isinstance(key, str)}
        tables = [part["properties"] for part in parts if isinstance(part.get("properties"), dict)]
        properties, found = {key: value for table in tables for key, value in table.items()}, []
        for key in sorted(properties, key=str.lower) if layout.sorted_keys else properties:
            value = properties[key]
            if re.search(r"[^\w.$-]|\A\Z" if layout.joiner else r"[<>\x00-\x1f]", key) or '"' in set(key) & set(before):
                raise ValueError(f"the parameter name {key!r:.80} cannot be written between tags")
            rule = self.add(f"{self.text(before.replace('KEY', key))} {self._value(value, schema, after, layout)}")
            found.append((rule, "" if key in required else "?"))
        if not (layout.joiner and found):
            return " ".join(rule + optional for rule, optional in found)
        # Any parameter up to the first required one may come first, and only the later ones follow a joiner.
        rest = ""
        choices: list[str] = []
        for rule, optional in reversed(found):
            choices = [f"{rule} {rest}", *(choices if optional else ())]
            rest = self.add(f"({self.text(layout.joiner)} {rule}){optional} {rest}")
        return f"({' | '.join(choices)}){'?' * all(optional for _, optional in found)}"

    def _value(self, schema: Any, root: Mapping[str, Any], after: str, layout: _Layout) -> str:
        """Return the expression for a value and the text `after` it."""
        types = _allowed_types(schema, root)
        own_quotes = layout.quote not in ("", '"')
        if own_quotes and types == {"array"} and "items" in schema and schema.keys() <= _PLAIN_ARRAY:
            return f"{self._array(schema, root, layout)} {self.text(after)}"
        quoted = own_quotes and types - {"null"} == {"string"}
        if (types and "string" not in types) or (layout.quote and not quoted):
            shared = {key: root[key] for key in ("$defs", "definitions") if key in root and "$ref" in str(schema)}
            return f"{self.add(json_rule(shared | schema if isinstance(schema, dict) else schema))} {self.text(after)}"
        choices = ['"null"'] if "null" in types and not quoted else []
        for part in _subschemas(schema, root):
            if values := [part["const"]] if "const" in part else several(part.get("enum")):
                values = [value for value in values if value is not None or not quoted]
                choices += [_quoted(value if isinstance(value, str) else json.dumps(value)) for value in values]
            elif "string" in several(part.get("type")):
                choices.append(_free_text(part, layout.forbidden))
        body = f"({' | '.join(choices or [_free_text({}, layout.forbidden)])})"
        if not quoted:
            return self._followed_by(body, after)
        string = f"{self.text(layout.quote)} {self._followed_by(body, layout.quote)}"
        null = ' | "null"' * ("null" in types)
        return f"({string}{null}) {self.text(after)}"

    def _array(self, schema: Mapping[str, Any], root: Mapping[str, Any], layout: _Layout) -> str:
        """Return the expression for an array whose strings have the layout's quotes."""
        least, most = _bounds(schema, "minItems", "maxItems")
        if most == 0:
            return '"[]"'
        item = self.add(self._value(schema["items"], root, "", layout))
        more = "" if most == 1 else f'("," {item}){{{max(least - 1, 0)},{"" if most is None else most - 1}}}'
        return f'"[" ({item} {more}){"" if least else "?"} "]"'

    def _followed_by(self, body: str, after: str) -> str:
        """Return the expression for the regex `body` and the text `after` it."""
        # The lexer does not backtrack, so closing text must belong to the same terminal. A closing token cannot.
        pieces = self._pieces(after)
        if pieces[0].startswith('"'):
            body += f" {pieces.pop(0)}"
        return " ".join([self.add(body, terminal=True), *pieces])


def _bounds(schema: Mapping[str, Any], lower: str, upper: str) -> tuple[int, int | None]:
    least, most = schema.get(lower, 0), schema.get(upper)
    if not all(type(bound) is int and bound >= 0 for bound in (least, 0 if most is None else most)):
        raise ValueError(f"{lower} and {upper} must be integers >= 0")
    return least, most


def _free_text(schema: Mapping[str, Any], forbidden: str) -> str:
    """Return the regex for the unquoted strings of a schema."""
    from llguidance import regex_to_lark

    least, most, pattern = schema.get("minLength", 0), schema.get("maxLength", ""), schema.get("pattern")
    if not re.fullmatch(r"\d+,\d*", f"{least},{most}") or not isinstance(pattern, str | None):
        raise ValueError("minLength and maxLength must be integers >= 0, and pattern a string")
    conditions = [f"/(?s:.{{{least},{most}}})/", f"~/{_ANYTHING}{forbidden}{_ANYTHING}/"]
    if pattern:
        start = "" if pattern.startswith("^") else _ANYTHING
        end = "" if pattern.endswith("$") and not pattern.endswith(r"\$") else _ANYTHING
        inner = pattern[0 if start else 1 : None if end else -1]
        conditions.append(f"/{start}({regex_to_lark(inner, 'dw')}){end}/")
    return f"({' & '.join(conditions)})"
