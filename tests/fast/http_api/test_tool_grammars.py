"""A forced call's grammar allows what models write, and everything that it allows parses to valid arguments."""

import json
import random
import re

import jsonschema
import pytest
from chat_model import EOS, chat_tokenizer, tags_of
from test_tool_formats import WRITERS, named

from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.http.harmony import message_reader
from megatron_rollout.http.tool_arguments import parameter_types
from megatron_rollout.http.tool_grammars import _LAYOUTS, _MISTRAL_ARGS, format_name, tool_grammar
from megatron_rollout.http.tools import TOOL_CALL_PARSERS
from megatron_rollout.reasoning_tags import THINK
from megatron_rollout.types import SamplingParams

SAVE = {
    "type": "object",
    "properties": {
        "text": {"type": "string", "maxLength": 12},
        "n": {"type": "integer", "minimum": 1, "maximum": 20},
        "code": {"type": "string", "pattern": "^[A-C]{2}/\\d$"},
        "year": {"anyOf": [{"$ref": "#/$defs/Year"}, {"type": "null"}]},
        "years": {"type": "array", "items": {"$ref": "#/$defs/Year"}, "maxItems": 2},
        "on": {"type": "boolean"},
    },
    "required": ["text", "n"],
    "$defs": {"Year": {"type": "string", "enum": ["202", "2024"]}},
}
TOOLS = {"save": SAVE, "save-all": {"properties": {}}}
ARGUMENTS = {"text": "a < b\n</p>", "n": 12, "code": "AB/1", "year": "2024", "years": ["202"], "on": True}
WRITERS = WRITERS | {
    _MISTRAL_ARGS: named("[TOOL_CALLS]{}[ARGS]{}"),
    "gpt-oss": named(
        "<|channel|>analysis<|message|>a < b<|end|><|start|>assistant"
        "<|channel|>commentary to=functions.{} <|constrain|>json<|message|>{}"
    ),
}
IN_CI = ("minimax-m2", "gemma4", "olmo3", "mistral", _MISTRAL_ARGS, "gpt-oss")  # Each grammar takes a second.


def compiled(name, as_tokens, **options):
    layout = _LAYOUTS[name]
    parts = (
        layout.before,
        layout.after,
        layout.quote,
        *layout.section,
        *(layout.parameter or ()),
        *(layout.thought or ()),
    )
    tags = tags_of("".join(parts)) + re.findall(r"\[[A-Z_]+\]", "".join(parts))
    tokenizer = chat_tokenizer([tag for tag in tags if as_tokens and tag not in ("</function>", "</parameter>")])
    grammar = tool_grammar(name, TOOLS, tokenizer.get_added_vocab(), **options)
    return tokenizer, Grammars(tokenizer, len(tokenizer), [EOS]).check(SamplingParams(grammar=grammar))


def random_response(rng, matcher):
    matcher, ids = matcher.deep_copy(), []
    while True:
        allowed = [token for token, bias in enumerate(matcher.compute_logit_bias()) if bias]
        assert not matcher.is_error(), matcher.get_error()
        if (token := rng.choice(allowed)) == EOS:
            return ids
        matcher.consume_token(token)
        ids.append(token)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("name", "as_tokens"),
    [
        pytest.param(name, as_tokens, marks=[pytest.mark.e2e] * (name in IN_CI))
        for name, layout in _LAYOUTS.items()
        for as_tokens in (True, False)
        if as_tokens or not layout.thought  # Random bytes would never spell the tag that ends a thought.
    ],
)
def test_the_grammar_and_the_parser_agree(name, as_tokens):
    tokenizer, matcher = compiled(name, as_tokens, parallel=True)
    layout, rng, counts = _LAYOUTS[name], random.Random(0), set()
    call = WRITERS[name]("save", ARGUMENTS)
    usual = tokenizer.encode(call if call.startswith(layout.section[0]) else call.join(layout.section)) + [EOS]
    types = {tool: parameter_types(schema) for tool, schema in TOOLS.items()}
    parser = name if layout.thought else "auto"
    assert matcher.validate_tokens(usual) == len(usual), tokenizer.decode(usual[: matcher.validate_tokens(usual)])
    for _ in range(25):
        text = tokenizer.decode(random_response(rng, matcher))
        reader = message_reader(types, thinking=None, parser=parser, parallel=True, tags=THINK)
        message = reader.read(text, end=True)
        assert message["content"].strip() == "" and message["tool_calls"], text
        for call in message["tool_calls"]:
            jsonschema.validate(json.loads(call["function"]["arguments"]), TOOLS[call["function"]["name"]])
        counts.add(len(message["tool_calls"]))
    assert (counts == {1}) == (name in ("llama3", "gpt-oss"))


def test_a_response_with_a_schema_may_be_one_call_instead():
    tokenizer, matcher = compiled("hermes", True, parallel=False, answer={"const": 7})
    texts = [tokenizer.decode(random_response(random.Random(seed), matcher)).strip() for seed in range(20)]
    assert {"7" if text == "7" else text.count("<tool_call>") for text in texts} == {"7", 1}


def test_the_format_is_that_of_the_parser_or_else_of_the_template():
    assert {format_name(parser, template) for parser in TOOL_CALL_PARSERS for template in ("", "[ARGS]")} == set(
        _LAYOUTS
    )
    for name in _LAYOUTS:
        assert format_name("auto", "<|start_header_id|>" + WRITERS[name]("f", {"a": 1})) == name
    assert format_name("auto", "") == "hermes"
