"""SGLang's preprocessing of chat messages, reproduced so that both servers render the same prompt."""

from __future__ import annotations

import contextlib
import functools
import re
from typing import Any

from megatron_rollout.http.chat.history import TEMPLATE_ERRORS, Message, Messages

#: SGLang assumes that a template accepts lists of content parts if it mentions a media type or loops over the content.
_READS_PARTS = re.compile(
    r"""image|audio|video|vision|\bfor\s[\w\s,]+\sin\s+\(*(message|msg|m)(\.content\b|\[\s*['"]content['"]\s*\])"""
)


def with_joined_parts(messages: Messages, tokenizer: Any, template: str | None) -> Messages:
    """Join each message's list of text parts into one string, as SGLang does, unless the template handles such lists."""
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
    """Turn a chat's final assistant message into a user message, as SGLang does.

    Like SGLang, this keeps a message whose content parts the template reads as a list. It also keeps a message with
    tool calls, which SGLang's rule would drop.
    """
    *earlier, last = messages
    texts = text_parts(last)
    is_text = not isinstance(last.get("content"), list) or (texts is not None and not _READS_PARTS.search(source))
    if last.get("role") == "assistant" and is_text and not last.get("tool_calls"):
        return [*earlier, {"role": "user", "content": last.get("content")}]
    return messages


@functools.lru_cache(64)
def _shows_parts(tokenizer: Any, template: str | None, source: str) -> bool:
    """Return whether a chat template renders a list of text parts properly. Others fail, drop them or print the list."""
    parts = [{"type": "text", "text": text} for text in ("probeA", "probeB")]
    with contextlib.suppress(*TEMPLATE_ERRORS):
        shown = tokenizer.apply_chat_template(
            [{"role": "user", "content": parts}], chat_template=template, tokenize=False
        )
        return bool(re.search(r"""probeA[^'"]*probeB""", shown))
    return False
