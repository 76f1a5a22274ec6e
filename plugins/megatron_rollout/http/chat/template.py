"""Renders a chat with its template, and makes sure that the template has left no message out."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import json
import logging
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from pydantic import AliasChoices, Field, model_validator

from megatron_rollout.http.chat.history import TEMPLATE_ERRORS, Messages, Traits, adapt_history, probe_template
from megatron_rollout.http.chat.layouts import taught_layouts
from megatron_rollout.http.chat.sglang_rules import text_parts, with_joined_parts
from megatron_rollout.http.chat.tool_arguments import escape_surrogates
from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.images import chat_images, is_image_part
from megatron_rollout.http.protocol import RequestModel
from megatron_rollout.http.tokenization import LONG_TEXT
from megatron_rollout.reasoning_tags import THINK, ReasoningTags

logger = logging.getLogger(__name__)

#: A text with fewer characters may occur in a prompt by chance.
_DISTINCT = 32
#: A chat with more messages is rendered in a thread, even if they are short.
_MANY_MESSAGES = 512


class _Thinking(RequestModel):
    """A chat's `thinking` or `reasoning` object, as various clients send it."""

    type: str | None = None
    enabled: bool | None = None
    effort: str | None = None
    budget: int = Field(-1, ge=-1, validation_alias=AliasChoices("budget_tokens", "max_tokens"))

    @model_validator(mode="before")
    @classmethod
    def _from_switch(cls, data: Any) -> Any:
        return {"enabled": data} if isinstance(data, bool) else data


class TemplateFields(RequestModel):
    """The fields of a chat request that its template reads."""

    messages: list[dict[str, Any]] = Field(default_factory=list)
    tools: list[dict[str, Any]] | None = None
    tool_choice: Any = None
    reasoning_effort: str | None = None
    enable_thinking: bool | None = None
    thinking: _Thinking = _Thinking.model_validate({})
    reasoning: _Thinking = _Thinking.model_validate({})
    documents: list[dict[str, Any]] | None = None
    add_generation_prompt: bool = True
    continue_final_message: bool = False
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)


async def render_chat(
    tokenizer: Any,
    body: TemplateFields,
    template: str | None = None,
    *,
    tags: ReasoningTags = THINK,
    parser: str = "auto",
    as_sglang: bool = False,
) -> str:
    """Render the messages with `template` or the tokenizer's own. Raises RequestError 400 if that fails.

    `tags` and `parser` say how the model writes reasoning and calls. `as_sglang` joins text parts as SGLang does.
    """
    if not body.messages:
        raise bad_field("messages", "is required")
    if tokenizer is None or not (template or getattr(tokenizer, "chat_template", None)):
        raise bad_field("messages", "this model's tokenizer has no chat template; use /v1/completions")
    source = str(template or tokenizer.chat_template)
    if body.tools and "tools" not in source:
        _warn_of_hidden_tools(source)
    # Only template variables may be set. The method's own arguments, such as padding, could exhaust the memory.
    method_arguments = {"messages", *inspect.signature(tokenizer.apply_chat_template).parameters} - {"documents"}
    if reserved := sorted(method_arguments & body.chat_template_kwargs.keys()):
        raise bad_field("chat_template_kwargs", f"{', '.join(reserved)} may not be set")
    input_messages = with_joined_parts(body.messages, tokenizer, template) if as_sglang else body.messages
    try:
        plain = [
            _template_message(message, f"messages.{position}", as_sglang)
            for position, message in enumerate(input_messages)
        ]
    except ValueError as error:
        raise RequestError(400, str(error), str(error).partition(":")[0]) from None
    if "developer" not in source:  # OpenAI's clients send this role in place of "system".
        plain = [message | {"role": "system"} if message["role"] == "developer" else message for message in plain]

    variables = _variables(body)

    def apply(messages: Messages) -> str:
        return tokenizer.apply_chat_template(
            messages,
            chat_template=template,
            tools=None if body.tool_choice == "none" else body.tools,
            add_generation_prompt=body.add_generation_prompt and not body.continue_final_message,
            continue_final_message=body.continue_final_message,
            tokenize=False,
            **variables,
        )

    def adapted(**known: Any) -> Messages:
        if not any(message["role"] == "assistant" for message in plain):
            return plain
        traits = replace(template_traits(tokenizer, body, template), **known)
        done = len(plain) - body.continue_final_message
        return adapt_history(plain[:done], traits, tags, taught_layouts(parser, source)[0]) + plain[done:]

    def render() -> str:
        try:
            prompt = apply(messages := adapted())
        except TypeError:  # The probe may have failed for another reason than the form of the arguments.
            prompt = apply(messages := adapted(arguments="text"))
        _check_all_shown(messages, prompt, apply)
        return prompt

    try:
        is_long = len(plain) > _MANY_MESSAGES or sum(len(str(message["content"])) for message in plain) > LONG_TEXT
        return escape_surrogates(await asyncio.to_thread(render) if is_long else render())
    except TEMPLATE_ERRORS as error:
        raise bad_field("messages", f"the chat template rejected them: {error}") from error


def template_traits(tokenizer: Any, body: TemplateFields, template: str | None) -> Traits:
    """Return how `template`, or the tokenizer's own, renders earlier messages with this request's tools and switches."""
    variables = _variables(body)
    switches = tuple((name, bool(variables[name])) for name in ("enable_thinking", "thinking") if name in variables)
    has_tools = bool(body.tools) and body.tool_choice != "none"
    return probe_template(tokenizer, template, str(template or tokenizer.chat_template), has_tools, switches)


@functools.cache
def _warn_of_hidden_tools(template: str) -> None:
    """Warn once that a chat template ignores `tools`. It is no error, because the messages may describe the tools."""
    logger.warning("the chat template does not show `tools` to the model; see --chat-template")


def _variables(body: TemplateFields) -> dict[str, Any]:
    """Return the chat template's variables for a request, such as `enable_thinking` and `reasoning_effort`.

    Clients have several ways to turn thinking on or off, and templates have two names for that switch.
    """
    variables: dict[str, Any] = {"documents": body.documents} if body.documents else {}
    if effort := body.thinking.effort or body.reasoning.effort or body.reasoning_effort:
        variables["reasoning_effort"] = effort
    by_type = body.thinking.type and body.thinking.type != "disabled"
    switches = (body.enable_thinking, by_type, body.reasoning.enabled, False if effort == "none" else None)
    if (thinks := next((switch for switch in switches if switch is not None), None)) is not None:
        variables.update(enable_thinking=thinks, thinking=thinks)
    return variables | body.chat_template_kwargs


def _check_all_shown(messages: Messages, prompt: str, apply: Callable[[Messages], str]) -> None:
    """Raise RequestError 400 if the template skips a message, as most do with a role that they do not know.

    A template may also escape or trim a text. So doubtful messages are rendered again with markers as their content.
    The assistant's messages are exempt, because templates remove its earlier reasoning on purpose.
    """
    markers = {}
    for position, message in enumerate(messages):
        role, text = message["role"], message["content"]
        if role == "assistant" or not text or (role == "user" and (not isinstance(text, str) or text in prompt)):
            continue
        if not isinstance(text, str) or len(text) < _DISTINCT or text not in prompt:
            markers[position] = uuid.uuid4().hex
    if not markers:
        return
    with contextlib.suppress(*TEMPLATE_ERRORS):  # A template that reads a marker and fails has not skipped it.
        marked = apply(
            [original | {"content": markers[i]} if i in markers else original for i, original in enumerate(messages)]
        )
        for position, marker in markers.items():
            if marker not in marked:
                role = short_repr(messages[position]["role"])
                problem = f"the chat template leaves out this message of the role {role}"
                raise bad_field(f"messages.{position}", f"{problem}; use another role, or see --chat-template")


def _template_message(message: dict[str, Any], where: str, keep_parts: bool) -> dict[str, Any]:
    """Normalize a message for the chat template as `plain_message` does, but keep more of the original.

    Each tool call keeps its raw arguments as `written`. List content stays a list with images or `keep_parts`.
    """
    if isinstance(message.get("reasoning"), str) and message.get("reasoning_content") is None:  # This is vLLM's name.
        message = message | {"reasoning_content": message["reasoning"]}
    if chat_images([message]) or (keep_parts and text_parts(message)):
        parts = [
            {"type": "image"}
            if is_image_part(part)
            else {"type": "text", "text": _part_text(part, f"{where}.content.{i}")}
            for i, part in enumerate(message["content"])
        ]
        plain = plain_message(message | {"content": ""}, where)
        plain["content"] = parts
    else:
        plain = plain_message(message, where)
    for call, original_call in zip(plain.get("tool_calls", ()), message.get("tool_calls") or (), strict=True):
        text = original_call["function"].get("arguments")
        call["written"] = (text or "{}") if isinstance(text, str) else None
        # Some templates print this object, so it has the model's order, and nothing that a client has added.
        call["function"] = {key: call["function"].get(key) for key in ("name", "arguments")}
    return plain


def continued_text(message: dict[str, Any], where: str) -> str:
    """Return the text of the assistant message that a chat continues. Raises RequestError 400 for non-text content."""
    try:
        texts = text_parts(message)
        return escape_surrogates(" ".join(texts) if texts else plain_message(message, where)["content"])
    except ValueError as error:
        raise RequestError(400, str(error), str(error).partition(":")[0]) from None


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
    if not (calls := message.get("tool_calls")):  # Some templates take the mere key for a call, and drop the content.
        plain.pop("tool_calls", None)
    elif isinstance(calls, list):
        plain["tool_calls"] = [_parsed_call(call, f"{where}.tool_calls.{i}") for i, call in enumerate(calls)]
    else:
        raise ValueError(f"{where}.tool_calls: must be a list, got {short_repr(calls)}")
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
