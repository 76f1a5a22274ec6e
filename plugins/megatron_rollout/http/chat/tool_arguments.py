"""Tool call arguments: strict JSON, and the types of values that a format writes without quotes."""

from __future__ import annotations

import ast
import contextlib
import json
import math
import re
import sys
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

from megatron_rollout.http.chat.schemas import TYPE_NAMES, ToolSchema

#: In the result of `parameter_types`, this stands for the parameters that the schema allows without naming them.
OTHER_KEYS = ""
#: One alternative of a schema: the values of the parameters that list theirs, and the types of all parameters.
_Branch = tuple[dict[str, list[Any]], dict[str, set[str]]]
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


class ParameterTypes(dict[str, Any]):
    """The types of a tool's parameters, as `{parameter: {"type": [...]}}`.

    Attributes:
        branches: For each alternative of the schema, the constants that it allows for some parameters, and its types.
    """

    def __init__(self, branches: Sequence[_Branch]) -> None:
        self.branches = branches
        types: dict[str, set[str]] = {}
        for _, branch_types in branches:
            for key, names in branch_types.items():
                types.setdefault(key, set()).update(names)
        super().__init__({key: {"type": sorted(names)} for key, names in types.items() if key or names})

    def given(self, arguments: Mapping[str, Any]) -> ParameterTypes:
        """Return the types of the alternatives whose constants a call has, such as one branch of a discriminated union."""
        matching = [
            (constants, types)
            for constants, types in self.branches
            if all(arguments[key] in values for key, values in constants.items() if key in arguments)
        ]
        return ParameterTypes(matching) if 0 < len(matching) < len(self.branches) else self


def parameter_types(parameters: Mapping[str, Any]) -> ParameterTypes:
    """Reduce a tool's JSON schema to the types of its parameters, following its local `$ref`s."""
    schema = ToolSchema(parameters)
    branches: list[_Branch] = []
    with contextlib.suppress(ValueError, RecursionError, OverflowError):
        for option in schema.alternatives(parameters):
            branches.append(({}, {}))
            constants, types = branches[-1]
            for key in (*option.keys(), *([None] if option.each("additionalProperties", "minProperties") else ())):
                types[key or OTHER_KEYS] = _allowed_types(schema, option.member(key))
                if key and (values := _constants(schema, option.member(key))):
                    constants[key] = values
    return ParameterTypes(branches)


def _constants(schema: ToolSchema, parts: list[Any]) -> list[Any]:
    """Return the values that the subschemas `parts` allow, or [] unless they list all of them with `const` or `enum`."""
    with contextlib.suppress(ValueError, RecursionError):
        options = schema.alternatives(*parts)
        if all(option.values is not None for option in options):
            return [value for option in options for value in (option.values or {}).values()]
    return []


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
