"""Limits on the parts of a request, which are checked before any work is done for each element.

Each is far above what a batch of rollouts or an agent sends. docs/reference/http_api.md lists them.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from megatron_rollout.http.errors import RequestError, bad_field
from megatron_rollout.types import ContextOverflow

MAX_HEADER_BYTES = 1 << 20
#: The most arrays and objects in a body, and the most strings. Each takes up to 25 times its text once it is parsed.
MAX_JSON_ITEMS = 1 << 22
#: The most fields in a body, or in an object of options such as `sampling_params`.
MAX_FIELDS = 1024
#: A `rid` is copied for each sample.
MAX_RID_LENGTH = 4096
#: A weight version's label is repeated in every reply.
MAX_LABEL_LENGTH = 256
#: Stop strings are searched after every token.
MAX_STOP_STRINGS, MAX_STOP_LENGTH = 4096, 1024
#: The most messages, tools and so on in a chat, unless the context has more tokens than that.
MAX_CHAT_ITEMS = 16384
#: The most ranks of a group for weight updates, and the most dimensions and elements of a tensor in one.
MAX_RANKS, MAX_DIMENSIONS, MAX_ELEMENTS = 1 << 20, 64, 1 << 48

_OTHER_BYTES = bytes(set(range(256)) - set(b'"[{'))


def check_json_size(text: bytes | bytearray, name: str) -> None:
    """Raise RequestError 400 if the JSON `text` has too many arrays and objects, or too many strings, to be parsed."""
    if len(text) <= MAX_JSON_ITEMS or len(marks := text.translate(None, _OTHER_BYTES)) <= MAX_JSON_ITEMS:
        return
    if b"\\" in text:  # An escaped quote ends no string, but a quote after an escaped backslash does.
        marks = text.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _OTHER_BYTES)
    is_quote = np.frombuffer(marks, np.uint8) == ord('"')
    in_string = np.logical_xor.accumulate(is_quote)
    strings, containers = np.count_nonzero(is_quote) // 2, len(marks) - np.count_nonzero(in_string | is_quote)
    for kind, count in (("arrays and objects", containers), ("strings", strings)):
        if count > MAX_JSON_ITEMS:
            raise RequestError(
                400, f"{name} has {count:,} JSON {kind}, and the limit is {MAX_JSON_ITEMS:,}; split the call"
            )


def check_chat_size(body: dict[str, Any], context: int) -> None:
    """Raise RequestError 400 if a chat has more items of one kind than its prompt could have tokens.

    `body` has not been validated yet, so whatever has the wrong type is left to that.
    """
    limit = max(MAX_CHAT_ITEMS, context)

    def items(field: str, kind: str, values: list[Any]) -> list[dict[str, Any]]:
        lists = [value for value in values if isinstance(value, list)]
        if (count := sum(map(len, lists))) > limit:
            problem = f"the chat has {count:,} {kind}, and the limit is {limit:,}"
            raise bad_field(field, ContextOverflow.of(context, problem))
        return [item for value in lists for item in value if isinstance(item, dict)]

    for field in ("tools", "documents"):
        items(field, field, [body.get(field)])
    messages = items("messages", "messages", [body.get("messages")])
    items("messages", "content parts", [message.get("content") for message in messages])
    calls = items("messages", "tool calls", [message.get("tool_calls") for message in messages])
    functions = [function for call in calls if isinstance(function := call.get("function"), dict)]
    arguments = [text for function in functions if isinstance(text := function.get("arguments"), str)]
    if sum(map(len, arguments)) > MAX_JSON_ITEMS:  # These strings are parsed as JSON too.
        check_json_size("".join(arguments).encode(), "the text of the tool calls' arguments")
