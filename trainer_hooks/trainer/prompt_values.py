"""Read the lists and objects in a prompt file, also from text: JSON, or what Python and NumPy print."""

from __future__ import annotations

import ast
import json
import math
import re
from collections.abc import Iterable
from contextlib import suppress

#: Strings, which stay as they are, and the parts of NumPy's output that are not Python literals.
_NUMPY = re.compile(
    r"""(?P<string>'(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?)
      | (?P<missing_comma>(?<=\})\s+(?=\{))
      | (?P<nan>\bnan\b)
      | \b(?:array|np\.\w+)(?=\() | ,\s*dtype=\w+""",
    re.VERBOSE,
)
_MESSAGES = re.compile(r"""\s*\[\s*\{(?=\s*["']).*?["'](role|content|from)["']\s*:""", re.DOTALL)
_PROSE_AFTER_LIST = re.compile(r"\}\s*\]\s+\w[^\]]*$")


def is_empty(value: object) -> bool:
    """Return whether a value is null, NaN or blank text, which are the ways in which tables store a missing one."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or (isinstance(value, float) and math.isnan(value))


def decoded(value: object) -> object:
    """Parse a string as JSON or as a Python or NumPy literal.

    Return None for an empty value. A value that is no string, or cannot be parsed, is returned unchanged.
    """
    if is_empty(value):
        return None
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return json.loads(json.dumps(ast.literal_eval(_NUMPY.sub(_as_literal, value.strip()))))
    return value


def _as_literal(match: re.Match[str]) -> str:
    return {"string": match[0], "missing_comma": ",", "nan": "None"}.get(match.lastgroup or "", "")


def column_of(key: str) -> str:
    """Return the column name of a dotted key, such as "a" for "a.b"."""
    return key.partition(".")[0]


def fields_of(value: object) -> dict[str, object]:
    """Return the fields of an object, or the items of a list keyed by position. Any other value gives an empty dict."""
    value = decoded(value)
    if isinstance(value, list):
        return {str(position): item for position, item in enumerate(value)}
    return value if isinstance(value, dict) else {}


def nested_values(record: dict[str, object], keys: Iterable[str]) -> dict[str, object]:
    """Look up each dotted key, such as "a.b", in `record`, and return the values that exist. Names match in any case."""
    values = {}
    for key in keys:
        value: object = record
        for name in key.split("."):
            fields = fields_of(value)
            matches = (
                [name]
                if name in fields
                else [candidate for candidate in fields if candidate.casefold() == name.casefold()]
            )
            if len(matches) != 1:
                break
            value = fields[matches[0]]
        else:
            values[key] = value
    return values


def conversation(prompt: object, where: str) -> object:
    """Parse a prompt that is a list of chat messages written as a string. Return any other prompt unchanged.

    Raises ValueError if the string looks like such a list but cannot be parsed.
    """
    if not isinstance(prompt, str) or not _MESSAGES.match(prompt):
        return prompt
    if isinstance(messages := decoded(prompt), list):
        return messages
    if _PROSE_AFTER_LIST.search(prompt):
        return prompt
    raise ValueError(
        f"{where}: the prompt looks like a list of messages, but is cut off or is neither JSON nor a Python literal "
        f"(it ends in {prompt[-40:]!r}); write it with json.dumps, or save the file as JSONL or Parquet"
    )
