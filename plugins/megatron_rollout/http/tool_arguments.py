"""Tool call arguments: strict JSON, and the types of values that a format writes without quotes."""

from __future__ import annotations

import ast
import contextlib
import json
import math
import re
import warnings
from collections.abc import Mapping
from typing import Any

from megatron_rollout.types import several

_SCHEMA_TYPES: dict[type, set[str]] = {
    bool: {"boolean"}, int: {"integer", "number"}, float: {"number"}, str: {"string"}, list: {"array"},
    dict: {"object"}, type(None): {"null"},
}  # fmt: skip
_CONSTANTS = {"true": True, "false": False, "null": None, "none": None}
_INTEGER = re.compile(r"[+-]?[0-9]+")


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


def escape_surrogates(text: str) -> str:
    """Write lone surrogates, which JSON allows and UTF-8 does not, as their JSON escapes."""
    return text.encode(errors="backslashreplace").decode()


def parameter_types(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Reduce a tool's JSON schema to `{parameter: {"type": [...]}}`, following its local `$ref`s."""
    return {
        name: {"type": sorted(_allowed_types(schema, parameters))}
        for part in _subschemas(parameters, parameters)
        if isinstance(part.get("properties"), dict)
        for name, schema in part["properties"].items()
    }


def typed_value(text: str, schema: Any) -> Any:
    """Convert an unquoted argument to a type that its schema allows. Text that fits none is returned unchanged."""
    types = _allowed_types(schema, schema)
    if types == {"string"}:
        return text
    # "007" is a number only where it cannot be a string.
    for read in (_read_json, _read_leniently) if types and "string" not in types else (_read_json,):
        try:
            value = read(text.strip())
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError, OverflowError):
            continue
        if "string" not in types or _SCHEMA_TYPES[type(value)] & (types - {"string"}):
            return value
    return text


def _read_json(text: str) -> Any:
    """Read JSON, or one of Python's constants, which chat templates write for scalars."""
    return _CONSTANTS[text.lower()] if text in ("True", "False", "None") else STRICT_JSON.decode(text)


def _read_leniently(text: str) -> Any:
    """Read a constant in any case, a number in any notation, or a Python list or dict."""
    if text.lower() in _CONSTANTS:
        return _CONSTANTS[text.lower()]
    if not text.startswith(("[", "{")):
        return int(text) if _INTEGER.fullmatch(text) else _finite_float(text)
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        return STRICT_JSON.decode(json.dumps(ast.literal_eval(text)))


def _quoted_string(text: str) -> str:
    """Read a string in quotes, with JSON's escapes or else Python's. Raises ValueError if it is neither."""
    try:
        return json.loads(text, strict=False)
    except ValueError:
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(SyntaxError):
            return ast.literal_eval(text)
        raise


def _allowed_types(schema: Any, root: Any) -> set[str]:
    """Return the JSON types that a schema names; the set is empty if it names none."""
    types: set[str] = set()
    nullable = False
    for part in _subschemas(schema, root):
        values = [part["const"]] if "const" in part else several(part.get("enum"))
        declared = [name for name in several(part.get("type")) if isinstance(name, str)]
        types.update(declared or (name for value in values for name in _SCHEMA_TYPES[type(value)]))
        nullable |= part.get("nullable") is True
    return types | {"null"} if types and nullable else types


def _subschemas(schema: Any, root: Any) -> list[dict[str, Any]]:
    """List a schema and all that it refers to or combines, each once, so that cycles end."""
    seen: dict[int, dict[str, Any]] = {}
    pending = [schema]
    while pending:
        part = pending.pop()
        if isinstance(part, dict) and id(part) not in seen:
            seen[id(part)] = part
            pending.append(_follow(part.get("$ref"), root))
            pending += [choice for key in ("anyOf", "oneOf", "allOf") for choice in several(part.get(key))]
    return list(seen.values())


def _follow(reference: Any, root: Any) -> Any:
    """Return the target of a JSON pointer such as `#/$defs/Year`, or None. Remote references are never fetched."""
    if not isinstance(reference, str) or not reference.startswith("#"):
        return None
    for key in reference.split("/")[1:]:
        root = root.get(key.replace("~1", "/").replace("~0", "~")) if isinstance(root, dict) else None
    return root
