"""Remove the keys, tokens and passwords from a run's options, before they are saved or printed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

HIDDEN = "(hidden)"
#: Options such as --input-key and --eos-token name a column or a word, so not every key or token counts.
_NAME = re.compile(
    r"((wandb|api|access|private|secret|license)_keys?|(^|hf_|hub_|http_|auth_|admin_|api_|access_)token"
    r"|password|passwd|secret|credentials?|authorization)$",
    re.IGNORECASE,
)
#: The user and the password of a URL, and a credential in its query.
_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=key=)[^&\s]+|(?<=token=)[^&\s]+|(?<=password=)[^&\s]+", re.IGNORECASE)


def without_credentials(options: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return a copy with `HIDDEN` in place of each credential, also within a dictionary such as --train-env-vars."""
    return {name: HIDDEN if value and _NAME.search(str(name)) else _cleaned(value) for name, value in options.items()}


def _cleaned(value: Any) -> Any:
    if type(value) is dict:
        return without_credentials(value)
    if type(value) in (list, tuple):
        return type(value)(map(_cleaned, value))
    return _IN_URL.sub(HIDDEN, value) if type(value) is str and "://" in value else value
