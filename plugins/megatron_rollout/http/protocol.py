"""The protocol that both HTTP APIs share: JSON bodies, their validation, sampling fields and server-sent events."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import json
import math
from collections.abc import AsyncGenerator, Iterator
from typing import Annotated, Any, ClassVar, Self

import orjson
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    ValidationError,
    model_validator,
)
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.encoding import Pacer, TimedStream, json_pieces
from megatron_rollout.http.errors import RequestError, error_body, short_repr, to_http_error
from megatron_rollout.http.ignored_fields import CHANGE_OUTPUT
from megatron_rollout.http.limits import MAX_FIELDS, MAX_RID_LENGTH, MAX_STOP_LENGTH, MAX_STOP_STRINGS, check_json_size
from megatron_rollout.http.long_json import parse_in_pieces
from megatron_rollout.logit_bias import LogitBias

#: How long a client may leave a stream unread.
SEND_TIMEOUT_S = 120.0
#: A longer body is parsed in pieces. One of this size takes about 20 ms.
_LONG_BODY_BYTES = 1 << 20
#: The most invalid fields that one error describes.
_FINDINGS = 5


def json_logprob(logprob: float | None) -> float | None:
    """Return a logprob for a JSON reply: -inf becomes -9999, as in OpenAI's API. NaN and +inf are serialized as null."""
    return -9999.0 if logprob == -math.inf else logprob


class JSONReply(Response):
    media_type = "application/json"

    def render(self, content: Any) -> bytes:
        return b"".join(json_pieces(content))


async def read_json_object(
    request: Request, limit: int, timeout_s: float, pacer: Pacer | None = None
) -> dict[str, Any]:
    """Read the body as a JSON object; an empty body counts as {}.

    Raises RequestError 413 beyond `limit` bytes, 408 after `timeout_s`, and 400 for too many items or for anything
    but an object.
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
    check_json_size(body, "the body")
    try:
        content = await _parse_json(body or b"{}", pacer or Pacer())
    except ValueError as error:
        raise RequestError(400, f"the body is not valid JSON: {error}") from None
    if not isinstance(content, dict):
        raise RequestError(400, f"the body must be a JSON object, got {type(content).__name__}")
    if len(content) > MAX_FIELDS:
        raise RequestError(400, f"the body {_too_many_fields(content)}")
    return content


async def _parse_json(text: bytes | bytearray, pacer: Pacer) -> Any:
    if len(text) <= _LONG_BODY_BYTES:
        return orjson.loads(text)
    values: list[Any] = []
    async for _ in pacer.paced(parse_in_pieces(text, values)):
        pass
    return values[0]


def _too_many_fields(fields: dict[str, Any]) -> str:
    return f"has {len(fields):,} fields, and the limit is {MAX_FIELDS:,}"


def _stop_at_first_invalid_item(schema: Any) -> None:
    """Change all lists and dicts in a pydantic schema. By default, each invalid item gets an error of its own."""
    if isinstance(schema, dict) and schema.get("type") in ("list", "dict"):
        schema["fail_fast"] = True
    if isinstance(schema, dict | list):
        for part in schema.values() if isinstance(schema, dict) else schema:
            _stop_at_first_invalid_item(part)


def _whole_as_int(value: Any) -> Any:
    """Return 4 for 4.0, which JSON Schema counts as an integer too. A field of the type float takes both."""
    return int(value) if type(value) is float and value.is_integer() and abs(value) <= 2**53 else value


class RequestModel(BaseModel):
    """The base class of the JSON objects in requests. A null value selects the field's default, and 4.0 counts as 4.

    Unknown fields are dropped. `ignored_fields` says which of them a route refuses.
    """

    model_config = ConfigDict(strict=True, extra="ignore", protected_namespaces=())
    #: Set this on an OpenAI model that declares every supported output field, so that it rejects the unsupported ones.
    asks_for_output: ClassVar[bool] = False

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> Any:
        _stop_at_first_invalid_item(schema := handler(source))
        return schema

    @model_validator(mode="before")
    @classmethod
    def _reject_unsupported(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        if len(data) > MAX_FIELDS:
            raise ValueError(f"it {_too_many_fields(data)}")
        present = {name: _whole_as_int(value) for name, value in data.items() if value is not None}
        for name in sorted(present.keys() - cls.model_fields.keys()) if cls.asks_for_output else ():
            if (name in CHANGE_OUTPUT or name.startswith("return_")) and (value := present.pop(name)):
                raise ValueError(f"{name} is not supported by the Megatron engine (got {short_repr(value)})")
        return present


@functools.cache
def field_names(*models: type[RequestModel]) -> frozenset[str]:
    """Return every name under which a request can set a field of these models."""
    names: set[Any] = set()
    for model in models:
        for name, field in model.model_fields.items():
            alias = field.validation_alias or name
            names.update(alias.choices if isinstance(alias, AliasChoices) else [alias])
    return frozenset(names)


def parse[M: RequestModel](model: type[M], data: Any, where: str = "") -> M:
    """Validate `data` as `model`. Raises RequestError 400 with the first invalid fields and their values, in one line."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        findings = [(".".join(map(str, item["loc"])) or "body", item) for item in error.errors(include_url=False)]
        message = "; ".join(_describe_error(name, item) for name, item in findings[:_FINDINGS])
        message += f"; and {len(findings) - _FINDINGS} more" if len(findings) > _FINDINGS else ""
        raise RequestError(400, f"{where}: {message}" if where else message, findings[0][0]) from None


def _describe_error(name: str, item: Any) -> str:
    if item["type"] == "missing":
        return f"{name}: is required"
    message = item["msg"].removeprefix("Value error, ")
    if item["type"] == "value_error" and isinstance(item.get("input"), dict):  # The message names the field and value.
        return f"{name}: {message}" if item["loc"] else message
    return f"{name}: {message[:1].lower()}{message[1:]}, got {short_repr(item.get('input'))}"


def _one_or_many(value: Any) -> Any:
    return [value] if isinstance(value, str | int) else value


def _short_ids(ids: str | list[str] | None) -> str | list[str] | None:
    if ids and max(map(len, _one_or_many(ids))) > MAX_RID_LENGTH:
        raise ValueError(f"an id may have at most {MAX_RID_LENGTH} characters")
    return ids


def _schema_text(value: Any) -> Any:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict) else value


def _token_id_keys(value: Any) -> Any:
    if not isinstance(value, dict):
        return value or {}
    return {int(key) if isinstance(key, str) and key.isdecimal() else key: bias for key, bias in value.items()}


#: A JSON schema, as an object or as text.
SchemaText = Annotated[str | None, BeforeValidator(_schema_text)]
#: The maximum number of reasoning tokens, under vLLM's or SGLang's name. -1 means no limit.
ThinkingBudget = Annotated[
    int, Field(ge=-1, validation_alias=AliasChoices("thinking_token_budget", "max_thinking_tokens"))
]
#: One id for a call, or a list with one per prompt.
RequestIds = Annotated[str | list[str] | None, AfterValidator(_short_ids)]
#: One value or a list.
Strings = Annotated[
    list[Annotated[str, Field(max_length=MAX_STOP_LENGTH)]],
    Field(max_length=MAX_STOP_STRINGS),
    BeforeValidator(_one_or_many),
]
Integers = Annotated[list[int], BeforeValidator(_one_or_many)]


class SamplingFields(RequestModel):
    """The sampling fields of both APIs. `skip_special_tokens` and `no_stop_trim` affect only the text."""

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
    seed: int | None = Field(None, validation_alias=AliasChoices("seed", "sampling_seed"))
    skip_special_tokens: bool = True
    no_stop_trim: bool = False
    include_stop_str_in_output: bool = False
    min_p: float = 0.0
    logit_bias: Annotated[dict[int, float], BeforeValidator(_token_id_keys)] = Field(default_factory=dict)
    json_schema: SchemaText = Field(None, validation_alias=AliasChoices("json_schema", "guided_json"))
    regex: str | None = Field(None, validation_alias=AliasChoices("regex", "guided_regex"))
    grammar: str | None = Field(None, validation_alias=AliasChoices("ebnf", "grammar", "guided_grammar"))

    @model_validator(mode="after")
    def _keep_stop(self) -> Self:
        if self.include_stop_str_in_output:  # This is vLLM's name, and the other is SGLang's.
            self.no_stop_trim = True
        return self

    @functools.cached_property
    def biases(self) -> LogitBias:
        """`logit_bias` for the engine, which all prompts with these fields share."""
        return LogitBias(self.logit_bias.items())

    @property
    def sglang_applies_top_p_first(self) -> bool:
        """Whether SGLang would compute this request's top-p on the whole distribution, and not on the top-k tokens.

        It does so on a GPU, unless `min_p` is set, in which case it applies the filters one after the other.
        """
        return self.top_k > 0 and self.top_p < 1 and not self.min_p


def _strings_only(value: Any) -> Any:
    if not all(isinstance(item, str | None) for item in (value if isinstance(value, list) else [value])):
        raise ValueError("must be a string, or a list with one per prompt")
    return value


_Salts = Annotated[Any, AfterValidator(_strings_only)]


class CacheFields(RequestModel):
    """The fields that keep requests from sharing the prefix cache.

    Each has one value for all prompts of a call, or a list with one per prompt.
    """

    cache_salt: _Salts = None
    extra_key: _Salts = None

    def salts(self, prompts: int) -> list[str]:
        """Return each prompt's `GenerationRequest.cache_salt`, which is short whatever the client has sent."""
        salts, keys = (_digests(value, prompts) for value in (self.cache_salt, self.extra_key))
        return [salt + key for salt, key in zip(salts, keys, strict=True)]


def _digests(value: Any, prompts: int) -> list[str]:
    is_per_prompt = isinstance(value, list) and len(value) == prompts
    return list(map(_digest, value)) if is_per_prompt else [_digest(value)] * prompts


def _digest(value: Any) -> str:
    return "" if value is None or value == "" else hashlib.blake2b(str(value).encode(), digest_size=16).hexdigest()


class EventStream(TimedStream):
    """Sends the items of `first` and of each group in `events` as server-sent events, followed by `[DONE]`.

    A failure after the first event is sent as an `error` event. The generator is always closed, but it must detect a
    disconnect itself.
    """

    media_type = "text/event-stream"

    def __init__(self, first: list[Any], events: AsyncGenerator[list[Any]], pacer: Pacer | None = None) -> None:
        headers = {"cache-control": "no-cache", "x-accel-buffering": "no"}
        super().__init__(self._encoded(first, events, pacer or Pacer()), events, SEND_TIMEOUT_S, headers=headers)

    @staticmethod
    async def _encoded(group: list[Any], events: AsyncGenerator[list[Any]], pacer: Pacer) -> AsyncGenerator[bytes]:
        def pieces(group: list[Any]) -> Iterator[bytes]:
            for item in group:
                yield b"data: "
                yield from json_pieces(item)
                yield b"\n\n"

        while True:
            async for chunk in pacer.chunks(pieces(group)):
                yield chunk
            try:
                group = await anext(events)
            except StopAsyncIteration:
                break
            except Exception as error:  # Every error must reach the client.
                group = [error_body(to_http_error(error))]
        yield b"data: [DONE]\n\n"
