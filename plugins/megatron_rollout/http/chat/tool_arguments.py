"""Tool call arguments: strict JSON, and the types of values that a format writes without quotes."""

from __future__ import annotations

import ast
import contextlib
import json
import math
import re
import sys
import warnings
from collections.abc import Mapping
from typing import Any

from megatron_rollout.http.chat.schemas import TYPE_NAMES, ToolSchema

#: In the result of `parameter_types`, this stands for the parameters that the schema allows without naming them.
OTHER_KEYS = ""
_CONSTANTS = {"true": True, "false": False, "null": None, "none": None}
_INTEGER = re.compile(r"[+-]?[0-9]+")
_UNREADABLE = (ValueError, TypeError, SyntaxError, RecursionError, MemoryError, OverflowError)


def _finite_float(text: str) -> float:
    if not math.isfinite(value := float(text)):
        raise ValueError(f"{text} is not a JSON number")
    return value


def unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict. Raises ValueError for a repeated key, because one of its values would be lost."""
    result = dict(pairs)
    if len(result) < len(pairs):
        raise ValueError("a key is repeated")
    return result


#: Rejects NaN, infinities and repeated keys.
STRICT_JSON = json.JSONDecoder(parse_float=_finite_float, parse_constant=_finite_float, object_pairs_hook=unique_keys)
#: Decodes JSON that a grammar has enforced. A grammar cannot rule out a repeated key, whose first value is kept, or a
#: float overflow, which is clamped.
ENFORCED_JSON = json.JSONDecoder(
    parse_float=lambda text: max(-sys.float_info.max, min(float(text), sys.float_info.max)),
    parse_constant=_finite_float,
    object_pairs_hook=lambda pairs: dict(pairs) | dict(reversed(pairs)),
)


def escape_surrogates(text: str) -> str:
    """Write lone surrogates, which JSON allows and UTF-8 does not, as their JSON escapes."""
    return text.encode(errors="backslashreplace").decode()


def parameter_types(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Reduce a tool's JSON schema to `{parameter: {"type": [...]}}`, following its local `$ref`s."""
    schema = ToolSchema(parameters)
    types: dict[str, set[str]] = {}
    with contextlib.suppress(ValueError, RecursionError, OverflowError):
        for option in schema.alternatives(parameters):
            for key in (*option.keys(), *([None] if option.each("additionalProperties", "minProperties") else ())):
                types.setdefault(key or OTHER_KEYS, set()).update(_allowed_types(schema, option.member(key)))
    return {key: {"type": sorted(names)} for key, names in types.items() if key or names}


def typed_value(text: str, schema: Any, *, decoder: json.JSONDecoder = STRICT_JSON) -> Any:
    """Convert an unquoted argument to a type that its schema allows. Text that fits none is returned unchanged."""
    types = set() if schema is None else _allowed_types(ToolSchema(schema), [schema])
    if types == {"string"}:
        return text
    word = text.strip()
    with contextlib.suppress(*_UNREADABLE):
        # Chat templates write Python's constants for scalars.
        value = _CONSTANTS[word.lower()] if word in ("True", "False", "None") else decoder.decode(word)
        if "string" not in types or TYPE_NAMES[type(value)] in types - {"string"}:
            return value
    if types and "string" not in types:  # "007" is a number only where it cannot be a string.
        with contextlib.suppress(*_UNREADABLE):
            return read_leniently(word)
    return text


def read_leniently(text: str) -> Any:
    """Parse a tool argument that is not strict JSON: true, false or null in any case, a number, or a Python literal."""
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    if not text.startswith(("[", "{")):
        return int(text) if _INTEGER.fullmatch(text) else _finite_float(text)
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        return STRICT_JSON.decode(json.dumps(ast.literal_eval(text)))


def quoted_string(text: str) -> str:
    """Parse a quoted string with JSON's escapes or, failing that, Python's. Raises ValueError if both fail."""
    try:
        return json.loads(text, strict=False)
    except ValueError:
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(SyntaxError):
            return ast.literal_eval(text)
        raise


def _allowed_types(schema: ToolSchema, parts: list[Any]) -> set[str]:
    """Return the JSON types that the subschemas `parts` allow, or an empty set if their references cannot be resolved."""
    try:
        nullable = any(True in option.each("nullable") for option in schema.alternatives(*parts))
        return schema.types(*parts) | ({"null"} if nullable else set())
    except (ValueError, RecursionError):
        return set()
