"""SGLang's `/tokenize` and `/detokenize`. They need no weights, so a paused or sleeping server answers them too."""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.errors import bad_field
from megatron_rollout.http.openai import chat_ids, parse_chat
from megatron_rollout.http.protocol import RequestModel, parse
from megatron_rollout.http.tokenization import encode, is_token_ids

#: The maximum number of tokens in one call. Texts may exceed the context, since clients tokenize in order to truncate.
MAX_TOKENS = 1 << 21


class _Texts(RequestModel):
    prompt: str | list[str] | None = None
    add_special_tokens: bool = True


class _Tokens(RequestModel):
    tokens: list[Any]
    skip_special_tokens: bool = True


async def tokenize(frontend: Frontend, request: Request) -> Response:
    """Handle `/tokenize`, for a text, a list of texts, or the `messages` of a chat."""
    fields = await frontend.json(request)
    body = parse(_Texts, fields)
    if (body.prompt is None) == (fields.get("messages") is None):
        raise bad_field("prompt", "give either prompt or messages")
    tokenizer, rows = frontend.tokens.tokenizer, []
    if body.prompt is None:
        rows.append(await chat_ids(frontend, parse_chat(frontend, fields), MAX_TOKENS, is_context=False))
        _check_size(frontend, "messages", 1, len(rows[0]))
    texts = [body.prompt] if isinstance(body.prompt, str) else body.prompt or []
    _check_size(frontend, "prompt", len(texts), 0)
    total = 0
    for text in texts:
        rows.append(await encode(tokenizer, text, MAX_TOKENS, "prompt", body.add_special_tokens, is_context=False))
        _check_size(frontend, "prompt", len(texts), total := total + len(rows[-1]))
        await asyncio.sleep(0)
    listed = isinstance(body.prompt, list)
    context = frontend.client.spec.engine.max_sequence_length
    counts = [len(row) for row in rows]
    return await frontend.reply(
        {"tokens": rows if listed else rows[0], "count": counts if listed else counts[0], "max_model_len": context}
    )


async def detokenize(frontend: Frontend, request: Request) -> Response:
    """Handle `/detokenize`, for a list of token ids or a list of such lists."""
    body = await frontend.body(request, _Tokens)
    listed = bool(body.tokens) and isinstance(body.tokens[0], list)
    rows = body.tokens if listed else [body.tokens]
    if (tokenizer := frontend.tokens.tokenizer) is None:
        raise bad_field("tokens", "this model has no tokenizer; see --tokenizer-path")
    _check_size(frontend, "tokens", len(rows), 0)
    size = max(frontend.client.architecture.vocab_size, len(tokenizer))
    if not all(row == [] or (is_token_ids(row) and 0 <= min(row) <= max(row) < size) for row in rows):
        raise bad_field("tokens", f"must be token ids from 0 to {size - 1}, or lists of them")
    _check_size(frontend, "tokens", len(rows), sum(map(len, rows)))
    texts = await asyncio.to_thread(lambda: [frontend.tokens.decode(row, body.skip_special_tokens) for row in rows])
    return await frontend.reply({"text": texts if listed else texts[0]})


def _check_size(frontend: Frontend, field: str, texts: int, tokens: int) -> None:
    if texts > (most := frontend.max_samples_in_flight) or tokens > MAX_TOKENS:
        raise bad_field(field, f"one call may have {most} texts and {MAX_TOKENS} tokens; split it")
