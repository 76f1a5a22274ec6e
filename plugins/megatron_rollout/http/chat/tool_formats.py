"""The strict parsers of tool calls, one for each format of `layouts`.

A parser accounts for every character of a call. Calls that are truncated, malformed or ambiguous stay text, and in most
formats so do those of an unknown tool. transformers' response parser is not used because it ends a call at the first
closing tag, even inside a value.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from megatron_rollout.http.chat.layouts import ALIASES, CALL_ID, HARMONY_FORMAT, LAYOUTS, PARTS, Layout, filled
from megatron_rollout.http.chat.tool_arguments import (
    ENFORCED_JSON,
    OTHER_KEYS,
    STRICT_JSON,
    ParameterTypes,
    escape_surrogates,
    quoted_string,
    read_leniently,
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
    """A cursor for parsing tool calls in a response. Its methods raise ValueError if the expected text does not follow.

    Attributes:
        enforced: Whether the text matches the format's grammar, which leaves nothing ambiguous.
    """

    def __init__(self, text: str, position: int, enforced: bool) -> None:
        self.text = text
        self.start = self.position = position
        self.enforced = enforced
        self.decoder = ENFORCED_JSON if enforced else STRICT_JSON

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
        """Consume a comma-separated list, parsing each item with `read`, and then the pattern `closer`."""
        parsed: list[T] = []
        while not self.accept(closer):
            if parsed:
                self.expect(",")
            parsed.append(read(self))
        return parsed

    def until(self, pattern: str) -> str:
        """Consume everything up to and including `pattern`, and return the text before it."""
        match = re.compile(pattern).search(self.text, self.position)
        if not match:
            raise ValueError(f"expected {pattern}")
        start, self.position = self.position, match.end()
        return self.text[start : match.start()]

    def json_text(self) -> str:
        """Consume a JSON value. Unless it needs repair, return it as written, so that the next prompt can repeat it."""
        start = self.expect("").end()
        value, self.position = self.decoder.raw_decode(self.text, start)
        with contextlib.suppress(ValueError):
            STRICT_JSON.decode(written := self.text[start : self.position])
            return written
        return json.dumps(value, ensure_ascii=False)


def _call(name: Any, arguments: str, call_id: str | None = None) -> ToolCall:
    if not isinstance(name, str) or not arguments.startswith("{"):
        raise ValueError("a call needs a name and an object of arguments")
    return ToolCall(name, escape_surrogates(arguments), call_id)


def json_call(name: str, arguments: str, *, enforced: bool = False) -> ToolCall:
    """Return a tool call whose arguments are the JSON text `arguments`. Raises ValueError unless that is one object."""
    scanner = _Scanner(arguments, 0, enforced)
    call = _call(name, scanner.json_text())
    scanner.expect(r"\Z")
    return call


_STRING = r""""(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'"""
_TAG = r"<[^<>]*>|\[[A-Z_]+\]"
_PLACEHOLDERS = {
    "$NAME": r"(?P<name>[^<>{\s]{1,256}?)",
    "$KEY": "(?P<key>[^<]+?)",
    "$ID": r"(?P<id>\w*)",
    "$INDEX": r"(?P<index>\d+)",
    "$STRING": "(?P<string>true|false)",
}


@functools.cache
def _pattern(text: str) -> str:
    """Convert one of a `Layout`'s strings to a regex that tolerates any whitespace around tags and between words."""
    pieces = []
    for part in PARTS.split(text):
        if part.startswith("«"):
            pieces.append(f"(?:{_pattern(part[1:-1])})?" if part[1:-1].strip() else " ")
        elif part == "$NAME" and re.search(r'\$NAME[">]', text):  # This name ends with its tag, so it may have spaces.
            pieces.append('(?P<name>[^<>"]+)')
        else:
            words = re.split(r"\s+", re.sub(f"({_TAG})", r" \1 ", part))
            pieces.append(_PLACEHOLDERS.get(part) or " ".join(map(re.escape, words)))
    return r"\s*+".join("".join(pieces).split())


def _unnamed(pattern: str) -> str:
    return re.sub(r"\(\?P<\w+>", "(?:", pattern)


def _first_tag(text: str) -> str:
    """Return the first tag of one of a `Layout`'s strings or, if it begins with none, its leading fixed text."""
    fixed = text.replace("«", "").partition("$")[0].strip()
    return tag[0] if (tag := re.match(_TAG, fixed)) else fixed


class _Parser:
    """Parses the tool calls of one `Layout`. Its attributes are those of `ToolFormat`, or regexes for the layout's parts."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._head, self._tail = map(_pattern, layout.around_arguments)
        self.openers = tuple(_first_tag(text) for text in (layout.section[0], layout.block[0]) if text)
        self.bare = not filled(layout.block[0])
        self.raw_value_end = None
        # A block that ends with no tag is complete only where the message or the next block begins.
        boundary = "|".join((r"\Z", *map(re.escape, (*self.openers, *layout.stops))))
        closing = _pattern(layout.block[1])
        self.footer = closing if layout.block[1].endswith(">") else rf"{closing}(?=\s*+(?:{boundary}))"
        self.footer += rf"(?:\s*+{_pattern(layout.section[1])})?" if layout.section[1] else ""
        start = r'\{\s*"(?:name|type|parameters|arguments|id)"' if layout.call.startswith("{") else self._head
        if not layout.parameter:
            start += r"\s*+\{" if start is self._head else ""
        elif not layout.quote:
            self._key, self._value_end = map(_pattern, layout.around_value)
            ends = rf"{self._tail}\s*+(?:{closing}{f'|{self._head}' if self._tail else ''})"
            self._following = _unnamed(f"{re.escape(_first_tag(layout.parameter))}|{ends}")
            self.raw_value_end = rf"{self._value_end}\s*+{self._tail}\s*+{closing}"
            start = re.escape(_first_tag(layout.call)) or rf"{start}(?=\s*+(?:{self._following}))"
        elif layout.quote != '"':  # Numbers may follow the last string.
            self.raw_value_end = rf"{(quote := re.escape(layout.quote))}(?s:(?!{quote}).)*?{self._tail}{closing}"
        opening = rf"(?:\A|{re.escape(self.openers[0])})" if self.bare else _pattern(layout.block[0])
        section = rf"(?:{_pattern(layout.section[0])}\s*+)?" if layout.section[0] else ""
        self.header = rf"{section}{opening}(?=\s*+{_unnamed(start)})"

    def calls(self, scanner: _Scanner, tools: Tools) -> list[ToolCall]:
        """Parse the tool calls between a block's header and its footer."""
        calls: list[ToolCall] = []
        while not calls or not scanner.accept(f"(?={self.footer})"):
            calls.append(self._call(scanner, tools))
            scanner.accept(_pattern(self._layout.separator))
        return calls

    def _call(self, scanner: _Scanner, tools: Tools) -> ToolCall:
        layout = self._layout
        if layout.call.startswith("{"):
            name, arguments, call_id = self._json_call(scanner)
        else:
            is_open = layout.call.startswith("$NAME«") and layout.parameter  # Only the next tag ends this name.
            head = scanner.expect(self._head + (rf"(?=\s*+(?:{self._following}))" if is_open else ""))
            name = head["name"].strip()
            call_id = head.groupdict().get("id")
            if "$INDEX" in layout.call:  # The template needs the model's own id back.
                call_id = scanner.text[head.start() : head.end("index")].strip()
            arguments = self._arguments(scanner, tools.get(name, {}))
        if "$ID" in layout.call and not re.fullmatch(CALL_ID, str(call_id)):  # The template rejects any other id.
            call_id = uuid.uuid4().hex[:9]
        return _call(name, arguments, call_id and str(call_id))

    def _json_call(self, scanner: _Scanner) -> tuple[Any, str, Any]:
        """Read a call that is a JSON object, and return its name, arguments and id."""

        def field(scanner: _Scanner) -> tuple[str, str]:
            return quoted_string(scanner.expect(rf"({_STRING})\s*:")[1]), scanner.json_text()

        scanner.expect(r"\{")
        fields = unique_keys(scanner.items(field, r"\}"))
        arguments = fields.pop("arguments" if "arguments" in fields else "parameters", "" if self.bare else "{}")
        name = json.loads(fields.pop("name", "null"))
        call_id = json.loads(fields.pop("id", "null")) if "$ID" in self._layout.call else None
        if fields not in ({}, {"type": '"function"'}):
            raise ValueError("the JSON object has fields that a tool call does not have")
        return name, arguments, call_id

    def _arguments(self, scanner: _Scanner, schemas: Mapping[str, Any]) -> str:
        """Read the arguments and the rest of the call, and return them as JSON."""
        if self._layout.quote:
            return json.dumps(self._members(scanner, self._tail, self._layout.around_value[0][-1]), ensure_ascii=False)
        if not self._layout.parameter:
            arguments = scanner.json_text()
        else:
            start = scanner.position
            values = self._parameters(scanner, schemas)
            if isinstance(schemas, ParameterTypes) and (narrowed := schemas.given(values)) is not schemas:
                scanner.position = start
                values = self._parameters(scanner, narrowed)
            arguments = json.dumps(values, ensure_ascii=False)
        scanner.expect(self._tail)
        return arguments

    def _parameters(self, scanner: _Scanner, schemas: Mapping[str, Any]) -> dict[str, Any]:
        """Read the arguments of a call that has one tag for each."""
        pairs = []
        while key := scanner.accept(self._key):
            schema = schemas.get(name := key["key"].strip(), schemas.get(OTHER_KEYS))
            if marked := key.groupdict().get("string"):
                schema = {"type": "string"} if marked == "true" else None
            pairs.append((name, self._unquoted_value(scanner, schema)))
        return scanner.decoder.object_pairs_hook(pairs)

    def _unquoted_value(self, scanner: _Scanner, schema: Any) -> Any:
        """Parse an unquoted argument value and its closing tag, and convert the value to a type that `schema` allows."""
        start = scanner.position
        with contextlib.suppress(ValueError, RecursionError):  # JSON's strings may hold any tag.
            scanner.expect(r"(?=[\[{])")
            value = typed_value(scanner.json_text(), schema, decoder=scanner.decoder)
            if not isinstance(value, str) and scanner.accept(self._value_end):
                return value
        scanner.position = start
        text = scanner.until(self._value_end) if scanner.enforced else self._unambiguous_text(scanner)
        if self._layout.around_value[0].endswith("\n"):
            text = text.removeprefix("\n").removesuffix("\n")
        return typed_value(text, schema, decoder=scanner.decoder)

    def _unambiguous_text(self, scanner: _Scanner) -> str:
        """Consume an argument's raw text and its closing tag. Raises ValueError if it is unclear where the value ends.

        That is the case if the value contains a tag, or if a tag is missing.
        """
        before, after = self._layout.around_value
        opening, closing, call = map(
            _first_tag, (before, after, self._layout.call if self._tail else self._layout.block[0])
        )
        has_lines = before.endswith("\n")
        # Some models close no parameter at all. A value then ends at the next line that starts with a tag.
        closes = not has_lines or scanner.text.find(closing, scanner.start) >= 0
        following = f"(?:{self._following})"
        text = scanner.until(rf"{self._value_end}(?=\s*+{following})" if closes else rf"(?<=\n)(?={following})")
        tag = _unnamed(f"(?:{self._key}|{self._value_end})")
        if has_lines and text.startswith("\n"):  # Only a tag at the start or the end of a line looks like a delimiter.
            tag = rf"(?m)^[ \t]*{tag}|{tag}[ \t]*$"
        runs_on = any(opening in text.partition(first)[2] for first in (closing, call)) or (not closes and call in text)
        if runs_on or re.search(tag, text):
            raise ValueError("the value runs into the next parameter or call")
        return text

    def _members(self, scanner: _Scanner, closer: str, sign: str) -> dict[str, Any]:
        """Read the members of an object, whose keys need no quotes, and the pattern `closer` after them."""

        def member(scanner: _Scanner) -> tuple[str, Any]:
            bare = scanner.accept(rf"((?:(?!{sign}){self._layout.key_character})+)(?={sign})")
            if not isinstance(key := bare[1].rstrip() if bare else self._literal(scanner), str):
                raise ValueError("a key must be a string")
            scanner.expect(sign)
            return key, self._literal(scanner)

        return scanner.decoder.object_pairs_hook(scanner.items(member, closer))

    def _literal(self, scanner: _Scanner) -> Any:
        """Read a value in JSON's, Python's or the format's own notation."""
        if self._layout.quote != '"' and scanner.accept(quote := re.escape(self._layout.quote)):
            return scanner.until(quote)
        if string := scanner.accept(f"({_STRING})"):
            return quoted_string(string[1])
        if scanner.accept(r"\["):
            return scanner.items(self._literal, r"\]")
        if scanner.accept(r"\{"):
            return self._members(scanner, r"\}", ":")
        word = scanner.expect(r"([\w.+-]+)")[1]
        with contextlib.suppress(ValueError):
            return scanner.decoder.decode(word)
        return read_leniently(word)


class ToolFormat:
    """Finds and parses one model family's tool calls, in any of its notations.

    Attributes:
        openers: The literal tags that a call can start with. Streaming holds back the text from there on.
        header: A regex for the start of a call, specific enough to tell the formats apart.
        footer: A regex for the end of a call.
        raw_value_end: For formats that do not escape values, a regex for the end of a call's last value.
        bare: Whether an answer that starts with `{` can be a call.
        any_name: Whether a call of an unknown tool counts.
    """

    def __init__(self, layouts: Sequence[Layout]) -> None:
        self._parsers = [_Parser(layout) for layout in layouts]
        self.header = "|".join(parser.header for parser in self._parsers)
        self.footer = "|".join(parser.footer for parser in reversed(self._parsers))
        first = self._parsers[0]
        self.openers, self.raw_value_end, self.bare = first.openers, first.raw_value_end, first.bare
        self.any_name = layouts[0].any_name

    def parse(self, scanner: _Scanner, header: re.Match[str], tools: Tools) -> list[ToolCall]:
        """Read what stands between header and footer."""
        matching = (parser for parser in self._parsers if re.compile(parser.header).match(scanner.text, header.start()))
        return next(matching).calls(scanner, tools)


#: The formats by SGLang's names for `--tool-call-parser`. gpt-oss's calls are messages, which `harmony` reads.
FORMATS = {name: ToolFormat(layouts) for name, layouts in LAYOUTS.items() if name != HARMONY_FORMAT}
FORMATS |= {alias: FORMATS[name] for alias, name in ALIASES.items()}


def split_calls(
    text: str, formats: Sequence[ToolFormat], tools: Tools, *, enforced: bool = False
) -> list[str | ToolCall]:
    """Split the rest of a finished response into text and tool calls, in order.

    Of several `formats`, the one whose header comes first applies to the whole response. `enforced` says that a grammar
    has constrained the calls.
    """
    starts = {form: match.start() for form in formats if (match := re.search(form.header, text))}
    for form in sorted(starts, key=starts.__getitem__):
        parts = _split(text, form, tools, enforced)
        if parts != [text] or not form.bare:  # Plain JSON may precede calls of another format.
            return parts
    return [text]


def _split(text: str, form: ToolFormat, tools: Tools, enforced: bool) -> list[str | ToolCall]:
    headers, footers = re.compile(form.header), re.compile(form.footer)
    parts: list[str | ToolCall] = []
    gaps = []  # The text before, between and after the well-formed blocks.
    done = position = 0
    while header := headers.search(text, position):
        scanner = _Scanner(text, header.end(), enforced)
        try:
            calls = form.parse(scanner, header, tools)
            scanner.expect(form.footer)
        except (ValueError, RecursionError):
            # Without escaping, what looks like a later call may be a part of this call's value.
            if form.raw_value_end or not (footer := footers.search(text, header.end())):
                break
            position = footer.end()
            continue
        gaps.append(text[done : header.start()])
        is_accepted = form.any_name or all(call.name in tools for call in calls)
        parts += [gaps[-1], *calls] if is_accepted else [text[done : scanner.position]]
        done = position = scanner.position
    gaps.append(text[done:])
    if form.raw_value_end and any(re.search(form.raw_value_end, gap) for gap in gaps[1:]):
        return [text]  # A value that held the closing tags has been cut short.
    return [part for part in (*parts, gaps[-1]) if part]
