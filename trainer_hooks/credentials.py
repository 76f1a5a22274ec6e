"""Remove the keys, tokens and passwords from a run's options, or from text, before they are saved or printed."""

from __future__ import annotations

import copy
import dataclasses
import re
from argparse import Namespace
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

HIDDEN = "(hidden)"
#: How the name of a credential ends. Options such as --input-key and --eos-token name a column or a word instead.
_NAME = (
    r"(?:(?:wandb|api|access|private|secret|license)[_-]keys?|(?:hf|hub|http|auth|admin|api|access)[_-]token"
    r"|(?<![\w-])token|password|passwd|secret|credentials?|authorization)"
)
#: A stored record of options has flags as its keys, and has hidden only these.
_OPTION = re.compile(rf"{_NAME.replace('[_-]', '_')}$", re.IGNORECASE)
_URL = re.compile(r"://\S+")
#: The user and the password of a URL, and a credential in its query.
_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=key=)[^&\s]+|(?<=token=)[^&\s]+|(?<=password=)[^&\s]+", re.IGNORECASE)
#: What precedes a credential in a repr, in JSON or in a variable; and in a command, but not in a sentence about a flag.
_ASSIGNMENT = rf"""{_NAME}(?:=|\\?['"]: ?)"""
_FLAG = rf"""(?<!-)--[\w-]{{0,60}}{_NAME}(?:['"], | +(?!-|(?-i:[a-z]{{1,4}} |[a-z]+ [a-z]+ )))"""
_UNSET = r"""(?:None|null|False|True|\[\]|''|""|['"]?\(hidden\))"""
_VALUE = r"""(?:'[^'\n]+'|"[^"\n]+"|\[[^\]\n]+\]|(?:(?!,[\s"']|&\w+=)\S)+)"""
#: The first alternative is a row of Megatron's table of arguments.
_IN_TEXT = re.compile(rf"({_NAME} \.* )(?!{_UNSET})\S.*|({_ASSIGNMENT}|{_FLAG})(?!{_UNSET}){_VALUE}", re.IGNORECASE)


def without_credentials(options: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return a copy with `HIDDEN` in place of each credential, also within a dictionary such as --train-env-vars."""
    return {name: HIDDEN if value and _OPTION.search(str(name)) else cleaned(value) for name, value in options.items()}


def cleaned_command(words: Sequence[str]) -> list[str]:
    """Return the words of a command line without credentials."""
    return [
        HIDDEN if flag[:2] == "--" != word[:2] and _OPTION.search(flag[2:].replace("-", "_")) else cleaned(word)
        for flag, word in pairwise(["", *words])
    ]


def cleaned(value: Any) -> Any:
    """Return `value` without credentials. An object of an unknown class becomes its repr, if that shows one."""
    if type(value) is str:
        hidden_by_name = _IN_TEXT.sub(lambda match: (match[1] or match[2]) + HIDDEN, value)
        return _URL.sub(lambda url: _IN_URL.sub(HIDDEN, url[0]), hidden_by_name)
    if type(value) is dict:
        return without_credentials(value)
    if type(value) in (list, tuple):
        return type(value)(map(cleaned, value))
    if isinstance(value, Namespace) or (dataclasses.is_dataclass(type(value)) and hasattr(value, "__dict__")):
        value = copy.copy(value)
        vars(value).update(without_credentials(vars(value)))
        return value
    text = repr(value)
    return value if (hidden := cleaned(text)) == text else hidden
