"""Property tests of forced calls and tool loops, with every family's template. See `chat_families` for published ones.

`CHAT_SEEDS=100-200` chooses other seeds.
"""

import json
import os
import random
import re

import jsonschema
import pytest
from chat_families import FAMILIES, TEMPLATES, chats
from random_tools import RandomTools

pytestmark = pytest.mark.e2e
SEEDS = range(*map(int, os.environ.get("CHAT_SEEDS", "0-12").split("-")))
THINKING = {"enable_thinking": True, "thinking": True}
_FRAGMENTS = [
    "1e999",
    "null",
    "True",
    "5",
    " ",
    "\n",
    "[",
    "]",
    "{",
    "}",
    '"',
    ",",
    '"a":1,"a":2',
    "<|end|>",
    "a:1,a:2",
]


def random_tools(rng, family, client):
    draws = RandomTools(rng, [family.delimiter])
    tools, arguments = [], {}
    for name in rng.sample(["save", "save-all", "get_time"], rng.randint(1, 2)):
        parameters, arguments[name] = draws.parameters()
        tools.append(
            {"type": "function", "function": {"name": name, "description": "A tool.", "parameters": parameters}}
        )
    try:
        rendered(client, [{"role": "user", "content": "Go."}], tools)
    except RecursionError:  # Hermes' template cannot show a parameter without a type.
        return random_tools(rng, family, client)
    return tools, arguments


def random_calls(rng, family, arguments, first_index=0):
    calls = []
    for index, name in enumerate(
        rng.choices(list(arguments), k=1 if family.single else rng.randint(1, 2)), first_index
    ):
        call_id = f"functions.{name}:{index}" if "section" in family.opener else f"abcdefg{index:02}"
        calls.append({"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments[name]()}})
    return calls


def results_of(calls, label):
    return [{"role": "tool", "tool_call_id": call["id"], "content": f"{label}r{i}."} for i, call in enumerate(calls)]


def rendered(client, messages, tools):
    """Return what transformers renders. Some templates need the arguments as JSON text."""
    options = dict(tools=tools, tokenize=False, add_generation_prompt=True, **THINKING)
    try:
        return client.tokenizer.apply_chat_template(messages, **options)
    except TypeError:
        messages = json.loads(json.dumps(messages))
        for call in (call for message in messages for call in message.get("tool_calls", ())):
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        return client.tokenizer.apply_chat_template(messages, **options)


def written(client, family, history, message, tools):
    """Return what a model writes for a message, as its template has it, and whether that continues the prompt."""
    prompt = rendered(client, history, tools)
    following = results_of(message.get("tool_calls", ()), "") or [{"role": "user", "content": "Next."}]
    whole = rendered(client, [*history, message, *following], tools)
    stop = "|".join(re.escape(client.tokenizer.decode([token])) for token in client.engine.eos_token_ids)
    if whole.startswith(prompt):
        return re.split(stop + r"|<\|end\|><\|start\|>user", whole[len(prompt) :])[0], True
    text = message["content"] if isinstance(message["content"], str) else message["content"][-1]["text"]
    if "tool_calls" in message:
        alone = [
            {"role": "user", "content": "Alone."},
            {"role": "assistant", "content": "", "tool_calls": message["tool_calls"]},
        ]
        calls = rendered(client, alone + following, tools).rpartition("Alone.")[2]
        text = re.split(stop, calls[calls.index(family.opener) :])[0]
    return "Hm.</think>" * prompt.rstrip().endswith("<think>") + text, False


def parsed(message):
    return [(c["function"]["name"], json.loads(c["function"]["arguments"])) for c in message.get("tool_calls", ())]


def as_pairs(calls):
    return [(call["function"]["name"], call["function"]["arguments"]) for call in calls]


def wanderer(rng, tokenizer, example):
    """Return a model that writes random tokens, pieces of a real call, and texts that could confuse a parser."""
    tags = re.findall(r"\s?<[^<>]*>+\s?|\[[A-Z_]+\]", example)
    encoded = [tokenizer.encode(text) for text in (*tags, *_FRAGMENTS)]
    spelled = [[token for character in text for token in tokenizer.encode(character)] for text in tags]
    closers = [tokenizer.encode(text) for text in (*(tag for tag in tags if "/" in tag or "|>" in tag), *'"}])')]
    queue = []
    steps = 0

    def choose(allowed, wanted):
        nonlocal steps
        steps += 1
        if not queue or queue[0] not in allowed:
            pool = closers if rng.random() < steps / 150 else encoded + spelled
            fitting = [ids for ids in pool if ids[0] in allowed]
            queue[:] = rng.choice(fitting) if fitting and rng.random() < 0.7 else [rng.choice(allowed)]
        return queue.pop(0)

    return choose


@pytest.mark.parametrize("name", TEMPLATES)
def test_the_mask_allows_the_templates_calls_and_only_valid_ones(name):
    family, finished = TEMPLATES[name], 0
    question = [{"role": "user", "content": "Go."}]
    with chats(name) as client:
        for seed in SEEDS:
            rng = random.Random(f"{name} {seed}")
            tools, arguments = random_tools(rng, family, client)
            schemas = {one["function"]["name"]: one["function"]["parameters"] for one in tools}
            body = dict(tools=tools, tool_choice="required", chat_template_kwargs=THINKING)
            client.engine.choose = None
            for _ in range(2):
                calls = random_calls(rng, family, arguments)
                message = {"role": "assistant", "content": "", "reasoning_content": "Hm.", "tool_calls": calls}
                text, _ = written(client, family, question, message, tools)
                reply = client.ask(text, **body)
                assert isinstance(reply, dict), (seed, reply, schemas)
                allowed = client.tokenizer.decode(client.engine.script[: min(client.engine.refused, default=0)])
                assert not client.engine.refused, (seed, allowed, text, schemas)
                assert json.dumps(parsed(reply), sort_keys=True) == json.dumps(as_pairs(calls), sort_keys=True), seed
            for _ in range(3):
                client.engine.choose = wanderer(rng, client.tokenizer, text)
                reply = client.ask("", **body, thinking_token_budget=5, max_tokens=600)
                if client.finish_reason != "length":
                    finished += 1
                    wrote = client.tokenizer.decode(client.engine.written)
                    assert parsed(reply) and not reply["content"].strip(), (seed, wrote, reply)
                    for tool, values in parsed(reply):
                        validator = jsonschema.Draft202012Validator(schemas[tool])
                        assert validator.is_valid(values), (seed, wrote, values, schemas[tool])
    assert finished >= len(SEEDS)


def own_message(rng, family, arguments, first_index, has_parts):
    """Return a message of the assistant as a template's author would write it."""
    message = {"role": "assistant", "content": rng.choice(["", "One moment.", "I look:\n\n- here", "So:\n"])}
    if rng.random() < 0.8:
        message["tool_calls"] = random_calls(rng, family, arguments, first_index)
    else:
        message["content"] = "It rains."
    if (thought := rng.choice(["", "Hm.", "First this.\n\nThen <b>that</b>."])) and has_parts:
        message["content"] = [{"type": "thinking", "thinking": thought}, {"type": "text", "text": message["content"]}]
    elif thought and not (family.single and message["content"]):
        message |= {"reasoning_content": thought, "thinking": thought}
    return message


@pytest.mark.parametrize("separate", [True, False], ids=["reasoning parser", "no parser"])
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_tool_loop_survives_the_round_trip(name, separate):
    family, continued = TEMPLATES[name], 0
    with chats(name, separate_reasoning=separate) as client:
        for seed in SEEDS:
            rng = random.Random(f"{name} {seed}")
            tools, arguments = random_tools(rng, family, client)
            for key, draw in arguments.items():  # Without a grammar, a value that holds a tag is ambiguous.
                arguments[key] = lambda draw=draw: next(
                    v for v in iter(draw, None) if not re.search("<[/a-z]{2}", str(v))
                )
            own = [*[{"role": "system", "content": "Be brief."}] * rng.randrange(2), {"role": "user", "content": "Go."}]
            sent, made, shown, expected = list(own), [], [], None
            for turn in range(4):
                message = own_message(rng, family, arguments, len(made), "[THINK]" in family.template)
                calls = message.get("tool_calls", [])
                text, continues = written(client, family, own, message, tools)
                reply = client.ask(text, sent, tools=tools, chat_template_kwargs=THINKING)
                assert isinstance(reply, dict) and parsed(reply) == as_pairs(calls), (seed, text, reply)
                assert all(one in client.prompt for one in shown), (seed, client.prompt)
                assert ("Be brief." in client.prompt) == (own[0]["role"] == "system")
                if expected is not None:
                    assert client.prompt.startswith(expected), (seed, turn, client.prompt[-600:], expected[-400:])
                    continued += 1
                made += calls
                following = [{"role": "user", "content": f"Question {turn}."}] * (not calls)
                own += [message, *results_of(calls, turn), *following]
                sent += [reply, *results_of(reply.get("tool_calls", ()), turn), *following]
                shown += [one["content"] for one in results_of(calls, turn)]
                expected = client.prompt + text if continues else None
                if expected and not rendered(client, own, tools).startswith(expected):
                    expected = None
    print(f"{name}: {continued} of {3 * len(SEEDS)} prompts continue the one before")
    assert continued or name not in FAMILIES or "<think>" in client.prompt[-20:]


@pytest.mark.parametrize("name", TEMPLATES)
def test_any_message_can_be_sent_back_and_shows_each_call_before_its_result(name):
    tools = [{"type": "function", "function": {"name": one, "description": "", "parameters": {}}} for one in "fg"]
    with chats(name) as client:
        for seed in SEEDS:
            rng = random.Random(f"{name} {seed}")
            messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Go."}]
            pairs = []
            for turn in range(3):
                calls = []
                for i in range(rng.randint(1, 3)):
                    function = {"arguments": json.dumps({"a": f"{turn}c{i}."}), "name": rng.choice("fg")}
                    calls.append({"id": f"abcdefg{turn}{i}", "type": "function", "function": function})
                    pairs.append((f"{turn}c{i}.", f"{turn}r{i}."))
                fields = {
                    "content": rng.choice([None, "", "\n\nWait."]),
                    "reasoning_content": rng.choice([None, "\nHm.\n"]),
                }
                messages += [{"role": "assistant", "tool_calls": calls} | fields]
                messages += rng.sample(results_of(calls, turn), len(calls))
                if rng.random() < 0.5:  # The model may also have ended at once, or within its reasoning.
                    messages += [{"role": "assistant"} | fields, {"role": "user", "content": "More."}]
                assert isinstance(reply := client.ask("Done.", messages, tools=tools), dict), (seed, reply)
                places = [(client.prompt.find(call), client.prompt.find(result)) for call, result in pairs]
                assert all(0 <= call < result for call, result in places), (seed, client.prompt)
                assert places == sorted(places, key=lambda place: place[1]) and "Be brief." in client.prompt
