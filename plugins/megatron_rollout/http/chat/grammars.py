"""Grammars that force tool calls, in llguidance's Lark syntax. `tool_formats` parses everything that they allow.

llguidance checks each tool's schema and enforces every part that a format writes as JSON. This module adds the notation
around those parts, and strings without escapes. llguidance's lexer does not backtrack, so any text that could continue
a terminal must belong to that terminal.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from megatron_rollout.engine.grammar.compiler import (
    AFTER_REASONING,
    MAX_BYTES,
    PADDING,
    json_rule,
    lark_pieces,
    lark_string,
)
from megatron_rollout.http.chat.layouts import CALL_ID, PARTS, Layout, filled
from megatron_rollout.http.chat.schemas import COMBINING, TYPE_NAMES, Alternative, ToolSchema, schema_of
from megatron_rollout.http.chat.tool_arguments import OTHER_KEYS, parameter_types
from megatron_rollout.http.chat.unquoted import LOOKS_LIKE, STARTS, constants, string_regex, without
from megatron_rollout.reasoning_tags import reasoning_tags

_NUMBERS = {"integer", "number"}
_NUMBER_KEYWORDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "const", "enum")
#: A subschema with only these keywords adds no constraint of its own.
_ANNOTATIONS = {"title", "description", "default", "examples", "$ref", "allOf", "anyOf"}


def tool_grammar(
    layouts: Sequence[Layout],
    tools: Mapping[str, Mapping[str, Any]],
    tags: Mapping[str, int],
    *,
    parallel: bool,
    answer: Any = None,
) -> str:
    """Return a Lark grammar that forces a response to be one or more tool calls.

    Args:
        layouts: The notations that the calls may have.
        tools: The JSON schema of the parameters, by tool name.
        tags: The tokenizer's added tokens. A tag among them must be written as that token.
        parallel: Whether there may be several calls.
        answer: A JSON schema. If it is given, the response may match it instead.

    Raises:
        ValueError: The format cannot write a name, or cannot enforce a keyword.
    """
    rules = _Rules(tags)
    choices = []
    for layout in layouts:
        if answer is not None and not filled(layout.block[0]) and layout.call.startswith("{"):
            choices += [_json_call(rules, layout, name, schema) for name, schema in tools.items()]
            continue
        before, after = layout.around_arguments
        opening, closing = layout.around_calls
        rests = {
            name: f"{_arguments(rules, layout, name, schema)} {rules.text(after)}" for name, schema in tools.items()
        }
        first, later = (
            " | ".join(f"{rules.text(start + before, NAME=lark_string(name))} {rest}" for name, rest in rests.items())
            for start in (opening, layout.between_calls)
        )
        more = f"({later})*" if parallel and layout.parallel else ""
        choices.append(f"({first}) {more} {rules.text(closing)}")
    if answer is not None:
        choices.append(f"{rules.text(reasoning_tags(tags).answer)} {rules.add(json_rule(answer))}")
    return "\n".join([f"{AFTER_REASONING}start: {PADDING} ({' | '.join(choices)})", *rules.lines.values()])


def _closed(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tool's schema, changed to forbid the parameters that it does not name.

    Such parameters stay allowed if the schema allows them explicitly, combines subschemas, or requires unlisted keys.
    """
    alternative = Alternative({0: schema})
    is_complete = not alternative.each(*COMBINING) and alternative.keys() == list(schema.get("properties", ()))
    return {**({"additionalProperties": False} if is_complete else {}), **schema, "type": "object"}


def _json_call(rules: _Rules, layout: Layout, name: str, schema: Mapping[str, Any]) -> str:
    """Return a JSON schema rule for a whole tool call, for formats that write a call as plain JSON without tags.

    If the call's opening were fixed text in the grammar, the lexer could not tell it from a JSON answer.
    """
    keys = list(json.loads(filled(layout.call, ARGUMENTS="{}")))
    members = dict(zip(keys, ({"const": name}, {"$id": "tool"} | _closed(schema)), strict=True))
    return rules.add(json_rule(_closed({"properties": members, "required": keys})))


def _arguments(rules: _Rules, layout: Layout, name: str, schema: Mapping[str, Any]) -> str:
    if not re.fullmatch(r'[^<>{"\\\s\x00-\x1f]{1,256}', name) or set(name) & set(layout.call) & set("(["):
        raise ValueError(f"the tool name {name!r:.80} cannot be written in a call; use letters, digits, _ and -")
    try:
        if not layout.parameter:
            return rules.add(json_rule(_closed(schema)))
        rules.require(f"the tool {name}", json_rule(_closed(schema)))
        return _Arguments(rules, layout, name, schema).expression()
    except (TypeError, AttributeError, RecursionError):
        raise ValueError(f"the schema of {name} is malformed, or refers to itself without end") from None
    except (ValueError, OverflowError) as error:
        raise ValueError(f"the tool {name}: {error}") from None


class _Rules:
    def __init__(self, tags: Mapping[str, int]) -> None:
        self.lines: dict[object, str] = {}
        self._size = 0
        self._fixed = functools.cache(lambda text: lark_pieces(text, tags))

    def add(self, body: str, *, terminal: bool = False) -> str:
        """Define a rule, or a terminal, which is matched as one piece. Return its name."""
        if (body, terminal) not in self.lines:
            self.define((body, terminal), f"{'TEXT' if terminal else 'rule'}{len(self.lines)}: {body or '""'}")
        return self.lines[body, terminal].partition(":")[0]

    def define(self, key: object, line: str) -> None:
        """Add a line to the grammar, or replace the line with this key. Raises ValueError if the grammar gets too large."""
        self.lines[key] = line
        self._size += len(line)
        if self._size > MAX_BYTES:
            raise ValueError(f"the grammar has more than {MAX_BYTES} bytes; use fewer or simpler tools")

    def require(self, label: str, body: str) -> None:
        """Add a check that makes the grammar fail to compile unless `body` is valid and some text can match it."""
        self.define(body, f"// requires {json.dumps([label, body], ensure_ascii=False)}")

    def text(self, text: str, **values: str) -> str:
        """Return the Lark expression for one of a `Layout`'s strings. `values` are the regexes of its placeholders."""
        pieces = self._pieces(text, {"INDEX": "/[0-9]{1,4}/", "ID": f"/{CALL_ID}/"} | values)
        runs = ((is_token, " ".join(piece for piece, _ in run)) for is_token, run in groupby(pieces, lambda x: x[1]))
        return " ".join(run if is_token else self.add(run, terminal=True) for is_token, run in runs)

    def _pieces(self, text: str, values: Mapping[str, str]) -> list[tuple[str, bool]]:
        """Split a `Layout`'s string into Lark expressions, each with a flag for whether it contains an added token.

        Expressions with such a token cannot be part of a terminal.
        """
        pieces = []
        for part in PARTS.split(text):
            if part.startswith("«"):
                inner = self._pieces(part[1:-1], values)
                pieces.append((f"({' '.join(piece for piece, _ in inner)})?", any(token for _, token in inner)))
            elif part.startswith("$"):
                pieces.append((f"({values[part[1:]]})", False))
            else:
                pieces += [(piece, piece.startswith("<")) for piece in self._fixed(part)]
        return pieces


class _Arguments:
    """Builds the grammar rules for one tool's arguments, in a format that does not write them as a JSON object."""

    def __init__(self, rules: _Rules, layout: Layout, name: str, schema: Mapping[str, Any]) -> None:
        self._rules = rules
        self._layout = layout
        self._name = name
        self._schema = ToolSchema(schema)
        self._read_as = parameter_types(schema)
        self._values: dict[frozenset[int], str] = {}

    def expression(self) -> str:
        objects = self._alternatives([self._schema.root], "object")
        return self._rules.add(" | ".join(self._members(alternative, top=True) for alternative in objects))

    def _alternatives(self, schemas: Sequence[Any], kind: str) -> list[Alternative]:
        """Return the alternatives of type `kind` (array or object) that satisfy `schemas`.

        Each `const` or `enum` value of that type becomes an alternative of its own.
        """
        matching = []
        for option in self._schema.alternatives(*schemas):
            values = [value for value in (option.values or {}).values() if TYPE_NAMES[type(value)] == kind]
            parts = [part for value in values for part in self._schema.alternatives(schema_of(value))]
            matching += [option._replace(values=None).both(part) for part in parts]
            matching += [option] if option.values is None and kind in option.types else []
        if kind == "array":
            return matching
        return [
            option for option in matching if all(self._schema.types(*option.member(key)) for key in option.required())
        ]

    def _members(self, one: Alternative, *, top: bool) -> str:
        """Return a grammar rule for the members of a JSON object that satisfies the schema alternative `one`.

        With `top`, the object is a call's arguments. It then has undeclared keys only if its schema asks for them.
        """
        if one.each("patternProperties"):
            raise ValueError("this model's tool call format cannot enforce patternProperties")
        required = set(one.required())
        keys = sorted(one.keys(), key=str.lower) if self._layout.sorted_keys else one.keys()
        min_optional = max((0, *one.each("minProperties"))) - len(required)
        max_members = min(one.each("maxProperties"), default=None)
        members = []
        for key in keys:
            if not re.fullmatch(f"{self._layout.key_character}+", key) or key != key.strip():
                raise ValueError(f"the parameter name {key!r:.80} cannot be written in this model's format")
            if self._schema.types(*one.member(key)):
                members.append((self._member(lark_string(key), key, one.member(key)), "" if key in required else "?"))
        undeclared = []
        if self._schema.types(*one.member(None)) and (not top or min_optional > 0 or one.each("additionalProperties")):
            named = dict.fromkeys((*keys, *(self._read_as if top else ())))
            taken = " | ".join([r"/\s.*|.*\s/", *map(lark_string, named)])
            other_key = f"/{self._layout.key_character}+/ & ~({taken})"
            undeclared = [(self._member(other_key, OTHER_KEYS, one.member(None)), "*")]
        if min_optional > int(bool(undeclared) or len(members) > len(required)):
            raise ValueError("this model's tool call format cannot enforce minProperties for this object")
        if max_members is not None and (undeclared or max_members < len(members)):
            raise ValueError("this model's tool call format cannot enforce maxProperties for this object")
        if min_optional == 1:
            choices = [
                self._sequence([*members[:i], (rule, ""), *members[i + 1 :], *undeclared])
                for i, (rule, count) in enumerate([*members, *undeclared])
                if count
            ]
            return self._rules.add(" | ".join(choices))
        if self._layout.sorted_keys:
            members = [entry for member in members for entry in (*undeclared, member)]
        return self._sequence(members + undeclared)

    def _sequence(self, members: list[tuple[str, str]]) -> str:
        """Return a rule for an object's members in the given order, separated by the format's joiner.

        Each member is a pair of its rule and its quantifier: "", "?" or "*".
        """
        joiner = self._rules.text(self._layout.joiner)
        first = later = self._rules.add("")
        for rule, count in reversed(members):
            following = self._rules.add(f"({joiner} {rule}){count} {later}")
            present = f"{rule} {following if count == '*' else later}"
            first = self._rules.add(f"{present} | {first}" if count else present)
            later = following
        return first

    def _member(self, key_regex: str, key: str, schemas: Sequence[Any]) -> str:
        before, after = self._layout.around_value
        text = self._rules.text
        if self._layout.quote:
            return self._rules.add(f"{text(before, KEY=key_regex)} {self._quoted_value(key, schemas)}")
        alternatives = self._schema.alternatives(*schemas)
        is_marked = "$STRING" in before
        read_as = set() if is_marked else set(self._read_as.get(key, {}).get("type", TYPE_NAMES.values()))
        strings, words, as_json = self._unquoted_value(key, alternatives, filled(after).strip(), read_as)
        choices = []
        for is_string, body in (("true", strings), ("false", words)):
            value = [text("$VALUE" + after, VALUE=body)] if body else []
            if as_json and is_string == "false":
                value.append(f"{self._json(alternatives, as_json)} {text(after)}")
            choices += [
                f"{text(before, KEY=key_regex, STRING=lark_string(is_string))} {value_rule}" for value_rule in value
            ]
        return self._rules.add(" | ".join(choices))

    def _unquoted_value(
        self, key: str, alternatives: list[Alternative], closing: str, read_as: set[str]
    ) -> tuple[str, str, set[str]]:
        """Describe an argument's value in a format that writes strings without quotes.

        Return a regex for its strings, a regex for its other literals, and the types that llguidance enforces as JSON.

        The parser reads text as one of the types `read_as` if it can, so no string may look like them.
        """
        types = {name for option in alternatives for name in option.types}
        words = constants(alternatives)
        as_json = types & {*_NUMBERS, "array", "object"}
        if "string" not in types:
            return "", " | ".join(words), as_json
        if read_as and any(
            all(part.keys() <= _ANNOTATIONS for part in option.parts.values()) for option in alternatives
        ):
            return without("/(?s:.*)/", closing), "", set()
        if read_as and not any(option.each(*_NUMBER_KEYWORDS) for option in alternatives if option.types & _NUMBERS):
            words += [f"/{LOOKS_LIKE[name]}/" for name in sorted(as_json & _NUMBERS)]
            as_json -= _NUMBERS
        # The lexer would take the start of JSON for the start of a string.
        starts = [f"{STARTS[name]}.*" for name in sorted(as_json) if read_as]
        other_types = [LOOKS_LIKE[name] for name in sorted(read_as & LOOKS_LIKE.keys())]
        strings = without(string_regex(alternatives, starts, other_types), closing)
        if not (read_as and (words or as_json)):
            self._require_string(key, alternatives, strings)
        return strings, " | ".join(words), as_json

    def _require_string(self, key: str, alternatives: list[Alternative], strings: str) -> None:
        """Make the grammar fail to compile if no string can satisfy this parameter, since generation would get stuck."""
        if any(option.each("pattern", "minLength", "format") or option.values for option in alternatives):
            label = f"the pattern, enum or lengths of {key or 'a parameter'} of {self._name}, in this model's format"
            self._rules.require(label, f"TEXT\nTEXT: {strings}")

    def _json(self, alternatives: list[Alternative], types: set[str]) -> str:
        return self._rules.add(json_rule(self._schema.standalone(alternatives, types)))

    def _quoted_value(self, key: str, schemas: Sequence[Any]) -> str:
        """Return a rule for an argument's value, in a format that puts quotes around strings."""
        alternatives = self._schema.alternatives(*schemas)
        types = {name for option in alternatives for name in option.types}
        quote = self._layout.quote
        if quote == '"':
            return self._json(alternatives, types)
        identity = frozenset(id(schema) for schema in schemas if schema is not True)
        if identity in self._values:
            return self._values[identity]
        self._values[identity] = name = f"value{len(self._rules.lines)}"
        self._rules.define(name, "")
        choices = constants(alternatives)
        if types & _NUMBERS:
            choices.append(self._json(alternatives, _NUMBERS))
        if "string" in types:
            strings = without(string_regex(alternatives), quote)
            self._require_string(key, alternatives, strings)
            choices.append(f"{self._rules.text(quote)} {self._rules.text('$VALUE' + quote, VALUE=strings)}")
        choices += [f'"[" {self._items(key, option)} "]"' for option in self._alternatives(schemas, "array")]
        choices += [f'"{{" {self._members(option, top=False)} "}}"' for option in self._alternatives(schemas, "object")]
        if not choices:
            raise ValueError(f"the schema of {key or 'a parameter'} allows no value at all")
        self._rules.define(name, f"{name}: {' | '.join(choices)}")
        return name

    def _items(self, key: str, one: Alternative) -> str:
        tables = []
        for part in one.parts.values():
            if isinstance(items := part.get("items", True), list):
                tables.append([*items, part.get("additionalItems", True)])
            else:
                tables.append([*part.get("prefixItems", ()), items])
        min_items = max((0, *one.each("minItems")))
        max_items = min(one.each("maxItems"), default=None)
        last = max((2, *map(len, tables))) - 1
        rule = ""
        for i in reversed(range(last + 1)):
            schemas = [table[min(i, len(table) - 1)] for table in tables]
            if i >= min_items and (not self._schema.types(*schemas) or (max_items is not None and i >= max_items)):
                rule = ""
                continue
            comma, optional = '","' if i else "", "?" if i >= min_items else ""
            item = f"{comma} {self._quoted_value(key, schemas)}"
            repeats = f"{{{max(min_items - i, 0)},{'' if max_items is None else max_items - i}}}"
            rule = self._rules.add(f"({item}){repeats}" if i == last else f"({item} {rule}){optional}")
        return rule
