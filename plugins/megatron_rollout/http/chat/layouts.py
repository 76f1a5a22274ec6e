"""How each model family writes tool calls. Its parser, its grammar and its stop tokens are all derived from this.

In a `Layout`'s strings, `«...»` is optional. `$NAME` is the tool's name, `$INDEX` a number, and `$ID` nine letters or
digits. `$STRING` is `true` for a string and `false` for any other value. A parser also accepts other whitespace between
tags.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from megatron_rollout.reasoning_tags import HARMONY, reasoning_tags

#: Splits a text of a layout into fixed parts, optional parts and placeholders.
PARTS = re.compile(r"(«[^»]*»|\$[A-Z]+)")
CALL_ID = "[A-Za-z0-9]{9}"
HARMONY_FORMAT = "gpt-oss"


@dataclass(frozen=True)
class Layout:
    """The notation in which a model family writes tool calls, as strings with placeholders.

    Attributes:
        marks: The substrings by which a chat template that uses this notation is recognized.
        block: The text before and after a call.
        call: One call.
        separator: The text between two calls.
        shared: Whether all calls are in one block.
        parallel: Whether the model writes several calls in one message.
        section: The text before and after all blocks. The parser does not require it.
        parameter: One argument. Without this, `$ARGUMENTS` is a JSON object.
        joiner: The text between two arguments.
        quote: The delimiter of a string. With JSON's quote, values are JSON. With another, nothing is escaped, and
            objects have the notation of the arguments. Without one, strings are written as they are, and the rest as JSON.
        sorted_keys: Whether the model writes keys in alphabetical order.
        stops: The tokens that end a message, which a checkpoint may not list among its EOS tokens.
        any_name: Whether a call of a tool that the request does not offer is returned. That follows SGLang's parser,
            so that an agent's episode goes on, or ends, with both servers.
    """

    marks: tuple[str, ...]
    block: tuple[str, str]
    call: str
    separator: str = "\n"
    shared: bool = False
    parallel: bool = True
    section: tuple[str, str] = ("", "")
    parameter: str = ""
    joiner: str = ""
    quote: str = ""
    sorted_keys: bool = False
    stops: tuple[str, ...] = ()
    any_name: bool = False

    @property
    def around_calls(self) -> tuple[str, str]:
        """The text before the first call, and after the last."""
        return self.section[0] + self.block[0], self.block[1] + self.section[1]

    @property
    def between_calls(self) -> str:
        return self.separator if self.shared else self.block[1] + self.separator + self.block[0]

    @property
    def around_arguments(self) -> list[str]:
        """The text of a call before its arguments, and after them."""
        return self.call.split("$ARGUMENTS")

    @property
    def around_value(self) -> list[str]:
        """The text of an argument before its value, and after it."""
        return self.parameter.split("$VALUE")

    @property
    def key_character(self) -> str:
        """A regex for one character that an argument's name may contain."""
        before, after = self.around_arguments
        reserved = self.around_value[0][-1] + before[-1] + after[0] + r",{}\[\]'" if self.quote else ""
        return rf'[^<>"\x00-\x1f{reserved}]'


_TOOL_CALL = "<tool_call>\n", "\n</tool_call>"
_DEEPSEEK_CALL = "<｜tool▁call▁begin｜>", "<｜tool▁call▁end｜>"
_DEEPSEEK_SECTION = "<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"
# fmt: off
#: The notations of each format, by SGLang's name for `--tool-call-parser`. A template uses the first that matches.
LAYOUTS: dict[str, tuple[Layout, ...]] = {
    "qwen3_coder": (Layout(
        ("<function=",), _TOOL_CALL, "<function=$NAME>\n$ARGUMENTS</function>", section=("", "«\n»"),
        parameter="<parameter=$KEY>\n$VALUE\n</parameter>\n", any_name=True,
    ),),
    "glm": (Layout(
        ("<arg_key>",), ("<tool_call>", "</tool_call>"), "$NAME«\n»$ARGUMENTS", "«\n»",
        parameter="<arg_key>$KEY</arg_key>«\n»<arg_value>$VALUE</arg_value>«\n»", stops=("<|observation|>",),
    ),),
    "deepseekv32": (Layout(
        ("｜DSML｜", "function_calls>"), ("<｜DSML｜function_calls>\n", "\n</｜DSML｜function_calls>"),
        '<｜DSML｜invoke name="$NAME">\n$ARGUMENTS«\n»</｜DSML｜invoke>', shared=True,
        parameter='<｜DSML｜parameter name="$KEY" string="$STRING">$VALUE</｜DSML｜parameter>\n',
    ),),
    "deepseekv3": (Layout(
        (_DEEPSEEK_CALL[0], "```json"), _DEEPSEEK_CALL, "function<｜tool▁sep｜>$NAME\n```json\n$ARGUMENTS\n```",
        section=_DEEPSEEK_SECTION,
    ),),
    "deepseekv31": (Layout(
        _DEEPSEEK_CALL[:1], _DEEPSEEK_CALL, "$NAME<｜tool▁sep｜>$ARGUMENTS", "", section=_DEEPSEEK_SECTION,
    ),),
    "kimi_k2": (Layout(
        ("<|tool_call_begin|>",), ("<|tool_call_begin|>", "<|tool_call_end|>"),
        "«functions.»$NAME:$INDEX<|tool_call_argument_begin|>$ARGUMENTS", "",
        section=("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"), any_name=True,
    ),),
    "minimax-m2": (Layout(
        ("<minimax:tool_call>",), ("<minimax:tool_call>\n", "\n</minimax:tool_call>"),
        '<invoke name="$NAME">\n$ARGUMENTS</invoke>', shared=True, parameter='<parameter name="$KEY">$VALUE</parameter>\n',
    ),),
    "gemma4": (Layout(
        ("<|tool_call>",), ("<|tool_call>", "<tool_call|>"), "call:$NAME{$ARGUMENTS}", "",
        parameter="$KEY:$VALUE", joiner=",", quote='<|"|>', sorted_keys=True, stops=("<|tool_response>", "<turn|>"),
        any_name=True,
    ),),
    "olmo3": (Layout(
        ("<function_calls>",), ("<function_calls>«\n»", "«\n»</function_calls>"), "$NAME($ARGUMENTS)", shared=True,
        parameter="$KEY=$VALUE", joiner=", ", quote='"',
    ),),
    "nemotron_json": (Layout(  # Nemotron Nano 2 writes this, and SGLang has no parser for it. Nemotron 3 has qwen3_coder.
        ("<TOOLCALL>",), ("<TOOLCALL>[", "]</TOOLCALL>"), '{"name": "$NAME", "arguments": $ARGUMENTS}', ", ", shared=True,
        section=("", "«\n»"),
    ),),
    "mistral": (
        Layout(("[TOOL_CALLS]", "[ARGS]"), ("[TOOL_CALLS]", ""), "$NAME«[CALL_ID]$ID»[ARGS]$ARGUMENTS", "", stops=("</s>",)),
        Layout(
            ("[TOOL_CALLS]",), ("[TOOL_CALLS]« »[", "]"), '{"name": "$NAME", "arguments": $ARGUMENTS«, "id": "$ID"»}', ", ",
            shared=True, stops=("</s>",),
        ),
    ),
    HARMONY_FORMAT: tuple(
        Layout(("<|channel|>",), ("", ""), f"{header} «<|constrain|>»json<|message|>$ARGUMENTS", parallel=False,
               stops=("<|call|>", "<|return|>"))
        for header in ("<|channel|>commentary to=functions.$NAME", " to=functions.$NAME<|channel|>commentary")
    ),
    "hermes": (Layout(("<tool_call>",), _TOOL_CALL, '{"name": "$NAME", "arguments": $ARGUMENTS}'),),
    "llama3": (Layout(
        ("<|start_header_id|>",), ("«<|python_tag|>»", ""), '{"name": "$NAME", "parameters": $ARGUMENTS}', ";",
        parallel=False, stops=("<|eom_id|>",),
    ),),
}
# fmt: on
ALIASES = {"glm45": "glm", "glm47": "glm", "kimi_k2_raw_id": "kimi_k2", "qwen": "hermes", "qwen25": "hermes"}


def taught_layouts(parser: str, template: str) -> list[Layout]:
    """Return the tool call notations that a chat template uses, among those of `parser` (of all formats for "auto").

    If the template uses none of them, this falls back on the parser's last notation, or on Hermes' for "auto".
    """
    named = LAYOUTS["hermes" if parser == "auto" else ALIASES.get(parser, parser)]
    known = [layout for layouts in LAYOUTS.values() for layout in layouts] if parser == "auto" else named
    first = next((layout for layout in known if all(mark in template for mark in layout.marks)), named[-1])
    return [layout for layout in known if layout.marks == first.marks]


def stop_token_ids(template: str, added_tokens: Mapping[str, int]) -> list[int]:
    """Return the ids of the tokens that end a message in a chat template's tool call format.

    gpt-oss is recognized by its added tokens instead of its template.
    """
    parser = HARMONY_FORMAT if reasoning_tags(added_tokens) is HARMONY else "auto"
    return [added_tokens[stop] for stop in taught_layouts(parser, template)[0].stops if stop in added_tokens]


def filled(text: str, **values: str) -> str:
    """Fill the placeholders in one of a `Layout`'s strings with `values`, and drop its optional parts."""
    return PARTS.sub(lambda part: values.get(part[0][1:], ""), text)
