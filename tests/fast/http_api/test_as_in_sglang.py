"""A server builds SGLang's prompt and distribution from a chat, while the servers of `Generation` keep NeMo RL's.

tests/hosts/servers/test_sglang_differences.py sends such chats to a real SGLang.
"""

import httpx
import pytest
from chat_model import chat_tokenizer
from frontend_support import FakeEngine, served

TEXT = "{% for m in messages %}[{{ m.role }}:{{ m.content }}]{% endfor %}{% if add_generation_prompt %}>{% endif %}"
PARTS = TEXT.replace(
    "{{ m.content }}",
    "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}({{ p.text }}){% endfor %}{% endif %}",
)
#: SGLang would print the list of parts here, because of a word in a comment.
MISTAKEN = "{# revision 2 #}" + TEXT
USER, BEGUN = {"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}
CALL = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
CALLED = '[user:q][assistant:a\n<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>]>'
CONTINUE = {"continue_final_message": True}


def parts(role, *texts):
    return {"role": role, "content": [{"type": "text", "text": text} for text in texts or "xy"]}


@pytest.mark.parametrize(
    ("template", "messages", "fields", "as_sglang", "as_nemo_rl"),
    [
        (TEXT, [USER, BEGUN], {}, "[user:q][user:a]>", "[user:q][assistant:a]>"),
        (TEXT, [USER, BEGUN], {"add_generation_prompt": False}, "[user:q][assistant:a]", "[user:q][assistant:a]"),
        (TEXT, [USER, BEGUN | {"tool_calls": [CALL]}], {}, CALLED, CALLED),
        (TEXT, [USER, BEGUN], CONTINUE, "[user:q]>a", "[user:q][assistant:a"),
        (TEXT, [USER, parts("assistant")], CONTINUE, "[user:q]>x y", "[user:q][assistant:xy"),
        (TEXT, [USER, BEGUN, USER], CONTINUE, "[user:q][assistant:a][user:q]>", "[user:q][assistant:a][user:q"),
        (TEXT, [parts("user"), parts("assistant")], {}, "[user:x y][user:x y]>", "[user:xy][assistant:xy]>"),
        (PARTS, [parts("user"), parts("tool")], {}, "[user:(x)(y)][tool:x y]>", "[user:xy][tool:xy]>"),
        (PARTS, [parts("user", "x")], {}, "[user:(x)]>", "[user:x]>"),
        (PARTS, [USER, parts("assistant")], {}, "[user:q][assistant:(x)(y)]>", "[user:q][assistant:xy]>"),
        (MISTAKEN, [parts("user")], {}, "[user:xy]>", "[user:xy]>"),
    ],
)
def test_the_prompt_and_the_order_of_top_k_and_top_p(template, messages, fields, as_sglang, as_nemo_rl):
    tokenizer = chat_tokenizer(template=template)
    body = {"messages": messages, "max_tokens": 1, "top_k": 5, "top_p": 0.5, **fields}
    for follows, expected in ((True, as_sglang), (False, as_nemo_rl)):
        engine = FakeEngine(tokenizer)
        with (
            served(engine, settings={"openai_as_sglang": follows}) as handle,
            httpx.Client(base_url=handle.url) as http,
        ):
            http.post("/v1/chat/completions", json=body).raise_for_status()
            tokens = http.post("/tokenize", json=body).json()["tokens"]
        (request,) = engine.submitted
        assert (tokenizer.decode(request.prompt_ids), request.sampling.top_p_first) == (expected, follows)
        assert tokens == list(request.prompt_ids)
