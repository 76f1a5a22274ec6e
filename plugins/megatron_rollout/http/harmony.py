"""Reads gpt-oss's responses, which are a sequence of messages in OpenAI's Harmony format.

    <|channel|>analysis<|message|>The reasoning.<|end|><|start|>assistant<|channel|>final<|message|>The answer.
    <|channel|>commentary to=functions.add <|constrain|>json<|message|>{"a": 1}<|call|>

The recipient may also precede the channel. The prompt ends with the first message's `<|start|>assistant`.
"""

from __future__ import annotations

import contextlib
import re

from megatron_rollout.http.tool_arguments import STRICT_JSON
from megatron_rollout.http.tool_formats import Tools, _call
from megatron_rollout.http.tools import _HARMONY_PARSER, MessageReader, partial_match_length
from megatron_rollout.reasoning_tags import HARMONY, ReasoningTags

_MESSAGE = "<|message|>"
_HEADER_STARTS = ("<|start|>", "<|channel|>", "<|constrain|>", " to=", _MESSAGE)
_ENDS = ("<|end|>", "<|call|>", "<|return|>")
_END = re.compile("|".join(map(re.escape, _ENDS)))
_RECIPIENT = re.compile(r"\bto=([^\s<]+)")


def message_reader(
    tools: Tools, *, thinking: bool | None, parser: str, parallel: bool, tags: ReasoningTags, prefix: str = ""
) -> MessageReader:
    """Return the reader for a model with these reasoning tags. See `MessageReader` for the arguments."""
    if tags is HARMONY or parser == _HARMONY_PARSER:
        return _HarmonyReader(tools, thinking=thinking, parallel=parallel)
    return MessageReader(tools, thinking=thinking, parser=parser, parallel=parallel, tags=tags, prefix=prefix)


class _HarmonyReader(MessageReader):
    """Reasoning is always separated, and text without a header continues the prompt's last message.

    A message to a recipient is held until it ends. Unless it is a valid call, it then joins the content with its header.
    """

    _in_message = False

    def _scan(self, text: str, end: bool) -> None:
        while True:
            if not self._in_message:
                text = self._read_header(text, end)
            if not self._in_message:
                break
            found = _END.search(text)
            decided = found.start() if found else len(text) - (0 if end else partial_match_length(text, _ENDS))
            self._add_text(text[:decided])
            text = text[found.end() if found else decided :]
            if not found:
                break
            self._parse_held(truncated=False)
            self._in_message = self._thinking = False
        self._pending = text

    def _read_header(self, text: str, end: bool) -> str:
        """Begin a message if `text` holds all of its header, and return what is left of `text`."""
        header, found, rest = text.partition(_MESSAGE)
        if not text.startswith(_HEADER_STARTS):
            self._in_message = (end and bool(text)) or not any(start.startswith(text) for start in _HEADER_STARTS)
            return text
        if not found:  # A response that ends within a header loses it, unless it may be plain text.
            self._in_message = end and not text.startswith("<|")
            return text
        self._in_message, self._thinking = True, False
        if _RECIPIENT.search(header):
            self._held.append(header + _MESSAGE)
        else:
            self._thinking = f"{HARMONY.open}analysis" in header
        return rest

    def _parse_held(self, truncated: bool) -> None:
        text = self._take_held()
        header, _, body = text.partition(_MESSAGE)
        recipient = _RECIPIENT.search(header)
        if recipient and (name := recipient[1].removeprefix("functions.")) in self._tools:
            with contextlib.suppress(ValueError, RecursionError):
                self._add_call(_call(name, STRICT_JSON.decode(body)))
                return
        self._add_text(text)
