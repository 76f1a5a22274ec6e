"""Adapt a chat's earlier assistant messages, so that the chat template renders them exactly as the model wrote them.

Templates differ in the inputs that they accept. Their traits are detected by rendering small probe chats, so no model
family is named here.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from jinja2.exceptions import TemplateError

from megatron_rollout.http.chat.layouts import Layout, filled
from megatron_rollout.reasoning_tags import THINK, ReasoningTags

Message = dict[str, Any]
Messages = list[Message]
TEMPLATE_ERRORS = (TemplateError, ValueError, TypeError, LookupError, AttributeError)
_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
_SYSTEM, _QUESTION, _THOUGHT, _CONTENT, _RESULT, _FIRST, _SECOND = (f"probe{letter}" for letter in "STUVWXY")


@dataclass(frozen=True)
class Traits:
    """How a chat template renders tool calls, their results and reasoning, as `probe_template` has detected it.

    Attributes:
        calls: How many tool calls it renders for a message that has two.
        arguments: Whether it takes a call's arguments as JSON "text", as an "object", or in "both" forms.
        reasoning: Where it takes reasoning: in a "field" or in a "part" of the content. Empty if it shows none.
        content_beside_call: Whether it shows a message's content before the result of its call, also with reasoning.
        system_stays: Whether it still shows the system message after a result.
        empty: The content to use for an empty message: "", or " " if the template rejects that.
        prompt: The end of a prompt, from the user's text on.
        turn: The end of a prompt after a tool call and its result, from the user's text on.
        gap: The whitespace that it writes between content and a call, or None if it does not keep the content's own.
        padding: The whitespace that it writes before reasoning, after it, and before the content that follows.
        reasoning_in_content: Whether it knows `<think>` blocks, but shows an earlier one only as a part of the content.
    """

    calls: int
    arguments: str
    reasoning: str
    content_beside_call: bool
    system_stays: bool
    empty: str
    prompt: str
    turn: str
    gap: str | None
    padding: tuple[str, str, str]
    reasoning_in_content: bool = False


@functools.lru_cache(64)
def probe_template(
    tokenizer: Any, template: str | None, source: str, has_tools: bool, switches: tuple[tuple[str, bool], ...]
) -> Traits:
    """Detect a chat template's `Traits` by rendering small probe chats.

    If `template` is None, the tokenizer's own is used. `source` is the template's text, and `switches` are the template
    variables that turn thinking on or off.
    """
    schema = {"type": "object", "properties": {"a": {"type": "string", "description": "A."}}, "required": ["a"]}
    tools = [{"type": "function", "function": {"name": "f", "description": "F.", "parameters": schema}}]

    def render(*messages: Message, system: bool = False) -> str:
        start = [{"role": "system", "content": _SYSTEM}] if system else []
        start.append({"role": "user", "content": _QUESTION})
        options = dict(switches, tokenize=False, add_generation_prompt=True)
        try:
            text = tokenizer.apply_chat_template(
                [*start, *messages], tools=tools if has_tools else None, chat_template=template, **options
            )
        except TEMPLATE_ERRORS:
            return ""
        return text if system else text.partition(_QUESTION)[2]

    def turn(*values: str, write: Callable[[Any], Any] = dict, **fields: Any) -> Messages:
        # A template may show only a call's name, or an id in its place.
        functions = [{"name": value, "arguments": write({"a": value})} for value in values]
        calls = [
            {"id": f"call0000{i}", "type": "function", "function": function} for i, function in enumerate(functions)
        ]
        results = [{"role": "tool", "tool_call_id": call["id"], "content": _RESULT} for call in calls]
        return [{"role": "assistant", "content": "", "tool_calls": calls} | fields, *results]

    as_object = render(*turn(_FIRST))
    as_text = render(*turn(_FIRST, write=json.dumps))
    loose = render(*turn(_FIRST, write=lambda value: json.dumps(value).replace(" ", "  ")))
    arguments = "both" if as_text == as_object and f'"a":  "{_FIRST}"' in loose else "object"
    if _FIRST not in as_object and _FIRST in as_text:
        arguments = "text"
        turn = functools.partial(turn, write=json.dumps)
    # A template for text would print the parts as Python's or JSON's strings.
    shown = (
        form for form in ("field", "part") if re.search(f"{_THOUGHT}[^'\"]", render(*turn(_FIRST, **_fields(form))))
    )
    reasoning_form = next(shown, "")
    thought = render(*turn(_FIRST, **_fields(reasoning_form))).partition(_THOUGHT)
    content = (
        render(*turn(_FIRST, **_fields(reasoning_form, _THOUGHT, _CONTENT))).partition(_RESULT)[0].partition(_CONTENT)
    )
    gap = re.search(rf"{_CONTENT}\n (\s*)", render(*turn(_FIRST, content=f"{_CONTENT}\n ")).partition(_FIRST)[0])
    calls = (_FIRST in as_object + as_text) + (_SECOND in render(*turn(_FIRST, _SECOND)).partition(_RESULT)[0])
    prompt = render()
    inline = f"{THINK.open}{_THOUGHT}{THINK.close}{_CONTENT}"
    has_only_tags = not reasoning_form and THINK.close in source and "reasoning_content" not in source
    return Traits(
        calls=calls,
        arguments=arguments,
        reasoning=reasoning_form,
        content_beside_call=bool(content[1]),
        system_stays=_SYSTEM in render(*turn(_FIRST), system=True) or _SYSTEM not in render(system=True),
        empty="" if render({"role": "assistant", "content": ""}, {"role": "user", "content": _RESULT}) else " ",
        prompt=prompt,
        turn=as_object or as_text,
        gap=(gap and gap[1]) if calls else "\n",
        padding=(
            _trailing_space(thought[0].removeprefix(prompt)),
            thought[2][: len(thought[2]) - len(thought[2].lstrip())],
            _trailing_space(content[0]),
        ),
        reasoning_in_content=has_only_tags and inline in render(*turn(_FIRST, content=inline)),
    )


def _trailing_space(text: str) -> str:
    return text[len(text.rstrip()) :]


def _fields(place: str, reasoning: str = _THOUGHT, content: str = "") -> Message:
    """Return the fields of an assistant message with reasoning, as a content "part" or else as separate fields."""
    if place == "part":
        return {"content": [{"type": "thinking", "thinking": reasoning}, {"type": "text", "text": content}]}
    return {"content": content} | dict.fromkeys(_REASONING_FIELDS, reasoning)


def adapt_history(messages: Messages, traits: Traits, tags: ReasoningTags, layout: Layout) -> Messages:
    """Rewrite normalized chat messages into the form that a template with these `traits` renders faithfully.

    If the template does not render tool calls, they are written into the content with `layout`.
    """
    adapted: Messages = []
    starts = [i for i, message in enumerate(messages) if i == 0 or message["role"] != "tool"]
    for start, end in pairwise([*starts, len(messages)]):
        message, *results = messages[start:end]
        if message["role"] == "assistant" and isinstance(message["content"], str):
            adapted += _with_results(_with_reasoning(message, traits, tags), results, traits, layout)
        else:
            adapted += [message, *results]
    users = [i for i, message in enumerate(adapted) if message["role"] == "user"]
    if not traits.system_stays and users and adapted[0]["role"] == "system" and adapted[-1]["role"] != "user":
        system, user = adapted[0]["content"], adapted[users[-1]]["content"]
        if isinstance(system, str) and isinstance(user, str):
            adapted[users[-1]] = adapted[users[-1]] | {"content": f"{system}\n\n{user}"}
            del adapted[0]
    return adapted


def _with_reasoning(message: Message, traits: Traits, tags: ReasoningTags) -> Message:
    """Put a message's reasoning where the template looks for it, without the whitespace that the template adds."""
    content = message["content"]
    reasoning = next((text for key in _REASONING_FIELDS if isinstance(text := message.get(key), str)), "")
    if not traits.reasoning and tags.close not in traits.turn:  # The content may keep its reasoning.
        if not (reasoning and traits.reasoning_in_content) or tags.close in content:
            return message
        space = _trailing_space(traits.prompt) if traits.prompt.rstrip().endswith(tags.opening) else ""
        return message | {"content": f"{tags.opening}{space}{reasoning}{tags.close}{content}"}
    is_inline = content.lstrip().startswith(tags.opening)
    if not reasoning and tags.close in content and (is_inline or traits.prompt.rstrip().endswith(tags.opening)):
        reasoning, _, content = (content.partition(tags.opening)[2] if is_inline else content).partition(tags.close)
    before, after, between = traits.padding
    if reasoning:  # A thought of only whitespace stays, because templates leave out an empty one.
        reasoning = reasoning.removeprefix(before).removesuffix(after) or reasoning
        content = "" if between.startswith(content) else content.removeprefix(between)
    if content and "tool_calls" in message and traits.reasoning and not traits.content_beside_call:
        reasoning = f"{reasoning}\n\n{content}" if reasoning else content
        content = ""
    rest = {key: value for key, value in message.items() if key not in _REASONING_FIELDS}
    return rest | (_fields(traits.reasoning, reasoning, content) if reasoning else {"content": content})


def _with_results(message: Message, results: Messages, traits: Traits, layout: Layout) -> Messages:
    """Adapt an assistant message and the tool results after it, so that the template renders each call and result."""
    if "tool_calls" not in message:
        return [message | {"content": message["content"] or traits.empty}, *results]
    calls = []
    for call in map(dict, message["tool_calls"]):
        written = call.pop("written")
        if traits.arguments == "text" or (written and traits.arguments == "both"):
            text = written or json.dumps(call["function"]["arguments"], ensure_ascii=False)
            call["function"] = call["function"] | {"arguments": text}
        calls.append(call)
    order = {str(call.get("id")): i for i, call in enumerate(calls)}
    if all(str(result.get("tool_call_id")) in order for result in results):  # Most templates pair them by position.
        results = sorted(results, key=lambda result: order[str(result.get("tool_call_id"))])
    if traits.calls == 0 and traits.turn:
        text = _written_calls(layout, [call["function"] for call in calls])
        rest = {key: value for key, value in message.items() if key != "tool_calls"}
        return [rest | {"content": f"{message['content']}\n{text}" if message["content"] else text}, *results]
    if traits.calls != 1:
        return [message | {"tool_calls": calls}, *results]
    turns: Messages = []
    for i, call in enumerate(calls):
        turns.append((message if i == 0 else {"role": "assistant", "content": ""}) | {"tool_calls": [call]})
        turns += results[i : i + 1 if i + 1 < len(calls) else None]
    return turns


def _written_calls(layout: Layout, functions: list[Message]) -> str:
    """Format tool calls as text, in the notation that the model itself writes."""
    calls = []
    for index, function in enumerate(functions):
        arguments = json.dumps(function["arguments"], ensure_ascii=False)
        if layout.parameter:
            members = []
            for key, value in function["arguments"].items():
                is_raw = isinstance(value, str) and layout.quote != '"'
                text = layout.quote + value + layout.quote if is_raw else json.dumps(value, ensure_ascii=False)
                members.append(filled(layout.parameter, KEY=key, VALUE=text, STRING=json.dumps(is_raw)))
            arguments = layout.joiner.join(members)
        calls.append(filled(layout.call, NAME=str(function.get("name")), INDEX=str(index), ARGUMENTS=arguments))
    opening, closing = layout.around_calls
    return filled(opening) + filled(layout.between_calls).join(calls) + filled(closing)
