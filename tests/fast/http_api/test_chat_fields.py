"""No message and no field of a chat is silently dropped."""

import asyncio

import httpx
import pytest
from chat_model import END_THINK, chat_tokenizer
from frontend_support import FakeEngine, served

from megatron_rollout.http.chat.template import plain_message
from megatron_rollout.http.errors import RequestError
from megatron_rollout.http.openai import ChatRequest, render_chat
from megatron_rollout.http.tokenization import TokenText

TOKENIZER = chat_tokenizer()
USER = {"role": "user", "content": "hi"}
#: Like many published templates, this one skips the roles that it does not know, and takes any `tool_calls` for a call.
PICKY = (
    "{% for m in messages %}{% if m.role == 'assistant' and 'tool_calls' in m %}<call>"
    "{% elif m.role in ('user', 'assistant') or (m.role == 'system' and loop.first) %}"
    "{{ m.role }}:{{ m.reasoning_content }}{{ m.content | trim | tojson }};{% endif %}{% endfor %}"
)


def render(template, *messages, **fields):
    return asyncio.run(render_chat(TOKENIZER, ChatRequest(messages=list(messages), **fields), template))


def test_the_developer_role_becomes_system_unless_the_template_knows_it():
    developer = {"role": "developer", "content": ' Say "no". '}
    assert render(PICKY, developer, USER) == r'system:"Say \"no\".";user:"hi";'
    assert render(PICKY.replace("'system'", "'developer'"), developer).startswith("developer:")


@pytest.mark.parametrize("role", ["tool", "function", "system", "developer", "usr"])
@pytest.mark.parametrize("content", ["hi", "a long text that occurs nowhere else in the prompt"])
def test_a_message_that_the_template_skips_is_an_error(role, content):
    with pytest.raises(RequestError, match="messages.1: the chat template leaves out this message of the role"):
        render(PICKY, USER, {"role": role, "content": content})


@pytest.mark.parametrize("calls", [[], None])
def test_an_empty_list_of_tool_calls_is_no_call(calls):
    answer = {"role": "assistant", "content": "It is four."}
    assert render(PICKY, USER, answer | {"tool_calls": calls}, USER) == render(PICKY, USER, answer, USER)


def test_earlier_reasoning_may_have_either_name():
    assert render(PICKY, {"role": "assistant", "content": "A", "reasoning": "Hm."}) == 'assistant:Hm."A";'


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"enable_thinking": False}, "False "),
        ({"thinking": {"type": "disabled"}}, "False "),
        ({"thinking": {"type": "enabled", "effort": "low"}}, "True low"),
        ({"reasoning": {"effort": "none"}}, "False none"),
        ({"reasoning": {"enabled": True}, "chat_template_kwargs": {"enable_thinking": False}}, "False "),
    ],
)
def test_the_switches_of_thinking_reach_the_template(fields, expected):
    assert (
        render("{{ messages[0].content }}{{ enable_thinking }} {{ reasoning_effort }}", USER, **fields)
        == f"hi{expected}"
    )


@pytest.mark.parametrize(
    ("turn", "inside"),
    [
        ("", False),
        ("<think>\n", True),
        ("<think>\nTwo <tool_call> plus", True),
        ("<think>\nTwo.</think>It is", False),
        ("The tag <think> means", False),
    ],
)
def test_a_prompt_of_token_ids_may_end_within_a_thought(turn, inside):
    prompt = f"<|im_start|>user\n<think> is a tag<|im_end|>\n<|im_start|>assistant\n{turn}"
    assert TokenText(TOKENIZER).ends_in_thought(TOKENIZER.encode(prompt)) == inside


@pytest.fixture(scope="module")
def server():
    engine = FakeEngine(TOKENIZER, max_context_length=1000)
    with served(engine, settings={"separate_reasoning": True}) as handle, httpx.Client(base_url=handle.url) as client:

        def chat(script, status=200, **fields):
            engine.script = TOKENIZER.encode(script)
            reply = client.post("/v1/chat/completions", json={"messages": [USER]} | fields)
            assert reply.status_code == status, reply.text
            return reply.json()["choices"][0]["message"] if status == 200 else reply.json()["message"]

        yield engine, chat


def test_a_resumed_thought_is_reasoning(server):
    _, chat = server
    ids = TOKENIZER.encode(
        "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n<think>\nTwo plus two, which is surely"
    )
    message = chat(" four.</think>Four.", input_ids=ids)
    assert (message["reasoning_content"], message["content"]) == (" four.", "Four.")
    assert chat("Four.", input_ids=[*ids, END_THINK])["content"] == "Four."


def test_the_names_of_other_servers_take_effect(server):
    engine, chat = server
    assert chat("abcdef", max_new_tokens=3, sampling_seed=5)["content"] == "abc"
    assert engine.submitted[-1].sampling.seed == 5
    assert chat("abcdef", sampling_params={"max_new_tokens": 2})["content"] == "ab"
    assert chat("abcdef", sampling_params={"max_new_tokens": 2}, max_tokens=4)["content"] == "abcd"
    assert chat("", 400, sampling_params={"stop_regex": "a"}).startswith("stop_regex is not supported")
    assert chat("ab;c", stop=";", include_stop_str_in_output=True, no_stop_trim=False)["content"] == "ab;"


def test_without_parallel_tool_calls_a_message_has_one_call(server):
    _, chat = server
    text, tools = '<tool_call>{"name": "f"}</tool_call>' * 2, [{"function": {"name": "f"}}]
    assert [len(chat(text, tools=tools, parallel_tool_calls=on)["tool_calls"]) for on in (True, False)] == [2, 1]


def test_errors_name_the_mistake_and_do_not_repeat_the_body(server):
    _, chat = server
    assert chat("", 400, bad_words=["a"]) == "bad_words is not supported by the Megatron engine (got ['a'])"
    for field in ("chat_template", "echo", "web_search_options"):
        assert chat("", 400, **{field: "x"}).startswith(f"{field} is not supported")
    image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}
    assert "images are not supported" in chat("", 400, messages=[image], chat_template_kwargs={"tokenize": False})


def test_a_deeply_nested_tool_is_a_bad_request():
    schema = '{"properties": {"a": ' * 500 + "{}" + "}}" * 500
    body = f'{{"messages": [{{"role": "user"}}], "tools": [{{"function": {{"name": "f", "parameters": {schema}}}}}]}}'
    with served(FakeEngine(chat_tokenizer(template="{{ tools | tojson }}"))) as handle:
        reply = httpx.post(
            f"{handle.url}/v1/chat/completions", content=body, headers={"content-type": "application/json"}
        )
    assert (reply.status_code, reply.json()["message"]) == (400, "a value in the body is nested too deeply")


def test_a_plain_message_only_decodes_the_arguments_of_its_calls():
    """The built-in trainer renders its prompts from such messages, so any other change would alter those of a run."""
    call = {"id": "1", "function": {"name": "f", "arguments": '{"a": 1}', "strict": True}}
    plain = plain_message({"role": "assistant", "tool_calls": [call]}, "messages.0")
    assert plain["tool_calls"] == [{"id": "1", "function": {"name": "f", "arguments": {"a": 1}, "strict": True}}]
