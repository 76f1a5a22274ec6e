"""The tags that enclose a model's reasoning, which are detected from its tokenizer. This module needs no torch."""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple


class ReasoningTags(NamedTuple):
    """The tags that open and close reasoning.

    Attributes:
        label: Text after the opening tag that is not part of the thought.
        after: Text that must follow the closing tag.
        answer: The header of an answer, with or without reasoning before it.
    """

    open: str
    close: str
    label: str = ""
    after: str = ""
    answer: str = ""

    @property
    def opening(self) -> str:
        return self.open + self.label


THINK = ReasoningTags("<think>", "</think>")
#: gpt-oss writes a sequence of messages, of which those in the channel "analysis" are its reasoning.
HARMONY = ReasoningTags(
    "<|channel|>", "<|end|>", "analysis<|message|>", "<|start|>assistant", "<|channel|>final<|message|>"
)
_GEMMA = ReasoningTags("<|channel>", "<channel|>", "thought")
_MISTRAL = ReasoningTags("[THINK]", "[/THINK]")


def reasoning_tags(added_tokens: Container[str]) -> ReasoningTags:
    """Return a model's reasoning tags: the known pair among its added tokens, or else `<think>` and `</think>`."""
    known = (THINK, HARMONY, _GEMMA, _MISTRAL)
    return next((tags for tags in known if tags.open in added_tokens and tags.close in added_tokens), THINK)
