"""How SGLang reads the messages of a chat where the template leaves a choice, so that both servers get the same prompt."""

from __future__ import annotations

import contextlib
import functools
import re
from typing import Any

from megatron_rollout.http.chat.history import TEMPLATE_ERRORS, Message, Messages

#: SGLang takes a template to read lists of parts if it names a medium, or loops over a message's content.
_READS_PARTS = re.compile(
    r"""image|audio|video|vision|\bfor\s[\w\s,]+\sin\s+\(*(message|msg|m)(\.content\b|\[\s*['"]content['"]\s*\])"""
)


def with_joined_parts(messages: Messages, tokenizer: Any, template: str | None) -> Messages:
    """Return the messages with each list of text parts as one text, unless the template is to join them itself."""
    source = str(template or tokenizer.chat_template)
    joined = []
    for message in messages:
        texts = text_parts(message)
        if texts is None:
            joined.append(message)
        elif message.get("role") == "tool" or not _READS_PARTS.search(source):
            joined.append(message | {"content": " ".join(texts)})
        elif texts and not message.get("tool_calls") and _shows_parts(tokenizer, template, source):
            joined.append(message)
        else:
            joined.append(message | {"content": "".join(texts)})
    return joined


def text_parts(message: Message) -> list[str] | None:
    """Return the texts of a message whose content is a list of only text parts, and otherwise None."""
    parts = message.get("content")
    if not isinstance(parts, list):
        return None
    texts = [part.get("text") if isinstance(part, dict) and part.get("type") == "text" else None for part in parts]
    return [str(text) for text in texts] if all(isinstance(text, str) for text in texts) else None


def with_last_turn_of_user(messages: Messages, source: str) -> Messages:
    """Give the text of a final assistant's message to the user. SGLang leaves a list that the template reads as it is.

    A message with calls stays too, because SGLang's rule would drop them.
    """
    *earlier, last = messages
    texts = text_parts(last)
    is_text = not isinstance(last.get("content"), list) or (texts is not None and not _READS_PARTS.search(source))
    if last.get("role") == "assistant" and is_text and not last.get("tool_calls"):
        return [*earlier, {"role": "user", "content": last.get("content")}]
    return messages


@functools.lru_cache(64)
def _shows_parts(tokenizer: Any, template: str | None, source: str) -> bool:
    """Return whether a template shows the texts of parts. Others would fail, drop them, or print the list."""
    parts = [{"type": "text", "text": text} for text in ("probeA", "probeB")]
    with contextlib.suppress(*TEMPLATE_ERRORS):
        shown = tokenizer.apply_chat_template(
            [{"role": "user", "content": parts}], chat_template=template, tokenize=False
        )
        return bool(re.search(r"""probeA[^'"]*probeB""", shown))
    return False
