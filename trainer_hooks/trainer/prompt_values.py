"""Find the columns of a prompt file's record, and parse its lists and objects: JSON, or what Python and NumPy print."""

import ast
import json
import math
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce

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


@dataclass(frozen=True)
class Columns:
    """The columns to read, in any case. "a.b" is a column of that name, or else the field or list item "b" of "a"."""

    required: Sequence[str]  # They must not be empty, and the first holds the prompt.
    optional: Sequence[str] = ()
    further: bool = True  # Whether all other columns are needed too.
    legacy: bool = False  # Runs of release 31bfec3 keep their prompts, so they skip the later checks and corrections.

    def are_among(self, names: Sequence[str]) -> bool:
        present = set(map(str.casefold, names))
        return all({key, column_of(key)} & present for key in map(str.casefold, self.required))

    def to_read(self, types: dict[str, str]) -> list[str]:
        """Select among Parquet columns by name and type. Binary columns and pandas' index are read only if named."""
        if not self.are_among(list(types)):
            return list(types)  # The error will list the columns that there are.
        named = {name.casefold() for key in (*self.required, *self.optional) for name in (key, column_of(key))}
        further = {name for name in types if "binary" not in types[name] and not name.startswith("__index_level_")}
        return [name for name in types if name.casefold() in named or (self.further and name in further)]

    def checked(self, record: object, where: str) -> dict[str, object]:
        """Return a record that has the value of each key under that key. Raises ValueError if it is invalid."""
        if not isinstance(record, dict):
            raise ValueError(f"{where}: a JSON object is needed, got {type(record).__name__}")
        if self.legacy:
            return record
        keys = [*self.required, *self.optional]
        names = respelled(list(record), [*map(column_of, keys), *keys])
        if twice := [key for key in keys if names.count(key) > 1]:
            raise ValueError(f"{where}: two columns are called {twice[0]!r}; rename one")
        named = dict(zip(names, record.values(), strict=True))
        for key in keys:
            with suppress(KeyError):
                named.setdefault(key, reduce(_field, key.split("."), named))  # type: ignore[arg-type]
        for key in filter(named.__contains__, self.required):
            if is_empty(named[key]):
                raise ValueError(f"{where}: the column {key!r} is empty; fill it, or remove the row")
            if key == self.required[0]:
                named[key] = conversation(named[key], where)
        return named


def _field(value: object, name: str) -> object:
    fields = fields_of(value)
    matches = [field for field in fields if field.casefold() == name.casefold()]
    return fields[matches[0] if len(matches) == 1 else name]


def is_empty(value: object) -> bool:
    """Return whether a value is null, NaN or blank text, which are the ways in which tables store a missing one."""
    if isinstance(value, str):
        return not value.strip()
    return value is None or (isinstance(value, float) and math.isnan(value))


def decoded(value: object) -> object:
    """Parse a string as JSON or as a Python or NumPy literal, if it is one. An empty value gives None."""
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


def respelled(names: Sequence[str], keys: Sequence[str]) -> list[str]:
    """Spell each of `names` as the key that it matches except for case, unless another name matches that key exactly."""
    spelling = {key.casefold(): key for key in keys if key not in names}
    return [name if name in keys else spelling.get(name.casefold(), name) for name in names]


def conversation(prompt: object, where: str) -> object:
    """Parse a prompt that is a list of chat messages written as a string. Raises ValueError if that list is damaged."""
    if not isinstance(prompt, str) or not _MESSAGES.match(prompt) or _PROSE_AFTER_LIST.search(prompt):
        return prompt
    if isinstance(messages := decoded(prompt), list):
        return messages
    raise ValueError(
        f"{where}: the prompt looks like a list of messages, but is cut off or is neither JSON nor a Python literal "
        f"(it ends in {prompt[-40:]!r}); write it with json.dumps, or save the file as JSONL or Parquet"
    )
