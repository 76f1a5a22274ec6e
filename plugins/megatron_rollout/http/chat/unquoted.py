"""Regexes in Lark syntax for the values that some formats write without JSON's quotes and escapes."""

from __future__ import annotations

import re
from collections.abc import Sequence

from megatron_rollout.engine.grammar.compiler import lark_string
from megatron_rollout.http.chat.schemas import TYPE_NAMES, Alternative

_ANYTHING = "/(?s:.*)/"
_SPACE = r"[\s\x1c-\x1f]*"
_INTEGER = "-?(0|[1-9][0-9]*)"
#: The texts that a parser may read as each type, and how they begin. Templates write Python's constants or JSON's.
LOOKS_LIKE = {
    "null": "null|None",
    "boolean": "[Tt]rue|[Ff]alse",
    "integer": _INTEGER,
    "number": rf"{_INTEGER}(\.[0-9]+)?([eE][+-]?[0-9]+)?",
    "array": r"\[.*\]",
    "object": r"\{.*\}",
}
STARTS = {"integer": "[-0-9]", "number": "[-0-9]", "array": r"\[", "object": r"\{"}
_DATE = "[0-9]{4}-((0[1-9]|1[0-2])-(0[1-9]|[12][0-9])|(0[13-9]|1[0-2])-30|(0[13578]|1[02])-31)"
_TIME = r"([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\.[0-9]+)?(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])"
_LABEL = "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_BYTE = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_URI_PART = r"([A-Za-z0-9._~!$&'()*+,;=:@\/?-]|%[0-9A-Fa-f]{2})*"
_STRING_FORMATS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "hostname": rf"{_LABEL}(\.{_LABEL})*",
    "email": rf"[A-Za-z0-9_%+'-]+(\.[A-Za-z0-9_%+'-]+)*@{_LABEL}(\.{_LABEL})*",
    "ipv4": rf"{_BYTE}(\.{_BYTE}){{3}}",
    "uuid": "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}",
    "uri": f"[A-Za-z][A-Za-z0-9+.-]*:{_URI_PART}(#{_URI_PART})?",
}


def constants(alternatives: Sequence[Alternative]) -> list[str]:
    """Return the Lark literals, in JSON's and Python's spelling, for the booleans and null that `alternatives` allow."""
    return [
        lark_string(word)
        for value, text in ((True, "true"), (False, "false"), (None, "null"))
        if any(TYPE_NAMES[type(value)] in option.types and text in (option.values or [text]) for option in alternatives)
        for word in (text, str(value))
    ]


def without(regex: str, tag: str) -> str:
    """Return a Lark regex for the texts that match `regex` and do not contain `tag`."""
    return f"({regex}) & ~({_ANYTHING} {lark_string(tag)} {_ANYTHING})"


def string_regex(alternatives: Sequence[Alternative], not_free: Sequence[str] = (), never: Sequence[str] = ()) -> str:
    """Return a Lark regex for the strings that any of a schema's `alternatives` allows.

    No string may match a regex in `never`, whatever whitespace surrounds it. Only `const` and `enum` values may match a
    regex in `not_free`. Raises ValueError for a constraint that cannot be enforced.
    """
    choices = []
    for option in alternatives:
        if "string" not in option.types:
            continue
        lengths = f"{max((0, *option.each('minLength')))},{min(option.each('maxLength'), default='')}"
        if not re.fullmatch(r"\d+,\d*", lengths):
            raise ValueError("minLength and maxLength must be integers >= 0")
        conditions = [f"/(?s:.{{{lengths}}})/", *map(_search, option.each("pattern"))]
        for name in option.each("format"):
            if name not in _STRING_FORMATS:
                raise ValueError(f"this model's tool call format cannot enforce the format {name!r:.80} of a string")
            conditions.append(f"/{_STRING_FORMATS[name]}/")
        if option.values is not None:
            conditions.append(
                f"({' | '.join(lark_string(text) for text in option.values.values() if type(text) is str)})"
            )
        if excluded := [*never, *(not_free if option.values is None else ())]:
            conditions.append(f"~/(?s:{_SPACE}({'|'.join(excluded)}){_SPACE})/")
        choices.append(" & ".join(conditions))
    return " | ".join(dict.fromkeys(choices))


def _search(pattern: str) -> str:
    """Return a regex for the texts in which a schema's `pattern` is found."""
    from llguidance import regex_to_lark

    branches: list[list[str]] = [[]]
    depth = 0
    for token in re.findall(r"(?s)\\.|\[\^?]?(?:\\.|[^]\\])*+]|.", pattern):
        depth += (token == "(") - (token == ")")
        if token == "|" and not depth:
            branches.append([])
        else:
            branches[-1].append(token)
    choices = []
    for tokens in branches:
        start = tokens[:1] == ["^"]
        end = tokens[-1:] == ["$"]
        inner = tokens[start : len(tokens) - end]
        if {"^", "$"} & set(inner):
            raise ValueError(
                f"this model's tool call format cannot enforce the pattern {pattern!r:.80}; put ^ and $ outside groups"
            )
        before, after = ("" if is_anchored else "(?s:.*)" for is_anchored in (start, end))
        choices.append(f"{before}({regex_to_lark(''.join(inner), 'dw')}){after}")
    return f"/{'|'.join(choices)}/"
