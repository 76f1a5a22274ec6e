"""Random schemas of tools, each with a function that draws valid arguments."""

import itertools
from urllib.parse import quote

_PIECES = [
    "a", "Łódź", " ", "\n", '"', "\\", "'", "<", "</", "<b>", "{", "}", "[", "]", ",", ":", "5", "null", "True", "😀", "\t",
    "<function=f>", "</function>", "<parameter=a>", "</parameter>", "<arg_key>", "</arg_value>", "</invoke>", "</tool_call>",
    "<think>", "</think>", "```", ")", "</function_calls>",
]  # fmt: skip
_KEYS = ["id", "name", "Name2", "n", "na", "x-y", "é", "to.do", "_z"]


class RandomTools:
    """No string has one of the texts `unwritable`."""

    def __init__(self, rng, unwritable=()):
        self._rng = rng
        self._unwritable = unwritable

    def text(self):
        text = "".join(self._rng.choices(_PIECES, k=self._rng.randrange(5)))
        return self.text() if any(one in text for one in self._unwritable) else text

    def parameters(self):
        rng = self._rng
        self._definitions = {}
        self._numbers = itertools.count()
        schema, draw = self._object(0)
        match rng.randrange(9), list(schema["properties"]):
            case 0, _:
                schema = {"$ref": self._defined(schema)}
            case 1, [first, second, *_] if "additionalProperties" not in schema:
                either = {"anyOf": [{"required": [first]}, {"required": [second]}]}
                schema, draw = schema | either, self._where(draw, lambda value: first in value or second in value)
            case 2, _:
                schema["properties"]["kids"] = {"type": "array", "items": {"$ref": "#"}, "maxItems": 2}
                leaf = draw
                if "additionalProperties" not in schema:
                    draw = lambda: leaf() | {"kids": [leaf() for _ in range(rng.randrange(3))]}  # noqa: E731
            case 3, [first, *_] if "additionalProperties" not in schema:
                schema["properties"]["same"] = {"$ref": f"#/properties/{quote(first)}"}
                other = self._where(draw, lambda value: first in value)
                draw = lambda: other() | {"same": other()[first]}  # noqa: E731
        return schema | ({"$defs": self._definitions} if self._definitions else {}), draw

    def _where(self, draw, holds):
        return lambda: next(value for value in iter(draw, None) if holds(value))

    def _defined(self, schema):
        self._definitions[name := f"D{next(self._numbers)}"] = schema
        return f"#/$defs/{name}"

    def _object(self, depth):
        rng = self._rng
        members = {key: self._value(depth + 1) for key in rng.sample(_KEYS, rng.randrange(4))}
        required = [key for key in members if rng.random() < 0.5]
        schema = {"type": "object", "properties": {key: one for key, (one, _) in members.items()}, "required": required}
        if other := rng.random() < 0.2 and self._value(2):
            schema["additionalProperties"] = other[0]
        elif depth and rng.random() < 0.7:
            schema["additionalProperties"] = False

        def draw():
            named = {key: one() for key, (_, one) in members.items() if key in required or rng.random() < 0.6}
            return named | {key: other[1]() for key in ("more", "a") if other and rng.random() < 0.6}

        return schema, draw

    def _value(self, depth):
        rng = self._rng

        def among(schema, *values):
            return schema, lambda: rng.choice(values)

        string, integer = {"type": "string"}, {"type": "integer"}
        simple = [
            (string, self.text),
            (string, self.text),
            among(integer, 0, -7, 10**12),
            among(integer | {"minimum": 3, "maximum": 40, "multipleOf": 3}, 3, 39),
            among({"type": "number"}, 1, -0.5, 1e-07, 2.5e20),
            among({"type": "number", "exclusiveMinimum": 0, "maximum": 1}, 0.25, 1),
            among({"type": "boolean"}, True, False),
            among({"const": False}, False),
            among({"type": "null"}, None),
            among({"enum": ["5", "true", "a b", ""]}, "5", "true", "a b", ""),
            among({"enum": ["1st", 2, None, [1, "x"], {"k": True}]}, "1st", 2, None, [1, "x"], {"k": True}),
            among(string | {"minLength": 2, "maxLength": 3}, "ab", "é\nc", " 5"),
            among(string | {"pattern": r"^[A-C]{2}/\d$|^none$"}, "AB/1", "none"),
            among(string | {"pattern": "b+", "maxLength": 6}, "abba", "b"),
            among(string | {"format": "date"}, "2024-12-31"),
            among(string | {"oneOf": [{"const": "red"}, {"const": "green"}]}, "red", "green"),
            among({"allOf": [{"enum": ["a", "b", 1]}, {"enum": ["b", "c", 1]}]}, "b", 1),
            among({"anyOf": [integer, {"const": "auto"}]}, 5, "auto"),
            among({"anyOf": [integer | {"minimum": 10}, string | {"maxLength": 3}]}, 10, "abc"),
            among({"type": ["string", "null"]}, "nullable", " x", None),
            among({"type": ["string", "number", "boolean"]}, "3 apples", 3.5, True),
            among({"anyOf": [string | {"pattern": "^a+$"}, {"type": "array", "items": string}]}, "aa", ["b"], []),
            among({"anyOf": [string, {"type": "array", "items": integer}]}, "x [1]", [1]),
            among({"description": "Anything."}, "[draft] x", 5, None, {"a": [1, "b"]}),
            among({"type": "object"}, {}, {"k": {"j": [None, "x"]}, "l": 1.5}),
            among({"type": "array", "prefixItems": [integer, string], "items": False, "minItems": 1}, [1], [2, "x"]),
        ]
        kind = rng.randrange(8 if depth < 3 else 5)
        if kind < 5:
            return rng.choice(simple)
        if kind == 5:
            return self._object(depth)
        schema, draw = self._value(depth + 1)
        if kind == 6:
            return {"$ref": self._defined(schema)}, draw
        least = rng.randrange(3)
        array = {"type": "array", "items": schema, "minItems": least, "maxItems": 3}
        return array, lambda: [draw() for _ in range(rng.randint(least, 3))]
