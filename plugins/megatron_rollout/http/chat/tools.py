"""Split a complete or streamed chat response into reasoning content, content and tool calls.

Reasoning and content stream as they arrive. From the first tag that can start a tool call, the text is held back and
parsed when the response ends, because only the rest shows whether a closing tag was part of a value. The result
therefore does not depend on how the response was chunked. The formats are in `layouts`.
"""

from __future__ import annotations

import functools
import re
import uuid
from collections.abc import Iterable
from typing import Any

from megatron_rollout.http.chat.layouts import HARMONY_FORMAT
from megatron_rollout.http.chat.tool_formats import FORMATS, ToolCall, Tools, split_calls
from megatron_rollout.reasoning_tags import THINK, ReasoningTags

#: This parser leaves reasoning in the content, and repeats the `<think>` with which the prompt ends.
INLINE_PARSER = "minimax-append-think"
#: SGLang's values for `--tool-call-parser` and `--reasoning-parser`, and vLLM's for OLMo 3.
TOOL_CALL_PARSERS = tuple(sorted((*FORMATS, HARMONY_FORMAT)))
REASONING_PARSERS = (
    "deepseek-r1", "deepseek-v3", "gemma4", "glm45", HARMONY_FORMAT, "kimi_k2", "minimax", INLINE_PARSER, "mistral",
    "nemotron_3", "olmo3", "qwen3", "qwen3-thinking",
)  # fmt: skip


class MessageReader:
    """An incremental parser of one chat response.

    Args:
        tools: `{name: {parameter: JSON schema}}`. Without tools, calls are plain text.
        thinking: Whether the prompt ends inside reasoning. None leaves reasoning in the content.
        parser: One of `FORMATS`, or "auto" to detect the format from the response.
        parallel: Whether the message may have several calls. Otherwise it has only the first.
        prefix: Text that is read before the response.
        enforced: Whether a grammar has enforced the format of the calls.
        gap: The whitespace that the chat template writes between content and a call. The content keeps any more than
            that, so that the next prompt repeats it. With None it keeps none.
    """

    def __init__(
        self,
        tools: Tools,
        *,
        thinking: bool | None,
        parser: str = "auto",
        parallel: bool = True,
        tags: ReasoningTags = THINK,
        prefix: str = "",
        enforced: bool = False,
        gap: str | None = None,
    ) -> None:
        self._parallel = parallel
        self._enforced = enforced
        self._gap = gap
        self._has_content = False
        self._open, self._close = tags.opening, tags.close
        self.calls = 0
        self._tools = tools
        self._thinking = bool(thinking)
        formats = dict.fromkeys(FORMATS.values()) if parser == "auto" else [FORMATS[parser]]
        self._formats = list(formats) if tools else []
        self._openers = tuple({opener for form in self._formats for opener in form.openers})
        # These count only before the first word of the content.
        self._leading_marks = [] if thinking is None else [self._open]
        self._leading_marks += ["{" for form in self._formats if form.bare]
        self._pending = prefix  # This text may be the start of a tag.
        self._held: list[str] = []  # Everything since a possible call began.
        self._space = ""  # Trailing whitespace of the content, which is dropped if a call follows.
        self._message: dict[str, Any] = {}

    def read(self, text: str, end: bool, *, truncated: bool = False) -> dict[str, Any]:
        """Consume the next piece of the response and return what it adds to the fields of the chat message.

        `end` marks the last piece. `truncated` says that the token budget or an abort ended the response, not the model.
        """
        self._message = {"content": ""}
        self._scan(self._pending + text, end)
        if end and self._held:
            self._parse_held(truncated)
        if end and not self.calls:
            self._message["content"] += self._space
        return self._message

    def _marks(self) -> tuple[str, ...]:
        """Return the tags to search for next: those that open or close reasoning or start a tool call, given the state."""
        if self._thinking:
            return (self._close,) if self._held else (self._close, *self._openers)
        return () if self._held else (*self._openers, *self._leading_marks)

    def _scan(self, text: str, end: bool) -> None:
        position = 0
        while (marks := self._marks()) and (match := _any_of(marks).search(text, position)):
            self._add_text(text[position : match.start()])
            mark, position = match[0], match.end()
            if mark not in self._marks():  # A leading mark that came after content.
                self._add_text(mark)
            elif mark in (self._open, self._close):
                self._add_text(self._take_held())  # A call inside reasoning is plain text.
                self._thinking = mark == self._open
                self._space = ""  # Whitespace before a thought is no part of the answer.
            else:
                self._held.append(mark)
        decided = len(text) - (0 if end else partial_match_length(text[position:], marks))
        self._add_text(text[position:decided])
        self._pending = text[decided:]

    def _take_held(self) -> str:
        held, self._held = self._held, []
        return "".join(held)

    def _parse_held(self, truncated: bool) -> None:
        text = self._take_held()
        parts = split_calls(text, self._formats, self._tools, enforced=self._enforced)
        if self._thinking:
            # Some models go from reasoning straight to their calls. Nothing else counts as a call inside reasoning.
            first = next((i for i, part in enumerate(parts) if isinstance(part, ToolCall)), 0)
            if truncated or any(isinstance(part, str) and part.strip() for part in parts[first:]):
                parts = [text]
        for part in parts:
            if isinstance(part, ToolCall):
                self._add_call(part)
            else:
                self._add_text(part)

    def _add_text(self, text: str) -> None:
        if not text:
            return
        if self._held:
            self._held.append(text)
        elif self._thinking:
            self._message["reasoning_content"] = self._message.get("reasoning_content", "") + text
        elif words := text.rstrip():
            self._message["content"] += self._space + words
            self._space, self._leading_marks = text[len(words) :], []
            self._has_content = True
        else:
            self._space += text

    def _add_call(self, call: ToolCall) -> None:
        if self.calls and not self._parallel:
            return
        if self._has_content and self._gap is not None and not self.calls:
            self._message["content"] += self._space.removesuffix(self._gap)
        call_id = call.id or f"call_{uuid.uuid4().hex[:24]}"
        function = {"name": call.name, "arguments": call.arguments}
        entry = {"index": self.calls, "id": call_id, "type": "function", "function": function}
        self._message.setdefault("tool_calls", []).append(entry)
        self.calls += 1
        self._space, self._thinking = "", False


@functools.cache
def _any_of(marks: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, marks)))


def ends_in_reasoning(prompt: str, continued: str = "", tags: ReasoningTags = THINK) -> bool:
    """Return whether a rendered prompt ends inside reasoning.

    Args:
        prompt: The end of the prompt. Tags in earlier turns do not count.
        continued: The content of the assistant message that the model continues, if any.
    """
    continued = continued.strip()
    if tags.opening in continued or tags.close in continued:
        return continued.startswith(tags.opening) and tags.close not in continued
    return prompt.rstrip().removesuffix(continued).rstrip().endswith(tags.opening)


def partial_match_length(text: str, marks: Iterable[str]) -> int:
    """Return the length of the longest suffix of `text` that is a prefix of one of `marks`."""
    longest = 0
    for mark in marks:
        start = text.find(mark[:1], max(len(text) - len(mark), 0))
        while start >= 0 and not mark.startswith(text[start:]):
            start = text.find(mark[0], start + 1)
        if start >= 0:
            longest = max(longest, len(text) - start)
    return longest
