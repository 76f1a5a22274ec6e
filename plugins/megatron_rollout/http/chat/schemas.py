"""Expand a tool's JSON schema into flat alternatives, for tool call formats whose arguments are not JSON."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from megatron_rollout.types import several

#: A number with a fraction is a "number" here, and one without an "integer".
TYPE_NAMES = {
    type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip
COMBINING = ("$ref", "allOf", "anyOf", "oneOf")
#: These keywords are dropped when a subschema is copied into a standalone schema.
_LEFT_BEHIND = {*COMBINING, "$defs", "definitions", "$id", "id", "$schema", "x-guidance"}
#: The maximum number of subschemas that are combined for one tool. That many take a fraction of a second.
_MAX_WORK = 200_000


class Alternative(NamedTuple):
    """One way to satisfy a JSON schema: a set of subschemas that all apply, with `$ref`, `allOf` and `anyOf` resolved.

    Attributes:
        parts: The schemas, by their identity.
        types: The types that all of them allow.
        values: The constants that all of them allow, by their JSON text, or None if none lists any.
    """

    parts: dict[int, Mapping[str, Any]]
    types: frozenset[str] = frozenset(TYPE_NAMES.values())
    values: dict[str, Any] | None = None

    def each(self, *keywords: str) -> list[Any]:
        """Return the values of these JSON schema keywords in all of the subschemas."""
        return [part[keyword] for part in self.parts.values() for keyword in keywords if keyword in part]

    def both(self, other: Alternative) -> Alternative:
        """Return the intersection of two alternatives, which allows only the values that both allow."""
        values = other.values if self.values is None else self.values
        types = self.types & other.types
        if values is not None:
            shared = values if other.values is None else other.values
            values = {
                text: constant
                for text, constant in values.items()
                if text in shared and TYPE_NAMES[type(constant)] in types
            }
            types = frozenset(TYPE_NAMES[type(value)] for value in values.values())
        return Alternative(self.parts | other.parts, types, values)

    def keys(self) -> list[str]:
        """Return the property names that the subschemas declare or require."""
        named = [key for table in self.each("properties") if isinstance(table, dict) for key in table]
        return list(dict.fromkeys((*named, *self.required())))

    def required(self) -> list[str]:
        return [key for keys in self.each("required") for key in several(keys) if isinstance(key, str)]

    def member(self, key: str | None) -> list[Any]:
        """Return the subschemas for an object's property `key`, or for its undeclared properties if `key` is None."""
        schemas = []
        for part in self.parts.values():
            named = part["properties"] if isinstance(part.get("properties"), dict) else {}
            schemas.append(named.get(key, part.get("additionalProperties", True)))
        return schemas


class ToolSchema:
    """Expands one tool's JSON schema into alternatives.

    Its methods raise ValueError or RecursionError for a reference that they cannot follow, and OverflowError if the
    schema has too many combinations. `oneOf` is treated as `anyOf`, and unknown keywords are ignored. llguidance
    rejects a schema where that matters.
    """

    def __init__(self, root: Any) -> None:
        self.root = root
        self._work = 0
        self._known: dict[int, tuple[Any, list[Alternative]]] = {}

    def alternatives(self, *schemas: Any) -> list[Alternative]:
        """Return the alternatives that satisfy all of the given subschemas at once."""
        combined = [Alternative({})]
        for schema in schemas:
            if id(schema) not in self._known:
                self._known[id(schema)] = (schema, self._expand(schema))
            combined = self._product(combined, self._known[id(schema)][1])
        return combined

    def types(self, *schemas: Any) -> set[str]:
        """Return the JSON types that satisfy all of the given subschemas at once."""
        return {name for alternative in self.alternatives(*schemas) for name in alternative.types}

    def _expand(self, schema: Any) -> list[Alternative]:
        if not isinstance(schema, dict):
            return [] if schema is False else [Alternative({})]
        base = Alternative({id(schema): schema})
        if declared := {name for name in several(schema.get("type")) if isinstance(name, str)}:
            base = base._replace(types=frozenset(declared | ({"integer"} if "number" in declared else set())))
        for values in (*([value] for value in base.each("const")), *base.each("enum")):
            base = base.both(
                Alternative({}, values={json.dumps(constant, sort_keys=True): constant for constant in several(values)})
            )
        expanded = self._product(
            [base], self.alternatives(*map(self._target, base.each("$ref")), *several(schema.get("allOf")))
        )
        for choices in base.each("anyOf", "oneOf"):
            expanded = self._product(
                expanded, [option for choice in several(choices) for option in self.alternatives(choice)]
            )
        return expanded

    def _product(self, first: list[Alternative], second: list[Alternative]) -> list[Alternative]:
        self._work += len(second) * sum(1 + len(left.parts) for left in first) + 1
        if self._work > _MAX_WORK:
            raise OverflowError("its anyOf, oneOf and allOf combine in too many ways; simplify the schema")
        return [both for left in first for right in second if (both := left.both(right)).types]

    def _target(self, reference: Any) -> Any:
        """Return the subschema that a JSON pointer such as `#/$defs/Year` refers to. Remote references are not fetched."""
        start, *keys = unquote(str(reference)).split("/")
        target = self.root if start == "#" else None
        for key in keys:
            table = {str(i): item for i, item in enumerate(target)} if isinstance(target, list) else target
            target = table.get(key.replace("~1", "/").replace("~0", "~")) if isinstance(table, dict) else None
        if target is None:
            raise ValueError(
                f"the $ref {reference!r:.80} must be a pointer into the tool's schema, such as #/$defs/Name"
            )
        return target

    def standalone(self, alternatives: list[Alternative], types: set[str]) -> dict[str, Any]:
        """Return a self-contained JSON schema for the values that have one of `types` and satisfy one of `alternatives`."""
        names: dict[str, str] = {}
        definitions: dict[str, Any] = {}

        def copy(value: Any) -> Any:
            if isinstance(value, list):
                return [copy(item) for item in value]
            if not isinstance(value, dict):
                return value
            copied = {
                key: copy(item) for key, item in value.items() if not (key in ("$id", "$schema") and type(item) is str)
            }
            if isinstance(reference := value.get("$ref"), str):
                if reference not in names:
                    names[reference] = str(len(names))
                    definitions[names[reference]] = copy(self._target(reference))
                copied["$ref"] = f"#/$defs/{names[reference]}"
            return copied

        choices = []
        for alternative in alternatives:
            if allowed := sorted(alternative.types & types):
                parts = [
                    {k: v for k, v in part.items() if k not in _LEFT_BEHIND} for part in alternative.parts.values()
                ]
                choices.append({"type": allowed, "allOf": [True, *copy(parts)]})
        return {"anyOf": choices, "$defs": definitions}


def schema_of(value: Any) -> dict[str, Any]:
    """Return a schema without `const` for an array or an object that equals `value`."""
    if isinstance(value, list):
        items = [{"const": item} for item in value]
        return {"type": "array", "prefixItems": items, "minItems": len(value), "items": False}
    members = {key: {"const": item} for key, item in value.items()}
    return {"type": "object", "properties": members, "required": list(value), "additionalProperties": False}
