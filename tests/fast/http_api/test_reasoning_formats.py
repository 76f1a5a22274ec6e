"""Reasoning and tool calls of the models whose tags are not `<think>`, with and without streaming."""

import contextlib
import re

import httpx
import openai
import pytest
from chat_model import chat_tokenizer
from frontend_support import FakeEngine, served
from hypothesis import given
from hypothesis import strategies as st
from test_tool_formats import TOOLS, chunkings, combine, read, seeded
from tool_writers import WRITERS

from megatron_rollout.http.chat.tools import MessageReader

HARMONY = ["<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|constrain|>", "<|call|>", "<|return|>"]
GEMMA = ["<|channel>", "<channel|>", "<|tool_call>", "<tool_call|>", '<|"|>']
MISTRAL = ["[THINK]", "[/THINK]", "[TOOL_CALLS]"]
THOUGHT = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
CALL = '<|channel|>commentary to=functions.save <|constrain|>json<|message|>{"n": 1}'
SAVED = [("save", {"n": 1})]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{THOUGHT}<|channel|>final<|message|>Four.<|return|>", ("Four.", "Hm.", [])),
        (f"{THOUGHT}<|channel|>final <|constrain|>JSON<|message|>{{}}", ("{}", "Hm.", [])),
        (f"{THOUGHT}{CALL}<|call|>", ("", "Hm.", SAVED)),
        (f'{THOUGHT} to=functions.save<|channel|>commentary json<|message|>{{"n": 1}}', ("", "Hm.", SAVED)),
        (' to=functions.save<|channel|>analysis<|message|>{"n": 1}', ("", "", SAVED)),
        (f"<|channel|>commentary<|message|>Saving.<|end|><|start|>assistant{CALL}", ("Saving.", "", SAVED)),
        (THOUGHT + CALL[:-1], (f"<|start|>assistant{CALL[:-1]}", "Hm.", [])),
        (CALL.replace("save", "other"), (CALL.replace("save", "other"), "", [])),
        (f"{THOUGHT}<|channel|>fin", ("", "Hm.", [])),
        ("<|channel|>analysis<|message|>Set to=functions.save", ("", "Set to=functions.save", [])),
        (" to be continued", (" to be continued", "", [])),
    ],
)
def test_harmony_at_every_cut(text, expected):
    assert read(text, range(len(text)), "gpt-oss") == expected
    assert all(read(text, [cut], "gpt-oss") == expected for cut in range(len(text)))


@seeded
@given(
    st.lists(st.sampled_from([*HARMONY, THOUGHT, CALL, " to=", "analysis", " ", "<|", "a"]), max_size=8).map("".join),
    chunkings,
    st.booleans(),
)
def test_no_harmony_output_raises_or_depends_on_chunking(text, cuts, thinking):
    whole = read(text, (), "gpt-oss", thinking)
    assert whole == read(text, cuts, "gpt-oss", thinking) == read(text, range(len(text)), "gpt-oss", thinking)


def special_tokenizer(tags):
    tokenizer = chat_tokenizer([], "{# tools #}{% for m in messages %}{{ m.content }}{% endfor %}")
    tokenizer.add_special_tokens({"additional_special_tokens": tags})
    return tokenizer


@contextlib.contextmanager
def chatting(tags, **settings):
    """Provide a function that returns what a client gets if the model continues `prompt` with `text`."""
    engine = FakeEngine(special_tokenizer(tags), max_context_length=2000, tokens_per_step=5)

    def chat(prompt, text, tools=False):
        engine.script = engine.tokenizer.encode(text)
        body = dict(model="m", messages=[{"role": "user", "content": prompt}], max_tokens=len(engine.script) + 1)
        if tools:
            body["tools"] = [{"type": "function", "function": {"name": "save"}}]
        result = combine([client.chat.completions.create(**body).choices[0].message.to_dict()])
        stream = client.chat.completions.create(**body, stream=True)
        assert result == combine([chunk.choices[0].delta.to_dict() for chunk in stream])
        return result

    with served(engine, settings={"separate_reasoning": True} | settings) as handle:
        with openai.OpenAI(base_url=f"{handle.url}/v1", api_key="none", max_retries=0) as client:
            yield chat


@pytest.mark.parametrize(
    ("tags", "opening", "closing", "answer", "call"),
    [
        (HARMONY, *THOUGHT.split("Hm."), "<|channel|>final<|message|>Four.", CALL),
        (GEMMA, "<|channel>thought", "<channel|>", "Four.", WRITERS["gemma4"](*SAVED[0])),
        (MISTRAL, "[THINK]", "[/THINK]", "Four.", WRITERS["mistral"](*SAVED[0])),
    ],
    ids=["gpt-oss", "gemma4", "mistral"],
)
def test_the_server_finds_the_tags_in_the_tokenizer(tags, opening, closing, answer, call):
    with chatting(tags) as chat:
        assert chat("Go.", f"{opening}Hm.{closing}{answer}") == ("Four.", "Hm.", [])
        assert chat(f"Go.{opening}", f"Hm.{closing}{answer}") == ("Four.", "Hm.", [])
        assert chat(f"Go.{opening}{closing}", answer) == ("Four.", "", [])
        assert chat("Go.", f"{opening}Hm.{closing}{call}", tools=True) == ("", "Hm.", SAVED)


def test_minimax_can_keep_its_reasoning_in_the_content():
    with chatting([], inline_reasoning=True) as chat:
        call = WRITERS["minimax-m2"](*SAVED[0])
        assert chat("Go.<think>\n", f"Hm.</think>\n{call}", tools=True) == ("<think>Hm.</think>", "", SAVED)


def test_a_mistral_call_has_an_id_that_its_template_accepts():
    text = '[TOOL_CALLS][{"name": "save", "arguments": {}, "id": "a1B2c3D4e"}, {"name": "save", "arguments": {}}]'
    own, made = (call["id"] for call in MessageReader(TOOLS, thinking=None).read(text, end=True)["tool_calls"])
    assert own == "a1B2c3D4e" and re.fullmatch("[A-Za-z0-9]{9}", made)


#: Like SmolLM3's, this template has no field for reasoning, and shows an earlier answer as it is.
INLINE_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
    "{% if enable_thinking is defined %}<think>\n{% if not enable_thinking %}</think>\n{% endif %}{% endif %}"
)


def next_prompt(template, written, **fields):
    """Return a chat's prompt and response, and the prompt after its separated message is sent back."""
    tokenizer, question = chat_tokenizer(template=template), {"role": "user", "content": "Go."}
    engine = FakeEngine(tokenizer, script=tokenizer.encode(written))
    with served(engine, settings=dict(separate_reasoning=True)) as handle:

        def chat(*messages):
            body = dict(messages=messages, **fields)
            return httpx.post(f"{handle.url}/v1/chat/completions", json=body).json()["choices"][0]

        first = chat(question)
        second = chat(question, first["message"], question)
    assert "Hm." in first["message"]["reasoning_content"]
    sampled = first["prompt_token_ids"] + first["generation_token_ids"]
    return tokenizer.decode(sampled), tokenizer.decode(second["prompt_token_ids"])


@pytest.mark.parametrize(("opening", "fields"), [("<think>\n", {}), ("", {"enable_thinking": True})])
def test_reasoning_goes_back_into_the_content_if_the_template_keeps_it_there(opening, fields):
    sampled, prompt = next_prompt(INLINE_TEMPLATE, f"{opening}Hm.\n</think>\nFour.", **fields)
    assert prompt.startswith(sampled)


def test_a_template_that_knows_no_reasoning_gets_none():
    _, prompt = next_prompt(INLINE_TEMPLATE.partition("{% if")[0], "<think>Hm.</think>Four.")
    assert "Four." in prompt and "Hm." not in prompt
