"""Translates the request fields of structured output and thinking budgets to those of `SamplingParams`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal

from pydantic import ConfigDict, Field

from megatron_rollout.engine.grammar.compiler import lark_string
from megatron_rollout.http.calls import Frontend
from megatron_rollout.http.chat.grammars import tool_grammar
from megatron_rollout.http.chat.layouts import HARMONY_FORMAT, taught_layouts
from megatron_rollout.http.errors import bad_field, short_repr
from megatron_rollout.http.protocol import RequestModel, SamplingFields, SchemaText
from megatron_rollout.reasoning_tags import HARMONY
from megatron_rollout.types import SamplingParams

#: A slow grammar must not hold up the threads that tokenize long prompts.
_COMPILERS = ThreadPoolExecutor(4, "grammars")
_KINDS = ("json_schema", "regex", "grammar")
_ANY_OBJECT = '{"type": "object"}'


class NamedSchema(RequestModel):
    """OpenAI's `response_format.json_schema`. The schema is enforced whatever `strict` says."""

    text: SchemaText = Field("{}", alias="schema")


class ResponseFormat(RequestModel):
    """OpenAI's `response_format`. Other servers also take a `schema` beside the type."""

    type: Literal["text", "json_object", "json_schema"] = "text"
    json_schema: NamedSchema | None = None
    text: SchemaText = Field(None, alias="schema")


class StructuredOutputs(RequestModel):
    """vLLM's `structured_outputs`."""

    model_config = ConfigDict(extra="forbid")

    json_schema: SchemaText = Field(None, alias="json")
    json_object: bool = False
    regex: str | None = None
    grammar: str | None = None
    choice: list[str] | None = None


class Constraint:
    """The structured-output constraint of one request: a JSON schema, regex, grammar or forced tool call.

    The arguments are the request's fields, and `choice` is vLLM's `guided_choice`. The constructor raises RequestError
    400 if they specify more than one grammar.

    Attributes:
        enforces_calls: Whether the grammar enforces the format of tool calls.
    """

    def __init__(
        self,
        asked: SamplingFields,
        response_format: ResponseFormat | None = None,
        structured: StructuredOutputs | None = None,
        choice: list[str] | None = None,
    ) -> None:
        self._asked = asked
        self.enforces_calls = False
        candidates: list[tuple[str, str, str | None]] = [(kind, kind, getattr(asked, kind)) for kind in _KINDS]
        candidates.append(("guided_choice", "grammar", _one_of(choice)))
        if structured is not None:
            candidates += [("structured_outputs", kind, getattr(structured, kind)) for kind in _KINDS]
            candidates.append(("structured_outputs", "grammar", _one_of(structured.choice)))
            candidates.append(("structured_outputs", "json_schema", _ANY_OBJECT if structured.json_object else None))
        if response_format is not None:
            candidates.append(("response_format", "json_schema", _schema_of(response_format)))
        specified = [entry for entry in candidates if entry[2]]
        if len(specified) > 1:
            raise bad_field(specified[1][0], f"cannot be combined with {specified[0][0]}; a response has one grammar")
        self._field, self._kind, self._text = specified[0] if specified else ("thinking_token_budget", "grammar", None)

    def allow_tools(
        self, frontend: Frontend, schemas: Mapping[str, Mapping[str, Any]], choice: Any, parallel: bool
    ) -> None:
        """Extend the grammar for tool calls. Raises RequestError 400 if the tools or `tool_choice` cannot be enforced.

        If `tool_choice` demands a call, the grammar forces one. Otherwise, a response that must match a JSON schema may
        be a tool call instead.
        """
        forced = choice not in (None, "auto", "none")
        if not forced and not (schemas and self._kind == "json_schema"):
            return
        if forced and self._text and self._kind != "json_schema":
            raise bad_field("tool_choice", f"cannot force a call together with {self._field}")
        if forced and choice != "required":
            schemas, parallel = _chosen_tool(schemas, choice), False
        if forced and not schemas:
            raise bad_field("tool_choice", "'required' needs tools")
        if (tokenizer := frontend.tokens.tokenizer) is None:
            raise bad_field("tools", "structured output needs a tokenizer; see --tokenizer-path")
        parser = HARMONY_FORMAT if frontend.tokens.reasoning is HARMONY else frontend.settings.tool_call_parser
        layouts = taught_layouts(parser, str(frontend.settings.chat_template or tokenizer.chat_template))
        self._field = "tools" if forced else f"{self._field} or tools"
        try:
            answer = None if forced else json.loads(self._text or "")
            self._text = tool_grammar(layouts, schemas, frontend.tokens.added, parallel=parallel, answer=answer)
        except ValueError as error:
            raise bad_field(self._field, str(error)) from None
        self._kind = "grammar"
        self.enforces_calls = True

    async def compiled(
        self, frontend: Frontend, ids: list[int], budget: int, *, reasons: bool, thinking: bool | None = None
    ) -> dict[str, Any]:
        """Compile the grammar, and return the fields of `SamplingParams` for one prompt. Raises RequestError 400.

        Args:
            ids: The prompt.
            budget: The maximum number of reasoning tokens, or -1 for no limit.
            reasons: Whether the grammar leaves room for reasoning. With a budget it always does.
            thinking: Whether the prompt ends inside reasoning, if the caller knows.
        """
        limited = budget >= 0
        fields: dict[str, Any] = dict.fromkeys(_KINDS) | {self._kind: self._text}
        fields["thinking_token_budget"] = budget if limited else None
        if self._text is None and not limited:
            return fields
        tags = frontend.tokens.reasoning
        if self._text and frontend.tokens.hides_reasoning_tags:  # A grammar may require these tags in the text.
            self._asked.skip_special_tokens = False
        if reasons or limited:
            if frontend.tokens.ends_in_thought(ids) if thinking is None else thinking:
                fields["reasoning_state"] = "open"
            elif limited or (tags.answer or tags.close) not in frontend.tokens.last_turn(ids):
                fields["reasoning_state"] = "optional"
        try:
            await asyncio.wrap_future(_COMPILERS.submit(frontend.client.check_grammar, SamplingParams(**fields)))
        except ValueError as error:
            raise bad_field(self._field, str(error).removeprefix(f"{self._kind}: ")) from None
        return fields


def _schema_of(response_format: ResponseFormat) -> str | None:
    if response_format.type != "text" and response_format.text and not response_format.json_schema:
        return response_format.text
    if response_format.type != "json_schema":
        return _ANY_OBJECT if response_format.type == "json_object" else None
    if response_format.json_schema is None:
        raise bad_field("response_format", "the type json_schema needs the field json_schema")
    return response_format.json_schema.text


def _one_of(texts: list[str] | None) -> str | None:
    return f"start: {' | '.join(map(lark_string, texts))}" if texts else None


def _chosen_tool(schemas: Mapping[str, Mapping[str, Any]], choice: Any) -> dict[str, Mapping[str, Any]]:
    match choice:
        case {"type": "function", "function": {"name": str(name)}}:
            if name not in schemas:
                raise bad_field("tool_choice", f"{short_repr(name)} is not among the tools")
            return {name: schemas[name]}
    raise bad_field(
        "tool_choice", f"must be auto, none, required, one function or allowed_tools, got {short_repr(choice)}"
    )
