"""One set of requests for SGLang, our server and the stand-ins, and the comparison of their replies.

The models have one token for each of a-z, 0-9 and the space, and a context of `CONTEXT` tokens.
"""

import json
from array import array
from base64 import b64decode
from itertools import batched, product

CONTEXT = 128
EOS = 1
PROMPT = [3, 4, 5, 6, 7, 8]
#: Chat templates that take a message's content as a text, and as parts. Their marks are in the vocabulary.
TEXT = (
    "{% for t in tools or [] %}6{{ t.function.name }}{{ t.function.description }}"
    "{{ t.function.parameters.properties | join }}{{ t.function | join if keys }}{% endfor %}"
    "{% for m in messages %}{{ m.role }}1{{ m.content }}{% for c in tools and m.tool_calls or [] %}"
    "5{{ c.function.name }}{{ c.function.arguments | items | map('join') | join }}{% endfor %}2{% endfor %}"
    "{% if add_generation_prompt %}3{% endif %}"
)
PARTS = TEXT.replace(
    "{{ m.content }}",
    "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}4{{ p.text }}{% endfor %}{% endif %}",
)
#: Fields that differ between two calls of the same server.
_VOLATILE = ("id", "created", "e2e_latency", "queue_time", "decode_throughput", "cached_tokens")
MISSING = "(missing)"


def generate(sampling=None, prompt=None, **fields):
    sampling = {"temperature": 0, "max_new_tokens": 4, **(sampling or {})}
    body = {**(prompt or {"input_ids": PROMPT}), "sampling_params": sampling, "return_logprob": True}
    return "/generate", body | fields


def limits(eos=EOS):
    """Yield the requests whose status, length and finish reason do not depend on the model."""
    for new in (0, 1, 2):
        yield f"length: {new} new", generate({"max_new_tokens": new, "ignore_eos": True})
    for left, new in (*product((8, 7), (0, 1, 5)), (8, 6), (8, 7), (8, 8), (8, 9), *product((6, 1, 0, -1), (0, 1))):
        prompt = {"input_ids": [3 + i % 30 for i in range(CONTEXT - left)]}
        yield f"context: {left} left, {new} new", generate({"max_new_tokens": new, "ignore_eos": True}, prompt)
    for new in (1, 2):
        yield f"eos: {new} new", generate({"max_new_tokens": new, "logit_bias": {str(eos): 100}})
    for name, value in [
        ("max_new_tokens", -1),
        ("temperature", -1),
        ("top_p", 0),
        ("top_p", 2),
        ("top_k", 0),
        ("foo", 1),
    ]:
        yield f"range: {name} {value}", generate({"temperature": 1, "top_k": 1, "ignore_eos": True, name: value})


def stops(ids, text):
    """`ids` and `text` are the beginning of the greedy response to `PROMPT`."""
    eos = {"logit_bias": {str(EOS): 100}}
    cases = {
        "string": {"stop": text[1:3]},
        "strings": {"stop": [text[2:4], text[1:4]]},
        "token": {"stop_token_ids": [ids[0]]},
        "none": {"stop": None, "stop_token_ids": []},
        "token at the limit": {"stop_token_ids": [ids[0]], "max_new_tokens": 1},
        "string at the limit": {"stop": [text[:2]], "max_new_tokens": 2},
        "string with ignore_eos": {"stop": [text[1:3]], "ignore_eos": True},
        "token with ignore_eos": {"stop_token_ids": [ids[0]], "ignore_eos": True},
        "string within min_new_tokens": {"stop": [text[:1]], "min_new_tokens": 3},
        "biased eos": eos,
        "biased eos with ignore_eos": eos | {"ignore_eos": True},
        "biased eos within min_new_tokens": eos | {"min_new_tokens": 3},
    }
    ways = {"trimmed": {}, "as in slime": {"no_stop_trim": True, "skip_special_tokens": False}}
    for (name, case), (way, shown), stream in product(cases.items(), ways.items(), (False, True)):
        yield (
            f"stop: {name}, {way}{', streamed' * stream}",
            generate({"max_new_tokens": 6} | shown | case, stream=stream),
        )


def sampling():
    cases = {
        "penalized by repetition": {"repetition_penalty": 1.5},
        "penalized by frequency": {"frequency_penalty": 1.0},
        "penalized by presence": {"presence_penalty": 1.0},
        "biased": {"logit_bias": {"7": 2.0}},
        "top_k": {"temperature": 0.7, "top_k": 1},
        "top_p": {"temperature": 0.7, "top_p": 1e-6},
        "min_p": {"temperature": 0.7, "min_p": 1.0},
        "cold": {"temperature": 1e-7},
        "n": {"n": 2},
        "seed": {"sampling_seed": 1},
        "stop_regex": {"stop_regex": "a+"},
        "custom_params": {"custom_params": {"x": 1}},
        "empty stop": {"stop": [""]},
        "unlimited": {"max_new_tokens": None, "stop_token_ids": list(range(40))},
    }
    for name, case in cases.items():
        yield f"sampling: {name}", generate(case, top_logprobs_num=2)


def nuclei():
    """Of their replies, only the first token's nucleus is compared."""
    asked = {"max_new_tokens": 1, "custom_params": {"return_top_p_token_ids": True}}
    for temperature, top_k, top_p, min_p in [*product((1.0, 0.1), (-1, 4, 20), (0.2, 0.7), [0]), (1.0, 20, 0.3, 1e-3)]:
        case = dict(temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p)
        yield f"nucleus: {' '.join(f'{name} {value}' for name, value in case.items())}", generate(case | asked)


def scores():
    kinds = {"plain": {}, "top": {"top_logprobs_num": 2}, "chosen": {"token_ids_logprob": [3, 9]}}
    kinds["text"] = {"return_text_in_logprobs": True}
    for (name, kind), start, new in product(kinds.items(), (-1, 0, 1, 5), (0, 2)):
        yield (
            f"score: {name}, {new} new, from {start}",
            generate({"max_new_tokens": new}, logprob_start_len=start, **kind),
        )


def prompts():
    yield "prompt: no logprobs", generate(return_logprob=False)
    yield "prompt: none", ("/generate", {})
    cases = {
        "text": {"text": "hello"},
        "empty text": {"text": ""},
        "text and ids": {"text": "hello", "input_ids": PROMPT},
        "batch": {"input_ids": [PROMPT, [9, 10]]},
        "batch of one": {"input_ids": [PROMPT]},
        "texts": {"text": ["a", "bc"]},
    }
    for name, case in cases.items():
        yield f"prompt: {name}", generate(prompt=case)
    yield "prompt: texts with n", generate({"n": 2}, cases["texts"])
    fields = dict(
        rid="x", image_data=None, lora_path=None, priority=1, return_routed_experts=False, session_params=None
    )
    yield "prompt: further fields", generate(**fields)


def chats():
    def message(role, *texts):
        return {"role": role, "content": texts[0] if len(texts) == 1 else [{"type": "text", "text": x} for x in texts]}

    user, begun, continued = message("user", "hi"), message("assistant", "ab"), {"continue_final_message": True}
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    calling = {"role": "assistant", "content": None, "tool_calls": [call]}
    cases = {
        "plain": {},
        "ends with the assistant": {"messages": [user, begun]},
        "ends with the assistant's parts": {"messages": [user, message("assistant", "a", "b")]},
        "ends with a call": {"messages": [user, calling]},
        "continues the assistant": {"messages": [user, begun], **continued},
        "continues the assistant's parts": {"messages": [user, message("assistant", "a", "b")], **continued},
        "continues the user": {"messages": [user, begun, user], **continued},
        "one part": {"messages": [{"role": "user", "content": [{"type": "text", "text": "a"}]}]},
        "parts": {"messages": [message(role, "a", "b") for role in ("system", "user", "assistant", "user")]},
        "parts of a result": {"messages": [user, begun, message("tool", "a", "b") | {"tool_call_id": "1"}]},
        "hidden call": {"messages": [user, calling, message("tool", "a") | {"tool_call_id": "1"}]},
        "no messages": {"messages": []},
        "no sampling fields": {"temperature": None, "seed": 1, "ignore_eos": True},  # SGLang ignores the seed.
        "logprobs": {"logprobs": True, "top_logprobs": 2},
        "n": {"n": 2},
        "streamed": {"stream": True, "stream_options": {"include_usage": True}},
        "max_completion_tokens": {"max_tokens": None, "max_completion_tokens": 3},
        "input_ids": {"input_ids": PROMPT, "logprobs": True, "return_meta_info": True},
    }
    chat = {"model": "m", "messages": [user], "temperature": 0, "max_tokens": 4}
    for name, case in cases.items():
        shown = {"return_prompt_token_ids": "stream" not in case}
        yield f"chat: {name}", ("/v1/chat/completions", chat | shown | case)


def tool_prompts():
    """They are only tokenized, because the vocabulary cannot spell a forced call."""

    def tool(name):
        parameters = {"type": "object", "properties": {"y": {"type": "string"}, "x": {"type": "integer"}}}
        return {"type": "function", "function": {"name": name, "description": "d", "parameters": parameters}}

    user = {"role": "user", "content": "hi"}
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"y": "a", "x": 7}'}}
    result = {"role": "tool", "content": "b", "tool_call_id": "1"}
    cases = {
        "offered": {},
        "none": {"tool_choice": "none"},
        "required": {"tool_choice": "required"},
        "named": {"tool_choice": {"type": "function", "function": {"name": "g"}}},
        "keys": {"chat_template_kwargs": {"keys": True}},
        "called": {"messages": [user, {"role": "assistant", "content": None, "tool_calls": [call]}, result]},
    }
    for name, case in cases.items():
        yield (
            f"tools: {name}",
            ("/tokenize", {"model": "m", "messages": [user], "tools": [tool("f"), tool("g")]} | case),
        )


def completions():
    cases = {
        "plain": {},
        "texts": {"prompt": ["a", "b"]},
        "logprobs": {"logprobs": 2},
        "echo": {"echo": True, "logprobs": 1, "max_tokens": 1},
        "streamed": {"stream": True},
        "n": {"n": 2},
    }
    plain = {"model": "m", "prompt": PROMPT, "temperature": 0, "max_tokens": 4}
    for name, case in cases.items():
        yield f"completion: {name}", ("/v1/completions", plain | case)
    yield "tokens: tokenize", ("/tokenize", {"model": "m", "prompt": "hello"})
    yield "tokens: detokenize", ("/detokenize", {"model": "m", "tokens": PROMPT})


def controls():
    """Of their replies, only the status is compared."""
    for route in ("health", "health_generate", "model_info", "server_info", "v1/models", "v1/loads", "get_load"):
        yield f"control: {route}", (f"/{route}", None)
    bodies = {
        "abort_request": {"rid": "none"},
        "flush_cache": {},
        "pause_generation": {},
        "continue_generation": {},
        "destroy_weights_update_group": {"group_name": "none"},
        "update_weight_version": {"new_version": "7"},
    }
    for route, body in bodies.items():
        yield f"control: {route}", (f"/{route}", body)


def all_requests(ids, text):
    groups = [limits(), stops(ids, text), sampling(), nuclei(), scores(), prompts(), chats(), tool_prompts()]
    groups += [completions(), controls()]
    return {name: request for group in groups for name, request in group}


def answer(http, name, route, body):
    """Send a request, and return what is compared of its reply."""
    reply = http.get(route) if body is None else http.post(route, json=body)
    if not reply.is_success or name.startswith("control:"):
        return {"status": reply.status_code}
    if not reply.text.startswith("data:"):
        content = reply.json()
    else:
        events = [json.loads(line[5:]) for line in reply.text.splitlines() if line.startswith("data: {")]
        content = events[-1] if route == "/generate" else _joined(events)
    for one in content if isinstance(content, list) else [content]:
        if isinstance(one, dict) and "output_topk_shape" in one.get("meta_info", ()):
            _unpack_top_logprobs(one["meta_info"])
    if name.startswith("nucleus:"):
        content = {"nucleus": sorted(array("i", b64decode(content["meta_info"]["top_p_token_ids"])))}
    return {"status": reply.status_code, "body": content}


def _unpack_top_logprobs(meta):
    """Undo the packing of slime v0.4.0's SGLang, so that the values are compared."""
    ids, logprobs = (
        array("i", b64decode(meta.pop("output_topk_token_ids"))),
        b64decode(meta.pop("output_topk_log_probs")),
    )
    entries = [[logprob, token, None] for logprob, token in zip(array("f", logprobs), ids, strict=True)]
    meta["output_top_logprobs"] = list(map(list, batched(entries, meta.pop("output_topk_shape")[1])))


def _joined(events):
    choices = [choice for event in events for choice in event.get("choices", ())]
    text = "".join(one.get("text") or one.get("delta", {}).get("content") or "" for one in choices)
    ends = [one["finish_reason"] for one in choices if one.get("finish_reason")]
    return {"text": text, "finish_reasons": ends, "usage": events[-1].get("usage")}


def outcome(answered):
    """Return the part of an answer to one of `limits` that a stand-in must share with SGLang."""
    if "body" not in answered:
        return answered
    meta = answered["body"]["meta_info"]
    return {"status": 200, "body": {"length": len(meta["output_token_logprobs"]), "end": meta["finish_reason"]["type"]}}


def differences(theirs, ours, path=""):
    """Yield the path and both values wherever `ours` differs from `theirs`. It may have further fields."""
    if not path and theirs["status"] != ours["status"]:
        yield "status", theirs["status"], ours["status"]
    elif isinstance(theirs, dict) and isinstance(ours, dict):
        for key, value in theirs.items():
            # A client reads null and a missing field alike.
            if key not in _VOLATILE and not key.endswith(("_ts", "_time")) and (value is not None or key in ours):
                yield from differences(value, ours.get(key, MISSING), f"{path}.{key}" if path else key)
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for one, other in zip(theirs, ours, strict=True):
            yield from differences(one, other, f"{path}[]")
    elif isinstance(theirs, float) and isinstance(ours, int | float):
        if not abs(theirs - ours) <= 1e-4:
            yield path, theirs, ours
    elif theirs != ours:
        yield path, theirs, ours
