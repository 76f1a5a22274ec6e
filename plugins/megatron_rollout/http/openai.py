"""The OpenAI API: `/v1/models`, `/v1/completions` and `/v1/chat/completions`, with token ids and versions for RL."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from itertools import repeat
from typing import Any, Literal

from pydantic import AliasChoices, ConfigDict, Field, field_validator, model_validator
from starlette.requests import Request
from starlette.responses import Response

from megatron_rollout.http.call_size import CallSize
from megatron_rollout.http.calls import Frontend, Sample
from megatron_rollout.http.chat.harmony import message_reader
from megatron_rollout.http.chat.sglang_rules import with_last_turn_of_user
from megatron_rollout.http.chat.template import (
    TemplateFields,
    continued_text,
    plain_message,
    render_chat,
    template_traits,
)
from megatron_rollout.http.chat.tool_arguments import parameter_types
from megatron_rollout.http.chat.tool_formats import Tools
from megatron_rollout.http.chat.tools import MessageReader, ends_in_reasoning
from megatron_rollout.http.completion_logprobs import completion_logprobs
from megatron_rollout.http.encoding import Rows
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.images import chat_images
from megatron_rollout.http.limits import MAX_CHAT_ITEMS, check_chat_size
from megatron_rollout.http.logprobs import SamplerFields
from megatron_rollout.http.protocol import (
    CacheFields,
    JSONReply,
    RequestIds,
    RequestModel,
    SamplingFields,
    ThinkingBudget,
    parse,
)
from megatron_rollout.http.sglang import (
    PromptFields,
    RoutingReplayFields,
    check_experts,
    lazy_meta_info,
    routed_experts_field,
    sampler_outputs,
)
from megatron_rollout.http.structured import Constraint, ResponseFormat, StructuredOutputs
from megatron_rollout.http.tokenization import Prompt, TokenText, encode, in_turns, is_token_ids, split_prompts
from megatron_rollout.reasoning_tags import HARMONY
from megatron_rollout.types import PromptImage, PromptScoring

#: OpenAI's limit per token.
MAX_TOP_LOGPROBS = 20
_BASE64_OF = {
    "return_flat_raw_top_logprobs_b64": "return_flat_raw_output_top_logprobs",
    "return_flat_raw_sampling_mask_b64": "return_flat_raw_sampling_mask",
}
_MAX_TOKENS = AliasChoices("max_tokens", "max_new_tokens")


class StreamOptions(RequestModel):
    include_usage: bool = False


class _Body(SamplingFields, CacheFields):
    """The request fields that `/v1/completions` and `/v1/chat/completions` share.

    `return_token_ids=false` omits the token ids and logprobs that we add to replies for RL.
    """

    asks_for_output = True

    model: str | None = None
    stream: bool = False
    stream_options: StreamOptions = Field(default_factory=StreamOptions)
    response_format: ResponseFormat | None = None
    structured_outputs: StructuredOutputs | None = None
    guided_choice: list[str] | None = None
    thinking_token_budget: ThinkingBudget = -1
    add_special_tokens: bool = False
    return_token_ids: bool = True
    return_prompt_token_ids: bool = False
    lora_path: Any = None
    rid: RequestIds = None

    @field_validator("stop")
    @classmethod
    def _without_empty_stops(cls, stop: list[str]) -> list[str]:
        return list(filter(None, stop))

    @model_validator(mode="before")
    @classmethod
    def _with_sampling_params(cls, data: Any) -> Any:
        """Use a nested `sampling_params`, as clients of `/generate` send it, to fill in the fields that the body lacks."""
        if not isinstance(data, dict) or not isinstance(nested := data.get("sampling_params"), dict):
            return data
        return nested | {name: value for name, value in data.items() if value is not None}


class CompletionRequest(_Body):
    """The body of `/v1/completions`. `prompt` is a text, token ids, or a list of those."""

    prompt: Any = None
    max_tokens: int = Field(16, ge=0, validation_alias=_MAX_TOKENS)
    echo: bool = False
    logprobs: int | None = Field(None, ge=0)
    best_of: int | None = None


class Parameters(RequestModel):
    """The JSON schema of a tool's parameters."""

    model_config = ConfigDict(extra="allow")  # Keeps `$defs`.

    properties: dict[str, Any] = Field(default_factory=dict)


class Function(RequestModel):
    name: str = Field(min_length=1)
    parameters: Parameters = Field(default_factory=Parameters)


class Tool(RequestModel):
    function: Function


class AllowedTools(RequestModel):
    """`tool_choice.allowed_tools`, which selects some of the request's tools."""

    mode: Literal["auto", "required"]
    tools: list[Tool] = Field(max_length=MAX_CHAT_ITEMS)


class ChatRequest(TemplateFields, _Body, RoutingReplayFields, SamplerFields):
    """The body of `/v1/chat/completions`, with SGLang's extensions.

    `input_ids` replaces the rendered messages, `return_meta_info` adds SGLang's `meta_info` to each choice, and
    `separate_reasoning=false` leaves reasoning in the content.
    """

    max_tokens: int | None = Field(None, ge=0, validation_alias=_MAX_TOKENS)
    max_completion_tokens: int | None = Field(None, ge=0)
    logprobs: bool = False
    top_logprobs: int = Field(0, ge=0)
    parallel_tool_calls: bool = True
    function_call: Literal["none", "auto"] = "none"  # It chooses among `functions`, which must be empty.
    mm_processor_kwargs: Any = None
    input_ids: Any = None
    return_meta_info: bool = False
    separate_reasoning: bool = True
    return_flat_raw_sampling_mask_b64: bool = True
    return_flat_raw_top_logprobs_b64: bool = True


Body = CompletionRequest | ChatRequest


async def models(frontend: Frontend, request: Request) -> Response:
    card = {
        "id": frontend.model_name,
        "object": "model",
        "created": frontend.started,
        "owned_by": "megatron",
        "root": frontend.client.spec.hf_checkpoint,
        "max_model_len": min(frontend.client.spec.engine.max_sequence_length, frontend.client.max_request_tokens),
    }
    requested_model = request.path_params.get("model")
    if requested_model is None:
        return JSONReply({"object": "list", "data": [card]})
    if requested_model != frontend.model_name:
        problem = f"the model {requested_model!r} does not exist; this server has {frontend.model_name!r}"
        raise RequestError(404, problem, "model")
    return JSONReply(card)


def _check_samples(frontend: Frontend, prompts: int, n: int) -> None:
    if prompts * n > (maximum := frontend.max_samples_per_call):
        raise bad_field("n", f"{prompts} prompts times n={n} are more than the {maximum} samples of one call")


async def completions(frontend: Frontend, request: Request) -> Response:
    body = await frontend.body(request, CompletionRequest)
    if body.prompt is None:
        raise bad_field("prompt", "is required")
    prompts = await split_prompts(body.prompt, "prompt")
    if body.stream and body.echo and body.logprobs is not None:
        raise bad_field("echo", "cannot be streamed together with logprobs")
    if body.best_of not in (None, body.n):
        raise bad_field("best_of", f"must be n ({body.n}), since samples are not ranked; got {body.best_of}")
    _check_samples(frontend, len(prompts), body.n)
    named = {"prompt" if len(prompts) == 1 else f"prompt[{i}]": prompt for i, prompt in enumerate(prompts)}
    return await _answer(frontend, request, body, named, body.max_tokens, body.logprobs or 0)


def parse_chat(frontend: Frontend, fields: dict[str, Any]) -> ChatRequest:
    """Validate the body of a chat. Raises RequestError 400."""
    check_chat_size(fields, frontend.client.spec.engine.max_sequence_length)
    body = parse(ChatRequest, fields)
    if isinstance(body.tool_choice, dict) and body.tool_choice.get("type") == "allowed_tools":
        allowed = parse(AllowedTools, body.tool_choice.get("allowed_tools", {}), "tool_choice.allowed_tools")
        tools = {parse(Tool, tool, f"tools.{i}").function.name: tool for i, tool in enumerate(body.tools or ())}
        names = {tool.function.name for tool in allowed.tools}
        if unknown := names - tools.keys():
            raise bad_field("tool_choice", f"{short_repr(min(unknown))} is not among the tools")
        body.tools, body.tool_choice = [tool for name, tool in tools.items() if name in names] or None, allowed.mode
    return body


async def chat_completions(frontend: Frontend, request: Request) -> Response:
    body = parse_chat(frontend, await frontend.json(request))
    _check_samples(frontend, 1, body.n)
    if body.top_logprobs and not body.logprobs:
        raise bad_field("top_logprobs", "needs logprobs to be true")
    if body.return_flat_raw_output_top_logprobs and not body.top_logprobs:
        raise bad_field("return_flat_raw_output_top_logprobs", "needs top_logprobs")
    for encoding, field in _BASE64_OF.items():
        if encoding in body.model_fields_set and getattr(body, encoding) and not getattr(body, field):
            raise bad_field(encoding, f"needs {field}")
    if chat_images(body.messages):
        await frontend.images.check("messages")  # A template for text would fail on them with an obscure error.
    if body.input_ids is not None and not is_token_ids(body.input_ids):
        raise bad_field("input_ids", "must be a non-empty list of token ids")
    prompt = body.input_ids or await chat_ids(frontend, body, frontend.client.spec.engine.max_sequence_length)
    limit = body.max_completion_tokens if body.max_completion_tokens is not None else body.max_tokens
    return await _answer(frontend, request, body, {"messages": prompt}, limit, body.top_logprobs)


async def chat_ids(frontend: Frontend, body: ChatRequest, limit: int, *, is_context: bool = True) -> list[int]:
    """Render a chat with its template and tokenize it. `limit` and `is_context` are passed to `encode`."""
    settings, tokenizer, answer_prefix = frontend.settings, frontend.tokens.tokenizer, ""
    template, parser, as_sglang = settings.chat_template, settings.tool_call_parser, settings.openai_as_sglang
    if as_sglang and body.messages:
        body, answer_prefix = _with_sglangs_ending(body, template or getattr(tokenizer, "chat_template", ""))
    prompt = await render_chat(
        tokenizer, body, template, tags=frontend.tokens.reasoning, parser=parser, as_sglang=as_sglang
    )
    ids = await encode(tokenizer, prompt, limit, "messages", body.add_special_tokens, is_context=is_context)
    if answer_prefix:
        ids = ids + await encode(tokenizer, answer_prefix, limit, "messages", is_context=is_context)
    return ids


def _with_sglangs_ending(body: ChatRequest, template: object) -> tuple[ChatRequest, str]:
    """Handle a chat's final assistant message as SGLang does. Return the chat to render, and the text to append.

    A message that is to be continued is appended after the generation prompt, where the model would have written it. A
    template may render a finished message differently: Qwen3's adds an empty reasoning block.
    """
    *earlier, last = body.messages
    body.continue_final_message &= last.get("role") == "assistant"
    if body.continue_final_message and earlier and not chat_images([last]):
        changes = dict(messages=earlier, continue_final_message=False, add_generation_prompt=True)
        return body.model_copy(update=changes), continued_text(last, f"messages.{len(earlier)}")
    if body.add_generation_prompt and not body.continue_final_message:
        return body.model_copy(update={"messages": with_last_turn_of_user(body.messages, str(template))}), ""
    return body, ""


async def _read_prompts(
    frontend: Frontend, body: Body, prompts: dict[str, Prompt], limit: int | None, top_logprobs: int, *, scores: bool
) -> list[tuple[list[int], tuple[PromptImage, ...]]]:
    """Return the token ids and the images of each prompt. Raises RequestError 400 as soon as the call is too large."""
    size = CallSize(frontend.max_call_bytes)
    loaded_prompts = []
    async for where, prompt in in_turns(prompts.items()):
        ids = await frontend.prompt_ids(prompt, where, body.add_special_tokens)
        images: tuple[PromptImage, ...] = ()
        if isinstance(body, ChatRequest):
            ids, images = await frontend.images.load(ids, chat_images(body.messages), where, body.mm_processor_kwargs)
        budget = frontend.token_budget(len(ids), limit)
        size.add(body, len(ids), budget, images, top_k=top_logprobs, scored=len(ids) - 1 if scores else 0)
        loaded_prompts.append((ids, images))
    return loaded_prompts


async def _answer(
    frontend: Frontend, request: Request, body: Body, prompts: dict[str, Prompt], limit: int | None, top_logprobs: int
) -> Response:
    """Generate n choices per prompt, in prompt order. The keys of `prompts` name them in error messages."""
    request.state.call.read_model(body.model or "", frontend.model_name)
    constraint = Constraint(body, body.response_format, body.structured_outputs, body.guided_choice)
    vocabulary = frontend.client.architecture.vocab_size
    flat = isinstance(body, ChatRequest) and body.return_flat_raw_output_top_logprobs
    if top_logprobs > (maximum := vocabulary if flat else min(MAX_TOP_LOGPROBS, vocabulary)):
        raise bad_field("top_logprobs", f"{top_logprobs} is more than {maximum}")
    schemas: dict[str, dict[str, Any]] = {}
    budget = body.thinking_token_budget
    options: dict[str, Any] = {"top_logprobs": top_logprobs}
    scoring = None
    options["top_p_first"] = frontend.settings.openai_as_sglang and body.sglang_applies_top_p_first
    options["logprobs_in_nucleus"] = frontend.settings.logprobs_in_nucleus
    if isinstance(body, ChatRequest):
        name, kind = "chatcmpl", "chat.completion.chunk" if body.stream else "chat.completion"
        if body.tools and body.tool_choice != "none":
            functions = [parse(Tool, tool, f"tools.{i}").function for i, tool in enumerate(body.tools)]
            schemas = {function.name: dict(function.parameters) for function in functions}
            body.skip_special_tokens = False  # Some formats use special tokens.
        constraint.allow_tools(frontend, schemas, body.tool_choice, body.parallel_tool_calls)
        budget = budget if budget >= 0 else max(body.thinking.budget, body.reasoning.budget)
    else:
        name, kind = "cmpl", "text_completion"
        if body.echo and body.logprobs is not None:
            scoring = PromptScoring(top_k=top_logprobs, use_temperature=frontend.settings.scale_prompt_logprobs)
    call_id = f"{name}-{uuid.uuid4().hex}"
    # Any name of the base model is accepted, because RL code sends its own.
    head = {"id": call_id, "object": kind, "created": int(time.time()), "model": body.model or frontend.model_name}
    loaded_prompts = await _read_prompts(frontend, body, prompts, limit, top_logprobs, scores=scoring is not None)
    samples: list[Sample] = []
    thinking, salts = None, body.salts(len(prompts))
    async for position, (ids, images) in in_turns(enumerate(loaded_prompts)):
        if isinstance(body, ChatRequest):  # It has only one prompt.
            check_experts(frontend, body, len(ids))
            options.update(sampler_outputs(body, body), images=images)
            thinking = _starts_in_reasoning(frontend, body, ids)
            if frontend.tokens.hides_reasoning_tags:  # We or the client split the response at these tags.
                body.skip_special_tokens = False
        grammar = await constraint.compiled(frontend, ids, budget, reasons=thinking is not None, thinking=thinking)
        options["cache_salt"] = salts[position]
        frontend.add_samples(samples, f"{call_id}-{position}", ids, body, limit, scoring=scoring, **options, **grammar)

    tools = {name: parameter_types(schema) for name, schema in schemas.items()}
    new_reader = _readers(frontend, body, tools, thinking, constraint.enforces_calls)
    readers = [new_reader() for _ in samples]

    def whole() -> dict[str, Any]:
        choices = Rows(_choice(frontend, body, sample, readers[sample.index]) for sample in samples)
        versions = _versions(frontend, samples[-1])
        return {**head, "choices": choices, "usage": _usage(samples, body.n), **versions, **_sglext(body, samples)}

    def chunk(sample: Sample) -> dict[str, Any]:
        return {**head, "choices": [_choice(frontend, body, sample, readers[sample.index])]}

    def last_chunk() -> list[dict[str, Any]]:
        usage = {"usage": _usage(samples, body.n)} if body.stream_options.include_usage else {}
        return [{**head, "choices": [], **fields} for fields in (_sglext(body, samples), usage) if fields]

    if body.stream:
        return await frontend.stream(request, call_id, samples, chunk, last_chunk)
    return await frontend.answer(request, call_id, samples, whole)


def _starts_in_reasoning(frontend: Frontend, body: ChatRequest, ids: list[int]) -> bool | None:
    """Return whether the prompt ends inside reasoning, or None if reasoning stays in the content."""
    tokens = frontend.tokens
    is_separate = body.separate_reasoning and frontend.settings.separate_reasoning
    if not is_separate and tokens.reasoning is not HARMONY:  # gpt-oss's messages make no sense as one text.
        return None
    if body.input_ids and tokens.ends_in_thought(ids):
        return True
    continues = body.continue_final_message and body.messages
    continued = plain_message(body.messages[-1], "messages")["content"] if continues else ""
    tail = ids[-(len(continued.encode()) + 16) :]  # A token has at least one byte.
    return ends_in_reasoning(tokens.decode(tail, skip_special_tokens=False), continued, tokens.reasoning)


def _readers(
    frontend: Frontend, body: Body, tools: Tools, thinking: bool | None, enforced: bool
) -> Callable[[], MessageReader | None]:
    """Return a function that makes the parser for one chat response, or None if all of it is content."""
    if not isinstance(body, ChatRequest) or (not tools and thinking is None):
        return lambda: None
    settings, tags, prefix = frontend.settings, frontend.tokens.reasoning, ""
    if settings.inline_reasoning:
        thinking, prefix = None, tags.opening if thinking and not body.continue_final_message else ""
    parser, parallel = settings.tool_call_parser, body.parallel_tool_calls
    is_rendered = tools and not body.input_ids
    gap = template_traits(frontend.tokens.tokenizer, body, settings.chat_template).gap if is_rendered else None
    return lambda: message_reader(
        tools, thinking=thinking, parser=parser, parallel=parallel, tags=tags, prefix=prefix, enforced=enforced, gap=gap
    )


def _choice(frontend: Frontend, body: Body, sample: Sample, reader: MessageReader | None) -> dict[str, Any]:
    """Build an OpenAI `choice` from the part of a sample that has not been sent yet.

    The text is cut at the stop string or token, but the ids and logprobs cover every token.
    """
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
        if "return_token_ids" in body.model_fields_set:  # These are vLLM's and SGLang's names for them.
            choice["token_ids"] = choice["generation_token_ids"]
            if isinstance(body, ChatRequest):
                choice["response_token_ids"] = choice["generation_token_ids"]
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
        is_nested = body.top_logprobs and not body.return_flat_raw_output_top_logprobs
        tops = sample.top_pairs(start) if is_nested else repeat(())
        content = Rows(
            {**entry(token, logprob), "top_logprobs": [entry(*candidate) for candidate in top]}
            for token, logprob, top in zip(sample.ids[start:], sample.logprobs[start:], tops, strict=False)
        )
        choice["logprobs"] = {"content": content, "refusal": None}
    if _wants_meta_info(body) and sample.output is not None:
        asked = PromptFields(
            return_logprob=True,
            return_text_in_logprobs=True,
            top_logprobs_num=body.top_logprobs,
            require_reasoning=bool(message.get("reasoning_content")),
            **body.model_dump(include={*RoutingReplayFields.model_fields, *SamplerFields.model_fields}),
        )
        choice["meta_info"] = lazy_meta_info(frontend, sample, asked)
    return choice


def _wants_meta_info(body: ChatRequest) -> bool:
    sampler = body.wants_mask or body.sampling_logprobs_mode or body.return_flat_raw_output_top_logprobs
    return bool(body.return_meta_info or body.return_routed_experts or body.return_indexer_topk or sampler)


def _completion(tokens: TokenText, body: CompletionRequest, sample: Sample) -> dict[str, Any]:
    has_echo = body.echo and not sample.begun
    echo = tokens.decode(sample.request.prompt_ids, body.skip_special_tokens) if has_echo else None
    choice: dict[str, Any] = {"text": (echo or "") + sample.text[sample.sent_characters :]}
    if body.logprobs is not None and not (body.stream and sample.sent_tokens == len(sample.ids)):
        choice["logprobs"] = completion_logprobs(tokens, sample, body.logprobs, echo)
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
    """Return a reply's weight version fields: the sample's latest version, and which version generated which tokens."""
    shown = frontend.client.versions.number_or_label
    spans = [(start, shown(version)) for start, version in (sample.output.weight_versions if sample.output else ())]
    versions = {"weight_version": shown(frontend.version_of(sample)), "weight_versions": spans}
    oldest = None if sample.output is None else sample.output.cache_version
    return versions if oldest is None else versions | {"cache_weight_version": shown(oldest)}


def _sglext(body: Body, samples: list[Sample]) -> dict[str, Any]:
    """Return the field in which SGLang sends the first choice's routed experts, unless the chat asks for `meta_info`."""
    if not isinstance(body, ChatRequest) or not body.return_routed_experts or body.return_meta_info:
        return {}
    output = samples[0].output
    return {} if output is None or output.routed_experts is None else {"sglext": routed_experts_field(output, body)}
