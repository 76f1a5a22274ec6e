"""Reads gpt-oss's responses, which are a sequence of messages in OpenAI's Harmony format.

    <|channel|>analysis<|message|>The reasoning.<|end|><|start|>assistant<|channel|>final<|message|>The answer.
    <|channel|>commentary to=functions.add <|constrain|>json<|message|>{"a": 1}<|call|>

The recipient may also precede the channel. The prompt ends with the first message's `<|start|>assistant`.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any

from megatron_rollout.http.chat.layouts import HARMONY_FORMAT, LAYOUTS
from megatron_rollout.http.chat.tool_formats import Tools, json_call
from megatron_rollout.http.chat.tools import MessageReader, partial_match_length
from megatron_rollout.reasoning_tags import HARMONY, ReasoningTags

_MESSAGE = "<|message|>"
_NEXT = ("<|start|>", HARMONY.open)
_HEADER_STARTS = (*_NEXT, "<|constrain|>", "to=", _MESSAGE)
_ENDS = (HARMONY.close, *LAYOUTS[HARMONY_FORMAT][0].stops)
_END = "|".join(map(re.escape, _ENDS))
_RECIPIENT = re.compile(r"\bto=([^\s<]+)")


def message_reader(tools: Tools, *, parser: str, tags: ReasoningTags, **options: Any) -> MessageReader:
    """Return the chat response parser for a model: gpt-oss's Harmony reader, or else a plain `MessageReader`."""
    if tags is HARMONY or parser == HARMONY_FORMAT:
        options["prefix"] = ""
        return _HarmonyReader(tools, **options)
    return MessageReader(tools, parser=parser, tags=tags, **options)


class _HarmonyReader(MessageReader):
    """Parses a gpt-oss response in the Harmony format into reasoning, content and tool calls.

    Reasoning is always separated from the content, and text without a header continues the prompt's last message. A
    message with a recipient is buffered until it ends. If it is no valid call, it becomes content, header included.
    """

    _in_message = False

    def _scan(self, text: str, end: bool) -> None:
        if not self._in_message:
            text = self._read_header(text, end)
        while self._in_message:
            # Outside reasoning, a tag that no header follows may be part of a JSON string.
            follow = ("",) if self._thinking else _NEXT
            end_tag = re.search(f"(?:{_END})(?={'|'.join(map(re.escape, follow))}{r'|\Z' if end else ''})", text)
            undecided = 0 if end else partial_match_length(text, [tag + start for tag in _ENDS for start in follow])
            decided = end_tag.start() if end_tag else len(text) - undecided
            self._add_text(text[:decided])
            text = text[end_tag.end() if end_tag else decided :]
            if not end_tag:
                break
            self._parse_held(truncated=False)
            self._thinking = False
            text = self._read_header(text, end)
        self._pending = text

    def _read_header(self, text: str, end: bool) -> str:
        """Begin a message if `text` holds all of its header, and return what is left of `text`."""
        while True:
            lead = text.lstrip()
            if not lead.startswith(_HEADER_STARTS):
                self._in_message = (end and bool(text)) or not any(start.startswith(lead) for start in _HEADER_STARTS)
                return text
            header_end = re.search(f"{re.escape(_MESSAGE)}|{_END}", text)
            if not header_end:  # A response that ends within a header loses it, unless it may be plain text.
                self._in_message = end and not lead.startswith("<|")
                return text
            header = text[: header_end.start()]
            text = text[header_end.end() :]
            if header_end[0] == _MESSAGE:  # Otherwise the header has no message.
                break
        self._in_message = True
        if recipient := _RECIPIENT.search(header):
            self._held.append(header + _MESSAGE)
        self._thinking = not recipient and f"{HARMONY.open}analysis" in header
        return text

    def _parse_held(self, truncated: bool) -> None:
        text = self._take_held()
        header, _, body = text.partition(_MESSAGE)
        recipient = _RECIPIENT.search(header)
        if recipient and (name := recipient[1].removeprefix("functions.")) in self._tools:
            with contextlib.suppress(ValueError, RecursionError):
                self._add_call(json_call(name, body, enforced=self._enforced))
                return
        self._add_text(text)
