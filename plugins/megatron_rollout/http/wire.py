"""What clients send and read: JSON checked field by field, prompts as tokens, tokens as text."""

from __future__ import annotations

import asyncio
import codecs
import functools
import logging
import math
from collections.abc import AsyncGenerator, Collection, Sequence
from typing import Annotated, Any

import orjson
from pydantic import AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from megatron_rollout.http.tools import held_back
from megatron_rollout.types import EngineFailed

logger = logging.getLogger(__name__)

#: Seconds that a client may leave what was streamed to it unread.
SEND_TIMEOUT_S = 120.0
#: Longer texts (characters) are tokenised beside the event loop: about a millisecond of work.
LONG_TEXT = 16384
#: Characters a token in the first part of a long text that is tokenised alone, to see whether more is worth it.
_CHARACTERS_A_TOKEN = 8
_REPLACEMENT = "\ufffd"
#: What clients of either wire may ask for and the engine does not do. What is zero, false or empty asks for nothing.
_NOT_SUPPORTED = {
    "min_p", "logit_bias", "allowed_token_ids", "bad_words",
    "use_beam_search", "stop_regex", "suffix", "truncate_prompt_tokens", "custom_params",
    "custom_logit_processor", "json_schema", "regex", "ebnf", "structural_tag", "structured_outputs", "guided_json",
    "guided_regex", "guided_choice", "guided_grammar", "functions", "function_call", "input_embeds", "image_data",
    "video_data", "audio_data", "session_params", "token_ids_logprob", "return_hidden_states",
    "return_indexer_topk", "return_sampling_mask",
}  # fmt: skip

Prompt = str | list[int]


# -- errors and JSON -----------------------------------------------------------------------------------------------


class RequestError(HTTPException):
    """A call that is answered with `status_code` and `detail`. param: the field that it is about."""

    def __init__(self, status_code: int, detail: str, param: str | None = None) -> None:
        super().__init__(status_code, detail)
        self.param = param


def bad_field(name: str, problem: str) -> RequestError:
    return RequestError(400, f"{name}: {problem}", name)


def as_answer(error: Exception) -> HTTPException:
    """What a client is told of `error`: that it was wrong, that it may try again, or that something here is broken."""
    if isinstance(error, HTTPException):
        return error
    if isinstance(error, ClientDisconnect):
        return RequestError(400, "the client went away before its body was complete")
    for kind, status in ((ValueError, 400), (EngineFailed, 503), (TimeoutError, 504)):
        if isinstance(error, kind):
            logger.info("answered with %d", status, exc_info=error)  # it may be a fault of ours all the same
            return RequestError(status, str(error))
    logger.error("a call failed", exc_info=error)
    return RequestError(500, f"{type(error).__name__}: {error}")


def error_body(error: HTTPException) -> dict[str, Any]:
    """`{"error": {...}}` as OpenAI clients read it; `message` is also at the top, where SGLang's clients look."""
    kind = "invalid_request_error" if error.status_code < 500 else "api_error"
    about = {"message": error.detail, "type": kind, "param": getattr(error, "param", None), "code": error.status_code}
    return {"error": about, "message": error.detail}


def short(value: Any) -> str:
    """What a client sent, as a message may repeat it."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def finite(logprob: float | None) -> float | None:
    """-infinity as OpenAI writes it, for JSON has none; NaN and +infinity become null by themselves."""
    return -9999.0 if logprob == -math.inf else logprob


class JSONReply(Response):
    media_type = "application/json"

    def render(self, content: Any) -> bytes:
        return orjson.dumps(content)


async def read_json_object(request: Request, limit: int, timeout_s: float) -> dict[str, Any]:
    """The body as a JSON object; an empty body is an empty object.

    Raises RequestError: 413 as soon as it is known to exceed `limit` bytes, 408 if it is too slow, 400 if it is none.
    """
    declared = request.headers.get("content-length", "")
    if declared.isdecimal() and int(declared) > limit:
        raise RequestError(413, f"the body has {declared} bytes, more than the {limit} accepted")
    body = bytearray()
    try:
        async with asyncio.timeout(timeout_s):
            async for chunk in request.stream():
                body += chunk
                if len(body) > limit:
                    raise RequestError(413, f"the body has more than the {limit} bytes accepted")
    except TimeoutError:
        raise RequestError(408, f"the body did not arrive within {timeout_s:g} s ({len(body)} bytes so far)") from None
    try:
        content = orjson.loads(body or b"{}")
    except orjson.JSONDecodeError as error:
        raise RequestError(400, f"the body is not valid JSON: {error}") from None
    if not isinstance(content, dict):
        raise RequestError(400, f"the body must be a JSON object, got {type(content).__name__}")
    return content


class WireModel(BaseModel):
    """A JSON object of a wire. A field that is null has its default; unknown fields are ignored unless a subclass says
    otherwise (routers and clients add their own), but for those that ask for what the engine does not do."""

    model_config = ConfigDict(strict=True, extra="ignore", protected_namespaces=())

    @model_validator(mode="before")
    @classmethod
    def _drop_what_asks_for_nothing(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        present = {name: value for name, value in data.items() if value is not None}
        for name in sorted(_NOT_SUPPORTED & present.keys()):
            value = present.pop(name)
            if value:
                raise ValueError(f"{name} is not supported by the Megatron engine (got {short(value)})")
        return present


def parse[M: WireModel](model: type[M], data: Any, where: str = "") -> M:
    """`data` as `model`; RequestError 400 with all findings in one line, each naming its field and the value given."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        findings = [(".".join(map(str, item["loc"])) or "body", item) for item in error.errors(include_url=False)]
        message = "; ".join(_finding(name, item) for name, item in findings)
        raise RequestError(400, f"{where}: {message}" if where else message, findings[0][0]) from None


def _finding(name: str, item: Any) -> str:
    if item["type"] == "missing":
        return f"{name}: is required"
    message = item["msg"].removeprefix("Value error, ")
    return f"{name}: {message[:1].lower()}{message[1:]}, got {short(item.get('input'))}"


def _one_or_many(value: Any) -> Any:
    return [value] if isinstance(value, str | int) else value


#: A string or a list of strings, each short enough to be looked for again at every token; ids likewise.
Strings = Annotated[list[Annotated[str, Field(max_length=1024)]], BeforeValidator(_one_or_many)]
Integers = Annotated[list[int], BeforeValidator(_one_or_many)]


class Sampled(WireModel):
    """How to sample and how to show the text: the fields that both wires have.

    skip_special_tokens, no_stop_trim (keep what ended the response): of the text only.
    """

    n: int = Field(1, ge=1)
    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = -1
    stop: Strings = Field(default_factory=list)
    stop_token_ids: Integers = Field(default_factory=list)
    ignore_eos: bool = False
    repetition_penalty: float = 1.0
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    min_new_tokens: int = Field(0, validation_alias=AliasChoices("min_new_tokens", "min_tokens"))
    seed: int | None = None
    skip_special_tokens: bool = True
    no_stop_trim: bool = False


class EventStream(StreamingResponse):
    """`text/event-stream` of `first` and `events`: each item of a group one `data:` event, closed by `[DONE]`.

    A failure after the first event can no longer change the status: it is sent as an event with an `error`. The
    generator is closed whatever ends the response, a client that stops reading included; noticing that the client went
    away is the generator's matter.
    """

    media_type = "text/event-stream"

    def __init__(self, first: list[Any], events: AsyncGenerator[list[Any]]) -> None:
        super().__init__(self._encoded(first), headers={"cache-control": "no-cache", "x-accel-buffering": "no"})
        self._events = events

    async def _encoded(self, group: list[Any]) -> AsyncGenerator[bytes]:
        def encode_group(group: list[Any]) -> bytes:
            return b"".join(b"data: " + orjson.dumps(item) + b"\n\n" for item in group)

        yield encode_group(group)
        try:
            async for group in self._events:
                yield encode_group(group)
        except Exception as error:  # whatever it was: the client has to hear of it
            yield encode_group([error_body(as_answer(error))])
        yield b"data: [DONE]\n\n"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_in_time(message: Message) -> None:
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await send(message)

        try:
            await self.stream_response(send_in_time)
        except TimeoutError:  # the server closes the connection of a response that is not complete
            logger.warning("a stream was given up: its client had not read for %g s", SEND_TIMEOUT_S)
        finally:
            await self._events.aclose()


# -- single tokens -------------------------------------------------------------------------------------------------


class TokenText:
    """A tokenizer's texts, and those of its single tokens, each looked up once.

    tokenizer: a `transformers` one; None for a checkpoint without one, then every text is empty.
    """

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        #: what `skip_special_tokens` leaves out
        self.special: frozenset[int] = frozenset()
        if tokenizer is not None:
            added = {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special}
            self.special = frozenset(added | set(tokenizer.all_special_ids))
        self.utf8 = functools.cache(self._utf8)

    def decode(self, ids: Sequence[int], skip_special_tokens: bool) -> str:
        """The text of `ids`, without the tokenizer's own clean-up of spaces (it would make text depend on what
        follows)."""
        if self.tokenizer is None or not ids:
            return ""
        backend = getattr(self.tokenizer, "backend_tokenizer", None)
        if backend is not None:  # without the checks around it, which take longer than the decoding
            return backend.decode(list(ids), skip_special_tokens=skip_special_tokens)
        return self.tokenizer.decode(
            list(ids), skip_special_tokens=skip_special_tokens, clean_up_tokenization_spaces=False
        )

    def _utf8(self, token_id: int, first: bool = False) -> bytes:
        """UTF-8 of a token inside a text, special tokens shown; first: at the beginning of one, where SentencePiece
        drops a space. May be a part of a character."""
        alone = self.decode((token_id,), skip_special_tokens=False)
        if _REPLACEMENT in alone:
            return _raw_bytes(self.tokenizer.convert_ids_to_tokens(token_id)) or alone.encode()
        if first:
            return alone.encode()
        twice = self.decode((token_id, token_id), skip_special_tokens=False)
        return twice[len(alone) :].encode()

    def text(self, token_id: int) -> str:
        """The token alone; bytes that are no character become the replacement character."""
        return self.utf8(token_id).decode(errors="replace")


def _raw_bytes(piece: str) -> bytes | None:
    """Bytes of a vocabulary entry that is part of a character: `<0xNN>` (byte fallback) or GPT-2's printable bytes."""
    if len(piece) == 6 and piece.startswith("<0x"):
        return bytes.fromhex(piece[3:5])
    table = _byte_of_character()
    return bytes(table[character] for character in piece) if table.keys() >= set(piece) else None


@functools.cache
def _byte_of_character() -> dict[str, int]:
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    return {character: byte for byte, character in bytes_to_unicode().items()}


# -- responses -----------------------------------------------------------------------------------------------------


def response_text(tokens: TokenText, ids: Sequence[int], matched_stop: str | int | None, shown: Sampled) -> str:
    """Text of a response. What ended it is left out (or, with no_stop_trim, is the last thing kept): a stop string is cut
    where it first appears, in the middle of a token if need be; a stop token is the last id."""
    if isinstance(matched_stop, int) and not shown.no_stop_trim and ids and ids[-1] == matched_stop:
        ids = ids[:-1]
    return cut_at_stop(tokens.decode(ids, shown.skip_special_tokens), shown.stop, shown.no_stop_trim)[0]


def cut_at_stop(text: str, stop: Sequence[str], keep_stop: bool) -> tuple[str, bool]:
    """`text` up to the stop string that appears first (the longer of two at one place), and whether one appeared."""
    found = [(text.find(s), -len(s)) for s in stop if s in text]
    if not found:
        return text, False
    start, negative_length = min(found)
    return text[: start - negative_length if keep_stop else start], True


class TextStream:
    """Text of a response while it grows, in pieces that never hold half a character and add up to `response_text`.

    It goes by the tokens' bytes: tokenizers' own `DecodeStream` shows nothing from the first byte on that is no text, and
    a model with random weights emits such. They become replacement characters; their number differs from that of the
    whole where the tokenizer decides a run of bytes as one (SentencePiece).

    Text that may begin a stop string is kept back until the next token decides, and so is a token that may end the response
    (one of eos_token_ids, say): only `finish` tells whether it did.
    """

    def __init__(self, tokens: TokenText, shown: Sampled, eos_token_ids: Collection[int] = ()) -> None:
        self._tokens, self._shown = tokens, shown
        self._hidden = tokens.special if shown.skip_special_tokens else frozenset()
        self._characters = codecs.getincrementaldecoder("utf-8")("replace")
        ends = [*shown.stop_token_ids, *(() if shown.ignore_eos else eos_token_ids)]
        self._stop_token_ids = frozenset(() if shown.no_stop_trim else ends)
        self._pending: list[int] = []
        self._tail = ""
        self._begun = self._ended = False

    def push(self, ids: Sequence[int]) -> str:
        """The text that may be shown after `ids` were sampled."""
        ids = [*self._pending, *ids]
        self._pending = [ids.pop()] if ids and ids[-1] in self._stop_token_ids else []
        text = self._cut(self._decode(ids))
        shown = len(text) if self._ended else len(text) - held_back(text, self._shown.stop)
        self._tail = text[shown:]
        return text[:shown]

    def finish(self, matched_stop: str | int | None) -> str:
        """The rest of the text, now that it is known what ended the response."""
        rest = [token_id for token_id in self._pending if token_id != matched_stop]
        return self._cut(self._decode(rest) + self._characters.decode(b"", final=True))

    def _decode(self, ids: Sequence[int]) -> str:
        data = []
        for token_id in ids:
            if token_id not in self._hidden:
                data.append(self._tokens.utf8(token_id, first=not self._begun))
                self._begun = True
        return self._characters.decode(b"".join(data))

    def _cut(self, piece: str) -> str:
        if self._ended:
            return ""
        text, self._ended = cut_at_stop(self._tail + piece, self._shown.stop, self._shown.no_stop_trim)
        return text


# -- prompts -------------------------------------------------------------------------------------------------------


def is_token_ids(value: Any) -> bool:
    """A non-empty list of ints (bool is not one)."""
    return isinstance(value, list) and bool(value) and set(map(type, value)) == {int}


def split_prompts(value: Any, param: str) -> list[Prompt]:
    """The prompts of one call: a text, a list of ids, or a list of texts and lists of ids. RequestError 400 else."""
    if isinstance(value, str) or is_token_ids(value):
        return [value]
    if not isinstance(value, list):
        kind = type(value).__name__
        raise bad_field(param, f"must be a string, a list of token ids, or a list of those, got {kind}")
    if not value:
        raise bad_field(param, "is empty")
    for position, item in enumerate(value):
        if not (isinstance(item, str) or is_token_ids(item)):
            problem = f"must be a string or a non-empty list of token ids, got {short(item)}"
            raise RequestError(400, f"{param}[{position}]: {problem}", param)
    return value


async def encode(tokenizer: Any, text: str, limit: int, where: str, add_special_tokens: bool = False) -> list[int]:
    """Token ids of `text`, which says all that the model is to see: no BOS is added unless asked for, as in training.

    Raises RequestError 400 if there is no tokenizer, and for a long text as soon as it is known to have more than
    `limit` tokens.
    """
    if tokenizer is None:
        raise RequestError(400, "this model has no tokenizer: prompts must be token ids", where)

    def ids_of(part: str) -> list[int]:
        return tokenizer.encode(part, add_special_tokens=add_special_tokens)

    if len(text) <= LONG_TEXT:
        return ids_of(text)
    size = max(LONG_TEXT, _CHARACTERS_A_TOKEN * limit)
    while size < len(text):
        # The end of a part may be cut inside a word, which then has more tokens than in the whole.
        if len(await asyncio.to_thread(ids_of, text[:size])) > limit + _CHARACTERS_A_TOKEN:
            raise bad_field(where, f"the prompt of {len(text)} characters has more than {limit} tokens")
        size *= 4
    return await asyncio.to_thread(ids_of, text)
