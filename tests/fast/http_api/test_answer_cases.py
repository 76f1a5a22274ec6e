"""Grammars, reasoning and tool loops in the particular cases that have gone wrong with published models."""

import json
import logging
import random
import re

import pytest
from chat_families import FAMILIES, chats, tool

TEXT, INTEGER = {"type": "string"}, {"type": "integer"}
SCHEMA = {"type": "object", "properties": {"a": INTEGER}, "required": ["a"], "additionalProperties": False}
AS_JSON = {"response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": SCHEMA}}}
USER = {"role": "user", "content": "Go."}
THEN, FINAL = "<|end|><|start|>assistant", "<|channel|>final<|message|>"
ANALYSIS = f"<|channel|>analysis<|message|>Hm.{THEN}"
CALLING = "<|channel|>commentary to=functions.f <|constrain|>json<|message|>{}"
#: The text before a thought, after it, and before an answer.
THOUGHTS = {
    "qwen3": ("<think>", "</think>", ""),
    "olmo": ("<think>", "</think>", ""),
    "gemma": ("<|channel>thought", "<channel|>", ""),
    "ministral": ("[THINK]", "[/THINK]", ""),
    "gpt-oss": ("<|channel|>analysis<|message|>", THEN, FINAL),
}


def parts(message):
    calls = [json.loads(call["function"]["arguments"]) for call in message.get("tool_calls", ())]
    return message.get("reasoning_content", ""), message["content"], calls


def call(number, name):
    return {"id": f"call0000{number}", "type": "function", "function": {"name": name, "arguments": "{}"}}


@pytest.mark.parametrize(
    ("wish", "grammar", "expected"),
    [
        ("<think>so</think>4", {"regex": "<think>[a-z ]+</think>[0-9]+"}, None),
        ("<think>a<b</think>\n4", {"regex": r"\x3cthink>(?s:.*)<\/think>\s*\d"}, None),
        ('{"a":"<tool_call>"}', {"json_schema": {"properties": {"a": {"const": "<tool_call>"}}}}, None),
        ("</think>", {"ebnf": 'root ::= "</" tag ">"\ntag ::= "think"'}, None),
        ("a<|im_start|>", {"regex": r"a<\|im_start\|>"}, None),
        ("<|im_end|>", {"regex": r"<\|im_end\|>"}, None),
        ("\u0663", {"regex": r"\d"}, "0"),
        ("a/b", {"regex": "^a/b$"}, None),
        ("ab", {"ebnf": 'root ::= start "b"\nstart ::= "a"'}, None),
        ("", {"ebnf": 'root ::= "a"?'}, None),
        ("ab", {"ebnf": 'root ::= word "b"\nword ::= [a-z]+'}, None),
        ("start aA", {"ebnf": 'root ::= "start " a A # start\na ::= [a]\nA ::= "A"'}, None),
    ],
    ids=["G1", "escaped", "G2", "pieces", "special", "eos", "G3", "anchors", "G4", "empty", "overlapping", "names"],
)
def test_a_fixed_text_matches_whatever_its_tokens(wish, grammar, expected):
    with chats("qwen3") as client:
        assert client.generate(wish, **grammar) == (expected or wish)
        assert bool(client.engine.refused) == ("im_" in wish or bool(expected))


@pytest.mark.parametrize("family", ["qwen3", "olmo", "gemma", "ministral"])
def test_a_grammar_that_names_the_tags_covers_the_reasoning(family):
    opening, closing, _ = THOUGHTS[family]
    regex = f"{re.escape(opening)}[a-z]+{re.escape(closing)}[0-9]"
    with chats(family) as client:
        assert client.generate(text := f"{opening}abcd{closing}4", regex=regex) == text and not client.engine.refused
        assert parts(client.ask(text, regex=regex)) == ("abcd", "4", [])
        assert parts(client.ask(text, regex=regex, thinking_token_budget=2))[0] == "ab"


def test_a_schema_beside_json_object_is_enforced():
    with chats("qwen3") as client:
        reply = client.ask('{"b":1}', response_format={"type": "json_object", "schema": SCHEMA})
        assert reply["content"] == '{"a":1}'


@pytest.mark.parametrize("family", THOUGHTS)
@pytest.mark.parametrize("space", ["", "\n", " \n"])
def test_a_grammar_begins_after_the_reasoning(family, space):
    opening, closing, header = THOUGHTS[family]
    with chats(family) as client:
        for body, answer in (
            (AS_JSON, '{"a":1}'),
            (AS_JSON, "\n\n" * (not header) + '{"a":1}'),
            ({"regex": "x|y"}, "x"),
        ):
            reply = client.ask(f"{space}{opening}Hm <{closing}{header}{answer}", **body)
            assert parts(reply) == ("Hm <", answer, []) and not client.engine.refused
            assert parts(client.ask(header + answer, **body)) == ("", answer, [])


def test_a_prompt_may_open_a_thought_whose_tags_are_several_tokens():
    with chats("olmo") as client:
        assert parts(client.ask('Hm.</think>{"a":1}', enable_thinking=True, **AS_JSON)) == ("Hm.", '{"a":1}', [])
        client.ask("Hm.</think>x", enable_thinking=True, max_tokens=12, **AS_JSON)
        assert client.engine.refused[0] == len(client.engine.script) - 1, "one token ends the tag and spoils the JSON"


@pytest.mark.e2e
@pytest.mark.parametrize("family", THOUGHTS)
@pytest.mark.parametrize("seed", range(3))
def test_any_response_keeps_its_budget_and_its_grammar(family, seed):
    opening, closing, header = THOUGHTS[family]
    rng = random.Random(seed)
    with chats(family) as client:
        for _ in range(15):
            pieces = [opening, opening, closing, header, "\n", "ab", "abcdefgh", "<", opening[:3], closing[:4], "x"]
            budget = rng.randrange(4)
            grammar = rng.choice([{}, AS_JSON, {"regex": "<?[xy]"}])
            wish = opening * rng.randrange(2) + "".join(rng.choices(pieces, k=6))
            reply = client.ask(wish, thinking_token_budget=budget, max_tokens=150, **grammar)
            reasoning, content, _ = parts(reply)
            assert reasoning.count("a") + reasoning.count("b") <= budget + 2 * reasoning.count(opening), (wish, reply)
            if client.finish_reason == "stop" and grammar:
                assert re.fullmatch("<?[xy]", content) if "regex" in grammar else list(json.loads(content)) == ["a"], (
                    wish
                )


def test_the_label_of_a_thought_is_not_cut_off():
    with chats("gemma") as client:
        reply = client.ask('<|channel>thought\n{"a":1}', thinking_token_budget=0, **AS_JSON)
        assert parts(reply) == ("", '{"a":1}', [])


def test_the_budget_covers_all_thoughts_and_nothing_else():
    with chats("qwen3") as client:
        assert parts(client.ask("<think>ab</think><think>cdefghijkl</think>x", thinking_token_budget=2))[0] == "ab"
        assert parts(client.ask("Use <think> to begin.", thinking_token_budget=2)) == ("", "Use <think> to begin.", [])


@pytest.mark.parametrize(
    ("settings", "body"), [({"separate_reasoning": False}, {}), ({}, {"separate_reasoning": False})]
)
def test_reasoning_can_be_told_from_the_answer_without_a_parser(settings, body):
    with chats("gpt-oss", **settings) as client:
        assert parts(client.ask(f'{ANALYSIS}{FINAL}{{"a":1}}', **AS_JSON, **body)) == ("Hm.", '{"a":1}', [])
        assert parts(client.ask(f"{ANALYSIS}{FINAL}Hello.", **body)) == ("Hm.", "Hello.", [])
    with chats("gemma", **settings) as client:
        assert client.ask(text := "<|channel>thought\nHm.\n<channel|>Hello.", **body)["content"] == text


def test_headers_and_calls_of_gpt_oss_end_at_their_tags():
    with chats("gpt-oss") as client:
        reply = client.ask(f"<|channel|>commentary to=assistant?{THEN}{ANALYSIS}{FINAL}Hello.", tools=[tool({})])
        assert parts(reply) == ("Hm.", "Hello.", [])
        reply = client.ask(f"{ANALYSIS}{CALLING}<|call|><|start|>assistant{FINAL}It rains.", tools=[tool({})])
        assert parts(reply) == ("Hm.", "", [{}]) and client.finish_reason == "tool_calls"


EITHER = [{"required": ["id"]}, {"required": ["name"]}]
TREE = tool({"name": TEXT, "kids": {"type": "array", "items": {"$ref": "#"}}}, required=["name"])
COLOR = tool({"c": TEXT | {"oneOf": [{"const": "red"}, {"const": "green"}]}})
#: The tool, what the model wants, and the arguments, or None if the mask must interfere, or a text in the 400.
FORCED = {
    "F1": (tool({"n": {"anyOf": [INTEGER, {"const": "auto"}]}}), {"n": 5}, {"n": 5}),
    "F2": (COLOR, {"c": "blue"}, None),
    "F2 constant": (COLOR, {"c": "red"}, {"c": "red"}),
    "F3": (TREE, {"name": "a", "kids": '[{"name":"b"}]'}, {"name": "a", "kids": [{"name": "b"}]}),
    "F3 parameter": (TREE, {"name": "a", "kids": "[[]]"}, None),
    "F4": (
        tool({"home": SCHEMA, "work": {"$ref": "#/properties/home"}}),
        {"home": '{"a":1}', "work": '{"a":2}'},
        {"home": {"a": 1}, "work": {"a": 2}},
    ),
    "F5": (tool({"id": INTEGER, "name": TEXT}, required=[], oneOf=EITHER), {"id": 1}, "oneOf"),
    "F5 anyOf": (tool({"id": INTEGER, "name": TEXT}, required=[], anyOf=EITHER), {"name": "x"}, {"name": "x"}),
    "F5 neither": (tool({"id": INTEGER, "name": TEXT}, required=[], anyOf=EITHER), {}, None),
    "F6": (tool({}, additionalProperties=TEXT, minProperties=1), {"color": "red", "n": 5}, {"color": "red", "n": "5"}),
    "F6 empty": (tool({}, additionalProperties=TEXT, minProperties=1), {}, None),
    "F6 two": (tool({}, additionalProperties=TEXT, minProperties=2), {}, "minProperties"),
    "F7": (tool({"on": {"type": "boolean"}}), {"on": "True"}, {"on": True}),
    "looks like a number": (tool({"n": {"anyOf": [INTEGER | {"minimum": 9}, TEXT]}}), {"n": 5}, None),
    "not": (tool({"s": TEXT | {"not": {"const": "a"}}}), {}, '"not"'),
    "patterns": (tool({}, patternProperties={"^a": TEXT}), {}, "patternProperties"),
    "format": (tool({"s": TEXT | {"format": "ipv6"}}), {}, "ipv6"),
    "closing tag": (tool({"s": {"const": "</parameter>"}}), {}, "enum or lengths of s"),
    "impossible": (tool({"s": TEXT | {"pattern": "aaa", "maxLength": 2}}, required=[]), {}, "lengths of s"),
    "exploding": (tool({"s": {"allOf": [{"anyOf": [{"minLength": n}, {}]} for n in range(40)]}}), {}, "too many ways"),
    "remote": (tool({"s": {"$ref": "other.json"}}), {}, "$ref"),
    "endless": (tool({"s": {"$ref": "#/properties/s"}}), {}, "refers to itself"),
    "malformed": (tool({"s": TEXT | {"minLength": "a"}}), {}, "malformed"),
}


@pytest.mark.parametrize("case", FORCED)
def test_a_forced_call_with_unquoted_values_follows_its_schema(case):
    one, wanted, expected = FORCED[case]
    lines = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in wanted.items())
    with chats("qwen3.5") as client:
        wish = f"</think><tool_call>\n<function=f>\n{lines}</function>\n</tool_call>"
        reply = client.ask(wish, tools=[one], tool_choice="required", max_tokens=200)
        if isinstance(expected, str):
            assert expected in reply
        else:
            assert client.engine.refused if expected is None else parts(reply)[2] == [expected]


@pytest.mark.parametrize(
    ("family", "wish"),
    [
        ("qwen3", '<tool_call>\n{"name": "f", "arguments": {"env":{"k":1,"k":2}}}\n</tool_call>'),
        ("gemma", "<|tool_call>call:f{env:{k:1,k:2}}<tool_call|>"),
        ("olmo", '<function_calls>f(env={"k":1,"k":2})</function_calls>'),
    ],
)
def test_a_forced_call_may_repeat_a_key(family, wish):
    with chats(family) as client:
        reply = client.ask(wish, tools=[tool({"env": {"type": "object"}})], tool_choice="required")
        assert parts(reply)[2] == [{"env": {"k": 1}}]


@pytest.mark.parametrize("family", ["qwen3", "llama", "gpt-oss"])
def test_a_response_with_a_schema_may_be_one_call_instead(family):
    header = FINAL * (family == "gpt-oss")
    calls = {
        "qwen3": '<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>',
        "llama": '{"name": "f", "parameters": {}}',
    }
    body = dict(tools=[tool({})], parallel_tool_calls=False, **AS_JSON)
    with chats(family) as client:
        assert parts(client.ask(header + '{"a": 1}', **body)) == ("", '{"a": 1}', [])
        assert parts(client.ask(calls.get(family, CALLING) * 2, **body)) == ("", "", [{}])


@pytest.mark.parametrize("arguments", ["{{ f.arguments | tojson }}", "{}"])
def test_gpt_oss_takes_its_own_messages_back(arguments):
    tools = [tool({}), tool({}, "g")]
    template = FAMILIES["gpt-oss"].template.replace("{{ f.arguments | tojson }}", arguments)
    with chats(FAMILIES["gpt-oss"]._replace(template=template)) as client:
        message = client.ask(f"{ANALYSIS}<|channel|>commentary<|message|>One moment.{THEN}{CALLING}", tools=tools)
        assert parts(message) == ("Hm.", "One moment.", [{}])
        client.ask("", [USER, message, {"role": "tool", "content": "rain"}], tools=tools)
        assert re.search(r"(?s)Hm\..*One moment\..*functions\.f.*rain", client.prompt)
        results = [
            {"role": "tool", "tool_call_id": f"call0000{n}", "content": text} for n, text in ((2, "noon"), (1, "rain"))
        ]
        client.ask("", [USER, {"role": "assistant", "tool_calls": [call(1, "f"), call(2, "g")]}, *results], tools=tools)
        assert re.findall(r"to=functions\.(.)|functions\.(.<\|message\|>\w+)", client.prompt) == [
            ("f", ""), ("", "f<|message|>rain"), ("g", ""), ("", "g<|message|>noon"),
        ]  # fmt: skip


@pytest.mark.parametrize(
    ("family", "wish"),
    [
        ("mistral-nemo", '[TOOL_CALLS][{"name": "f", "arguments": {}, "id": "a1b2c3d4e"}]'),
        ("gemma", "<|channel>thought\nHm.\n<channel|><|tool_call>call:f{}<tool_call|>"),
        ("gemma", "<|channel>thought\n\nHm.\n\n\n<channel|><|tool_call>call:f{}<tool_call|>"),
        ("minimax", 'Hm.\n</think>\n\nSo.\n<minimax:tool_call>\n<invoke name="f">\n</invoke>\n</minimax:tool_call>'),
        ("qwen3", '<think>\nHm.\n</think>\n\n<tool_call>\n{"name": "f", "arguments": {"a":1 }}\n</tool_call>'),
        ("qwen3", 'So. \n\n<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'),
        (
            FAMILIES["qwen3"]._replace(
                template=re.sub("{% if m.tool_calls", "{% if false", FAMILIES["qwen3"].template)
            ),
            'So.\n<tool_call>\n{"name": "f", "arguments": {"a": 1}}\n</tool_call>',
        ),
    ],
    ids=["T3", "T4", "T4 blank lines", "T4 minimax", "own JSON", "own spacing", "a template without calls"],
)
def test_the_next_prompt_begins_with_the_tokens_that_the_model_wrote(family, wish):
    messages = [{"role": "system", "content": "Be brief."}, USER]
    with chats(family) as client:
        message = client.ask(wish, messages, tools=[tool({})])
        before = client.prompt_ids + client.engine.script
        result = {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": "rain"}
        client.ask("", [*messages, message, result], tools=[tool({})])
        assert client.prompt_ids[: len(before)] == before and "rain" in client.prompt


def test_reasoning_in_the_content_is_not_closed_twice():
    family = FAMILIES["deepseek-v3.1"]
    template = family.template.replace("</think>", "<think></think>", 1).replace("｜></think>", "｜><think>")
    with chats(family._replace(template=template), separate_reasoning=False) as client:
        client.ask("", [USER, client.ask("Hm.</think>Hello."), USER])
        assert "<｜Assistant｜><think></think>Hello." in client.prompt


@pytest.mark.parametrize("parser", ["auto", "deepseekv32"])
def test_deepseek_v32_marks_its_strings(parser):
    values = "".join(
        f'<｜DSML｜parameter name="{key}" string="{is_string}">5</｜DSML｜parameter>\n'
        for key, is_string in (("n", "false"), ("s", "true"))
    )
    invoke = f'<｜DSML｜invoke name="f">\n{values}</｜DSML｜invoke>'
    wish = f"</think><｜DSML｜function_calls>\n{invoke}\n</｜DSML｜function_calls>"
    with chats("deepseek-v3.2", tool_call_parser=parser) as client:
        for choice in ("auto", "required"):
            reply = client.ask(wish, tools=[tool({"n": {}, "s": {}})], tool_choice=choice)
            assert parts(reply) == ("", "", [{"n": 5, "s": "5"}])


def test_a_template_that_hides_tools_is_logged_once(caplog, recwarn):
    with chats(FAMILIES["qwen3"]._replace(template="{{ messages[0].content }} Once.")) as client:
        with caplog.at_level(logging.WARNING):
            for _ in range(3):
                client.ask("", tools=[tool({})])
    assert caplog.text.count("does not show `tools`") == 1 and not [one for one in recwarn if "tools" in str(one)]


def test_tokenize_and_detokenize_answer_as_sglang_does():
    with chats("qwen3") as client:
        ids = client.tokenizer.encode("é<|im_end|>")
        client.engine.serving = False

        def post(path, **body):
            return client.post(path, "", body)

        assert post("/tokenize", prompt="é<|im_end|>") == {"tokens": ids, "count": 3, "max_model_len": 1 << 16}
        assert post("/v1/tokenize", prompt=["é", ""]) == {
            "tokens": [ids[:2], []],
            "count": [2, 0],
            "max_model_len": 1 << 16,
        }
        assert post("/detokenize", tokens=ids) == {"text": "é"} and post("/detokenize", tokens=[]) == {"text": ""}
        assert post("/v1/detokenize", tokens=[ids, []], skip_special_tokens=False) == {"text": ["é<|im_end|>", ""]}
        for bad in ([-1], [10**30], [True], [[1], 2], ["a"], None):
            assert post("/detokenize", tokens=bad)["error"]["param"] == "tokens"
        for bad in ({}, {"prompt": [1]}, {"prompt": "a", "messages": [USER]}, {"prompt": [""] * 20000}):
            assert "prompt" in post("/tokenize", **bad)["message"]
        client.engine.serving = True
        client.ask("")
        assert post("/tokenize", messages=[USER])["tokens"] == client.prompt_ids
