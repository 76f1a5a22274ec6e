"""The requests of `bench_options.py`: every sampling option and route, and single calls up to the stated limits."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from benchmarks.server.host_workloads import random_ids

CONTEXT = 2**17
PROMPT = [300] * 8
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}{% for m in messages %}<{{ m.role }}>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}{% endfor %}"
    "<assistant>{% if enable_thinking %}<think>{% endif %}"
)
_USER = {"role": "user", "content": "a"}
_STOP = "Observation: "
SCHEMA = {"type": "object", "properties": {"a": {"type": "string"}}, "required": ["a"]}


class Case(NamedTuple):
    """A call to an HTTP route, or to the interface "python" or "nemo_rl".

    Attributes:
        body: The JSON body, or else the fields of `SamplingParams`. `stream` then stands for `keep_partial`.
        answer: A text that each sample has generated already.
    """

    route: str
    body: dict[str, Any] | None = None
    answer: str = ""

    def with_fields(self, **sampling: Any) -> Case:
        """Return the case with further sampling parameters."""
        body = self.body or {}
        if self.route == "/generate":
            return self._replace(body=body | {"sampling_params": body["sampling_params"] | sampling})
        return self._replace(body=body | sampling)


def generate(fields: dict[str, Any] | None = None, **sampling: Any) -> Case:
    return Case(
        "/generate", {"input_ids": PROMPT, "sampling_params": {"max_new_tokens": 1} | sampling} | (fields or {})
    )


def completion(**fields: Any) -> Case:
    return Case("/v1/completions", {"prompt": PROMPT, "max_new_tokens": 1} | fields)


def chat(**fields: Any) -> Case:
    return Case("/v1/chat/completions", {"messages": [_USER], "max_new_tokens": 1} | fields)


def _tools(count: int) -> list[dict[str, Any]]:
    return [{"type": "function", "function": {"name": f"f{i}", "parameters": SCHEMA}} for i in range(count)]


def _biases(count: int) -> dict[int, float]:
    return dict.fromkeys(range(5000, 5000 + count), -9.0)


def _stops(count: int, length: int = 1) -> list[str]:
    return [f"<{i}> ".rjust(length, "x") for i in range(count)]


_LOGPROBS = {"return_logprob": True}
_THINKING = {"chat_template_kwargs": {"enable_thinking": True}}
PLAIN = generate()
#: The options at sizes that users send.
OPTIONS = {
    "no option": PLAIN,
    "temperature, top_k, top_p, seed": generate(temperature=0.7, top_k=20, top_p=0.9, sampling_seed=1),
    "min_p": generate(min_p=0.05),
    "penalties": generate(repetition_penalty=1.1, frequency_penalty=0.1, presence_penalty=0.1),
    "logit_bias of 300": generate(logit_bias=_biases(300)),
    "min_new_tokens, 300 stop_token_ids": generate(min_new_tokens=50_000, stop_token_ids=list(_biases(300))),
    "stop '</answer>'": generate(stop="</answer>"),
    "stop 'Observation: '": generate(stop=_STOP),
    "stop 'Observation: ', min_new_tokens": generate(stop=_STOP, min_new_tokens=4, no_stop_trim=True),
    "16 stop strings": generate(stop=_stops(16)),
    "return_logprob": generate(_LOGPROBS | {"return_text_in_logprobs": True}),
    "top_logprobs_num 5": generate(_LOGPROBS | {"top_logprobs_num": 5}),
    "flat top logprobs 10": generate(
        _LOGPROBS
        | {"top_logprobs_num": 10, "return_flat_raw_output_top_logprobs": True}
        | {"return_flat_raw_top_logprobs_b64": True}
    ),
    "return_sampling_mask": generate({"return_sampling_mask": True}, top_p=0.9),
    "return_top_p_log_probs": generate(_LOGPROBS, top_p=0.9, custom_params={"return_top_p_log_probs": True}),
    "require_reasoning, cache_salt": generate({"require_reasoning": True, "cache_salt": "a"}),
    "thinking_token_budget": generate({"thinking_token_budget": 50_000}),
    "regex": generate(regex="[ 0-9a-f]+!"),
    "ebnf": generate(ebnf='root ::= [ 0-9a-f]+ "!"'),
    "json_schema": generate(json_schema=SCHEMA),
    "json_schema after reasoning": generate({"require_reasoning": True}, json_schema=SCHEMA),
    "stream": generate({"stream": True}),
    "stream, return_logprob, require_reasoning": generate(_LOGPROBS | {"stream": True, "require_reasoning": True}),
    "stream, top_logprobs_num 5": generate(_LOGPROBS | {"stream": True, "top_logprobs_num": 5}),
    "completion, logprobs 5": completion(logprobs=5),
    "completion, stream, logprobs": completion(stream=True, logprobs=0),
    "chat, tools, reasoning, meta_info": chat(tools=_tools(8), return_meta_info=True, logprobs=True, **_THINKING),
    "chat, stream, tools, stop": chat(stream=True, tools=_tools(8), stop=_STOP),
    "chat, forced call": chat(tools=_tools(8), tool_choice="required"),
    "python": Case("python", {}),
    "python, stop, logit_bias of 300": Case("python", {"stop": _STOP, "logit_bias": _biases(300)}),
    "python, top_logprobs 5": Case("python", {"top_logprobs": 5}),
    "python, keep_partial": Case("python", {"stream": True}),
    "nemo_rl": Case("nemo_rl", {}),
    "nemo_rl, stop, top_p": Case("nemo_rl", {"stop": _STOP, "top_p": 0.9}),
    # These two are larger than what users send.
    "4,096 stop strings": generate(stop=_stops(4096)),
    "logit_bias of 4,000": generate(logit_bias=_biases(4000)),
}


def _prompt(length: int) -> dict[str, Any]:
    return {"input_ids": random_ids(length)}


def _prompts(count: int, length: int) -> dict[str, Any]:
    return {"input_ids": [random_ids(length) for _ in range(count)]}


def _answered(case: Case, text: str) -> Case:
    return case._replace(answer=text)


_THOUGHT = "ab c" * 8_000
#: Single calls. Their bodies are built only when they are sent.
CALLS: dict[str, Callable[[], Case]] = {
    "a prompt of 128,000 tokens": lambda: generate(_prompt(128_000)),
    "a text of 128,000 characters": lambda: generate({"input_ids": None, "text": "ab c" * 32_000}),
    "1,024 samples": lambda: generate(n=1024),
    "1,024 samples, logit_bias of 4,000": lambda: generate(n=1024, logit_bias=_biases(4000)),
    "1,024 prompts, logit_bias of 4,000": lambda: generate(_prompts(1024, 8), logit_bias=_biases(4000)),
    "1,024 samples, 4,000 stop_token_ids, min_new_tokens": lambda: generate(
        n=1024, stop_token_ids=list(_biases(4000)), min_new_tokens=1
    ),
    "1,024 samples, 4,000 stop strings": lambda: generate(n=1024, stop=_stops(4000)),
    "16 samples, 4,096 stop strings of 1,024": lambda: generate(n=16, stop=_stops(4096, 1024), max_new_tokens=8),
    "1,024 samples, json_schema": lambda: generate(n=1024, json_schema=SCHEMA),
    "256 samples of 32,000 tokens": lambda: generate(_prompt(32_000), n=256),
    "1,024 samples of 64,000 tokens (1 GiB)": lambda: generate(_prompt(64_000), n=1024),
    "512 samples of 128,000 tokens (1 GiB)": lambda: generate(_prompt(128_000), n=512),
    "64 prompts of 8,000 tokens": lambda: generate(_prompts(64, 8_000)),
    "a body of 64 MiB": lambda: generate(_prompts(80, 128_000), max_new_tokens=0),
    "a body of 64 MiB in lists of 64 ids": lambda: generate({"kv_hints": [random_ids(64)] * 160_000}),
    "a body of 64 MiB in 4 million lists": lambda: generate({"kv_hints": [[1000, 200, 3000]] * 4_190_000}),
    "16 answers of 32,000, require_reasoning": lambda: _answered(generate({"require_reasoning": True}, n=16), _THOUGHT),
    "an answer of 32,000, 4,096 stop strings": lambda: _answered(generate(stop=_stops(4096)), _THOUGHT),
    "a chat of 8,000 messages": lambda: chat(messages=[_USER, {"role": "assistant", "content": "b"}] * 4_000 + [_USER]),
    "1,024 samples, 400 tools": lambda: chat(tools=_tools(400), n=1024),
    **{
        f"an answer of 128,000 characters of {tag}": lambda tag=tag: _answered(
            chat(tools=_tools(1)), tag * (128_000 // len(tag))
        )
        for tag in ("<tool_call>", "<think></think>", '<tool_call>{"name": "f0"}</tool_call>')
    },
    "/tokenize of 2,000,000 characters": lambda: Case("/tokenize", {"prompt": "ab c" * 500_000}),
    "/detokenize of 2,097,152 tokens": lambda: Case("/detokenize", {"tokens": random_ids(2**21)}),
    "python, 256 samples of 32,000 tokens": lambda: Case("python", {"n": 256, **_prompt(32_000)}),
    "nemo_rl, 256 rows of 8,000 tokens": lambda: Case("nemo_rl", {"n": 256, **_prompt(8_000)}),
}
#: Calls whose work grows with the running requests. They are sent while 256 answers of 32,000 tokens run.
STATUS_CALLS = {route: partial(Case, route) for route in ("/metrics", "/server_info", "/get_load", "/health_generate")}
STATUS_CALLS["/partial_responses"] = partial(Case, "/partial_responses", {"known": {}})
