"""The OpenAI API: `/v1/models`, `/v1/completions` and `/v1/chat/completions`, with token ids and versions for RL."""

from __future__ import annotations

import asyncio
import inspect
import json
import time
import uuid
import warnings
from itertools import accumulate
from typing import Any

from jinja2.exceptions import TemplateError
from pydantic import ConfigDict, Field
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.calls import Frontend, Sample
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.images import chat_images, is_image_part
from megatron_rollout.http.logprobs import top_rows
from megatron_rollout.http.protocol import JSONReply, RequestModel, SamplingFields, json_logprob, parse
from megatron_rollout.http.sglang import PromptFields, RoutingReplayFields, check_experts, meta_info
from megatron_rollout.http.tokenization import LONG_TEXT, Prompt, TokenText, is_token_ids, split_prompts
from megatron_rollout.http.tool_arguments import escape_surrogates, parameter_types
from megatron_rollout.http.tools import MessageReader, ends_in_reasoning
from megatron_rollout.types import PromptScoring

#: OpenAI's limit per token.
MAX_TOP_LOGPROBS = 20


class StreamOptions(RequestModel):
    """OpenAI's `stream_options`."""

    include_usage: bool = False


class _Body(SamplingFields):
    """The fields of both endpoints. `return_token_ids=false` omits the token ids and logprobs that we add for RL."""

    model: str | None = None
    stream: bool = False
    stream_options: StreamOptions = Field(default_factory=StreamOptions)
    response_format: dict[str, Any] | None = None
    return_token_ids: bool = True
    return_prompt_token_ids: bool = False
    lora_path: Any = None
    rid: str | list[str] | None = None


class CompletionRequest(_Body):
    """The body of `/v1/completions`. `prompt` is a text, token ids, or a list of those."""

    prompt: Any = None
    max_tokens: int = Field(16, ge=0)
    echo: bool = False
    logprobs: int | None = Field(None, ge=0)
    best_of: int | None = None
    add_special_tokens: bool = False


class Parameters(RequestModel):
    """The JSON schema of a tool's parameters."""

    model_config = ConfigDict(extra="allow")  # Keeps `$defs`.

    properties: dict[str, Any] = Field(default_factory=dict)


class Function(RequestModel):
    """The name and parameters of a tool."""

    name: str = Field(min_length=1)
    parameters: Parameters = Field(default_factory=Parameters)


class Tool(RequestModel):
    """One entry of a chat request's `tools`."""

    function: Function


class ChatRequest(_Body, RoutingReplayFields):
    """The body of `/v1/chat/completions`, with SGLang's extensions.

    `input_ids` replaces the rendered messages, `return_meta_info` adds SGLang's `meta_info` to each choice, and
    `separate_reasoning=false` leaves reasoning in the content.
    """

    messages: list[dict[str, Any]] = Field(default_factory=list)
    max_tokens: int | None = Field(None, ge=0)
    max_completion_tokens: int | None = Field(None, ge=0)
    logprobs: bool = False
    top_logprobs: int = Field(0, ge=0)
    tools: list[dict[str, Any]] | None = None
    tool_choice: Any = None
    reasoning_effort: str | None = None
    add_generation_prompt: bool = True
    continue_final_message: bool = False
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    input_ids: Any = None
    return_meta_info: bool = False
    separate_reasoning: bool = True


Body = CompletionRequest | ChatRequest


async def models(frontend: Frontend, request: Request) -> Response:
    """Handle `/v1/models` and `/v1/models/{model}`."""
    card = {
        "id": frontend.model_name,
        "object": "model",
        "created": frontend.started,
        "owned_by": "megatron",
        "root": frontend.client.spec.hf_checkpoint,
        "max_model_len": frontend.client.spec.engine.max_sequence_length,
    }
    wanted = request.path_params.get("model")
    if wanted is None:
        return JSONReply({"object": "list", "data": [card]})
    if wanted != frontend.model_name:
        problem = f"the model {wanted!r} does not exist; this server has {frontend.model_name!r}"
        raise RequestError(404, problem, "model")
    return JSONReply(card)


async def completions(frontend: Frontend, request: Request) -> Response:
    """Handle `/v1/completions`."""
    body = await frontend.body(request, CompletionRequest)
    if body.prompt is None:
        raise bad_field("prompt", "is required")
    prompts = split_prompts(body.prompt, "prompt")
    if body.stream and body.echo and body.logprobs is not None:
        raise bad_field("echo", "cannot be streamed together with logprobs")
    if body.best_of not in (None, body.n):
        raise bad_field("best_of", f"must be n ({body.n}): samples are not compared, got {body.best_of}")
    named = {"prompt" if len(prompts) == 1 else f"prompt[{i}]": prompt for i, prompt in enumerate(prompts)}
    return await _answer(frontend, request, body, named, body.max_tokens, body.logprobs or 0)


async def chat_completions(frontend: Frontend, request: Request) -> Response:
    """Handle `/v1/chat/completions`."""
    body = await frontend.body(request, ChatRequest)
    if body.top_logprobs and not body.logprobs:
        raise bad_field("top_logprobs", "needs logprobs to be true")
    if body.tool_choice not in (None, "auto", "none"):
        raise bad_field("tool_choice", "only auto and none are supported: output is not constrained")
    if body.input_ids is not None and not is_token_ids(body.input_ids):
        raise bad_field("input_ids", "must be a non-empty list of token ids")
    prompt = body.input_ids or await render_chat(frontend.tokens.tokenizer, body, frontend.settings.chat_template)
    limit = body.max_completion_tokens if body.max_completion_tokens is not None else body.max_tokens
    return await _answer(frontend, request, body, {"messages": prompt}, limit, body.top_logprobs)


async def _answer(
    frontend: Frontend, request: Request, body: Body, prompts: dict[str, Prompt], limit: int | None, top_logprobs: int
) -> Response:
    """Generate n choices per prompt, in prompt order. The keys of `prompts` name them in error messages."""
    if body.response_format is not None and body.response_format.get("type", "text") != "text":
        raise bad_field("response_format", "only text is supported")
    if len(prompts) * body.n > (most := frontend.max_samples_per_call):
        raise bad_field("n", f"{len(prompts)} prompts times n={body.n} are more than the {most} samples of one call")
    if top_logprobs > (most := min(MAX_TOP_LOGPROBS, frontend.client.architecture.vocab_size)):
        raise bad_field("top_logprobs", f"{top_logprobs} is more than {most}")
    tools: dict[str, dict[str, Any]] = {}
    if isinstance(body, ChatRequest):
        name, kind = "chatcmpl", "chat.completion.chunk" if body.stream else "chat.completion"
        scored = add_special_tokens = False
        if body.tools and body.tool_choice != "none":
            functions = [parse(Tool, tool, f"tools.{i}").function for i, tool in enumerate(body.tools)]
            tools = {function.name: parameter_types(dict(function.parameters)) for function in functions}
            body.skip_special_tokens = False  # Some formats use special tokens.
    else:
        name, kind = "cmpl", "text_completion"
        scored, add_special_tokens = body.echo and body.logprobs is not None, body.add_special_tokens
    call_id = f"{name}-{uuid.uuid4().hex}"
    # Any model name is accepted, because RL code sends its own.
    head = {"id": call_id, "object": kind, "created": int(time.time()), "model": body.model or frontend.model_name}
    samples: list[Sample] = []
    sources = chat_images(body.messages) if isinstance(body, ChatRequest) else []
    for position, (where, prompt) in enumerate(prompts.items()):
        ids = await frontend.prompt_ids(prompt, where, add_special_tokens)
        ids, images = await frontend.images.load(ids, sources, where)
        if isinstance(body, ChatRequest):
            check_experts(frontend, body, len(ids))
        name = f"{call_id}-{position}"
        frontend.add_samples(
            samples,
            name,
            ids,
            body,
            limit,
            top_logprobs=top_logprobs,
            prompt_logprobs=scored,
            scoring=PromptScoring(top_k=top_logprobs),
            images=images,
        )

    readers = [_reader(frontend, body, tools, sample) for sample in samples]

    def whole() -> dict[str, Any]:
        choices = [_choice(frontend, body, sample, readers[sample.index]) for sample in samples]
        versions = _versions(frontend, samples[-1])
        return {**head, "choices": choices, "usage": _usage(samples, body.n), **versions}

    def chunk(sample: Sample) -> dict[str, Any]:
        return {**head, "choices": [_choice(frontend, body, sample, readers[sample.index])]}

    def last_chunk() -> list[dict[str, Any]]:
        wanted = body.stream_options.include_usage
        return [{**head, "choices": [], "usage": _usage(samples, body.n)}] if wanted else []

    if body.stream:
        return await frontend.stream(request, call_id, samples, chunk, last_chunk)
    return await frontend.answer(request, call_id, samples, whole)


def _reader(frontend: Frontend, body: Body, tools: dict[str, dict[str, Any]], sample: Sample) -> MessageReader | None:
    """Return the parser for a chat response, or None if all of it is content."""
    if not isinstance(body, ChatRequest):
        return None
    thinking = None
    if body.separate_reasoning and frontend.settings.separate_reasoning:
        continues = body.continue_final_message and body.messages
        continued = plain_message(body.messages[-1], "messages")["content"] if continues else ""
        tail = sample.request.prompt_ids[-(len(continued.encode()) + 16) :]  # A token has at least one byte.
        thinking = ends_in_reasoning(frontend.tokens.decode(tail, skip_special_tokens=False), continued)
    if not tools and thinking is None:
        return None
    return MessageReader(tools, thinking=thinking, parser=frontend.settings.tool_call_parser)


def _choice(frontend: Frontend, body: Body, sample: Sample, reader: MessageReader | None) -> dict[str, Any]:
    """Format the unsent part of a sample. The text is cut at the stop, but ids and logprobs cover every token."""
    choice: dict[str, Any] = {"index": sample.index, "finish_reason": None, "logprobs": None}
    if isinstance(body, ChatRequest):
        choice |= _message(frontend, body, sample, reader)
    else:
        choice |= _completion(frontend.tokens, body, sample)
    if not sample.begun and (body.return_token_ids or body.return_prompt_token_ids):
        choice["prompt_token_ids"] = sample.request.prompt_ids
    if body.return_token_ids:
        choice["generation_token_ids"] = sample.ids[sample.sent_tokens :]
        choice["generation_log_probs"] = sample.logprobs[sample.sent_tokens :]
        if "return_token_ids" in body.model_fields_set:  # SGLang's name for them.
            choice["token_ids"] = choice["generation_token_ids"]
    if sample.output is not None:
        called = reader is not None and reader.calls and sample.output.finish_reason == "stop"
        choice["finish_reason"] = "tool_calls" if called else sample.output.finish_reason
        choice["matched_stop"] = sample.output.matched_stop
        choice |= _versions(frontend, sample)
    return choice


def _message(frontend: Frontend, body: ChatRequest, sample: Sample, reader: MessageReader | None) -> dict[str, Any]:
    tokens, start = frontend.tokens, sample.sent_tokens

    def entry(token: int, logprob: float | None) -> dict[str, Any]:
        data = list(tokens.utf8(token))
        return {"token": tokens.text(token), "token_id": token, "logprob": logprob, "bytes": data}

    text = sample.text[sample.sent_characters :]
    reason = None if sample.output is None else sample.output.finish_reason
    message = {"content": text} if reader is None else reader.read(text, reason is not None, truncated=reason != "stop")
    if not sample.begun:
        message["role"] = "assistant"
    choice: dict[str, Any] = {"delta" if body.stream else "message": message}
    if body.logprobs and (start < len(sample.ids) or not body.stream):
        tops = sample.tops[start:] or [[]] * len(sample.ids)
        content = [
            {**entry(token, logprob), "top_logprobs": [entry(*other) for other in top]}
            for token, logprob, top in zip(sample.ids[start:], sample.logprobs[start:], tops, strict=False)
        ]
        choice["logprobs"] = {"content": content, "refusal": None}
    if (body.return_meta_info or body.return_routed_experts) and sample.output is not None:
        asked = PromptFields(
            return_logprob=True,
            return_text_in_logprobs=True,
            top_logprobs_num=body.top_logprobs,
            **body.model_dump(include=set(RoutingReplayFields.model_fields)),
        )
        choice["meta_info"] = meta_info(frontend, sample, asked)
    return choice


def _completion(tokens: TokenText, body: CompletionRequest, sample: Sample) -> dict[str, Any]:
    prompt_ids, start, offset = sample.request.prompt_ids, sample.sent_tokens, sample.sent_characters
    echo = tokens.decode(prompt_ids, body.skip_special_tokens) if body.echo and not sample.begun else ""
    choice: dict[str, Any] = {"text": echo + sample.text[offset:]}
    if body.logprobs is None or (body.stream and start == len(sample.ids)):
        return choice
    ids, logprobs = sample.ids[start:], sample.logprobs[start:]
    tops: list[Any] = sample.tops[start:]
    if body.echo and sample.output is not None:  # Without streaming, prompt and response share one logprobs table.
        ids = [*prompt_ids, *ids]
        logprobs = [*map(json_logprob, sample.output.prompt_logprobs or [None] * len(prompt_ids)), *logprobs]
        tops = [(), *top_rows(sample.output, body.logprobs), *tops] if body.logprobs else []
    texts = [tokens.text(token) for token in ids]
    tables = [
        None if logprob is None else {**{tokens.text(other): value for other, value in top}, text: logprob}
        for text, logprob, top in zip(texts, logprobs, tops, strict=False)
    ]
    choice["logprobs"] = {
        "tokens": texts,
        "token_logprobs": logprobs,
        "top_logprobs": tables or None,
        "text_offset": list(accumulate(map(len, texts[:-1]), initial=offset)) if texts else [],
    }
    return choice


def _usage(samples: list[Sample], n: int) -> dict[str, Any]:
    """Return the token usage of a call. A prompt that is sampled `n` times counts once."""
    firsts = samples[::n]
    prompt_tokens = sum(len(sample.request.prompt_ids) for sample in firsts)
    completion_tokens = sum(len(sample.ids) for sample in samples)
    cached = sum(sample.output.cached_tokens for sample in firsts if sample.output is not None)
    return {
        "prompt_tokens": prompt_tokens,
        "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
        "prompt_tokens_details": {"cached_tokens": cached},
    }


def _versions(frontend: Frontend, sample: Sample) -> dict[str, Any]:
    """Return the weight version of the last token and the spans of all versions."""
    spans = () if sample.output is None else sample.output.weight_versions
    return {"weight_version": frontend.version_of(sample), "weight_versions": spans}


async def render_chat(tokenizer: Any, body: ChatRequest, template: str | None = None) -> str:
    """Render the messages with `template` or the tokenizer's own. Raises RequestError 400 if that fails."""
    if not body.messages:
        raise bad_field("messages", "is required")
    if tokenizer is None or not (template or getattr(tokenizer, "chat_template", None)):
        raise bad_field("messages", "this model's tokenizer has no chat template; use /v1/completions")
    # This is only a warning, because the messages themselves may describe the tools.
    if body.tools and "tools" not in str(template or tokenizer.chat_template):
        warnings.warn("the chat template does not show `tools` to the model; see --chat-template", stacklevel=1)
    # Only template variables may be set. The method's own arguments, such as padding, could exhaust the memory.
    own = {"messages", *inspect.signature(tokenizer.apply_chat_template).parameters} - {"documents"}
    if reserved := sorted(own & body.chat_template_kwargs.keys()):
        raise bad_field("chat_template_kwargs", f"{', '.join(reserved)} may not be set")
    try:
        plain = [_template_message(message, f"messages.{position}") for position, message in enumerate(body.messages)]
    except ValueError as error:
        raise RequestError(400, str(error), str(error).partition(":")[0]) from None

    variables: dict[str, Any] = {"reasoning_effort": body.reasoning_effort} if body.reasoning_effort else {}
    if body.reasoning_effort == "none":  # Chat templates use two names for the thinking switch.
        variables.update(enable_thinking=False, thinking=False)

    def render() -> str:
        try:
            return apply(plain)
        except TypeError:  # DeepSeek's templates need the arguments as JSON text.
            return apply([sent | {"content": made["content"]} for sent, made in zip(body.messages, plain, strict=True)])

    def apply(messages: list[dict[str, Any]]) -> str:
        return tokenizer.apply_chat_template(
            messages,
            chat_template=template,
            tools=None if body.tool_choice == "none" else body.tools,
            add_generation_prompt=body.add_generation_prompt and not body.continue_final_message,
            continue_final_message=body.continue_final_message,
            tokenize=False,
            **variables | body.chat_template_kwargs,
        )

    try:
        long = sum(len(message["content"]) for message in plain) > LONG_TEXT
        return escape_surrogates(await asyncio.to_thread(render) if long else render())
    except (TemplateError, ValueError, TypeError, KeyError) as error:
        raise bad_field("messages", f"the chat template rejected them: {error}") from error


def _template_message(message: dict[str, Any], where: str) -> dict[str, Any]:
    """Like `plain_message`, but content with images stays a list of parts, from which the template makes placeholders."""
    if not chat_images([message]):
        return plain_message(message, where)
    parts = [
        {"type": "image"} if is_image_part(part) else {"type": "text", "text": _part_text(part, f"{where}.content.{i}")}
        for i, part in enumerate(message["content"])
    ]
    return plain_message(message | {"content": ""}, where) | {"content": parts}


def plain_message(message: dict[str, Any], where: str) -> dict[str, Any]:
    """Normalize a message for chat templates: string content and decoded call arguments. Raises ValueError."""
    if not isinstance(message.get("role"), str):
        raise ValueError(f"{where}.role: is required")
    content = message.get("content")
    if content is None:
        content = ""
    elif isinstance(content, list):
        content = "".join(_part_text(part, f"{where}.content.{i}") for i, part in enumerate(content))
    elif not isinstance(content, str):
        raise ValueError(f"{where}.content: must be a string or a list of parts, got {short_repr(content)}")
    plain = {**message, "content": content}
    if isinstance(calls := message.get("tool_calls"), list):
        plain["tool_calls"] = [_parsed_call(call, f"{where}.tool_calls.{i}") for i, call in enumerate(calls)]
    return plain


def _part_text(part: Any, where: str) -> str:
    kind = part.get("type") if isinstance(part, dict) else None
    if kind == "text" and isinstance(part.get("text"), str):
        return part["text"]
    if isinstance(kind, str) and kind != "text":
        raise ValueError(f"{where}: {kind} parts are not supported here")
    raise ValueError(f"{where}: must be a text part, got {short_repr(part)}")


def _parsed_call(call: Any, where: str) -> dict[str, Any]:
    """Decode the arguments of a tool call, which clients send back as JSON text."""
    function = call.get("function") if isinstance(call, dict) else None
    if not isinstance(function, dict):
        raise ValueError(f"{where}.function: must be an object, got {short_repr(function)}")
    arguments = function.get("arguments")
    if isinstance(arguments, str):
        try:
            arguments = json.loads(arguments or "{}")
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{where}.function.arguments: not valid JSON: {error}") from None
    return {**call, "function": {**function, "arguments": {} if arguments is None else arguments}}
