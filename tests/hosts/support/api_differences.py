"""Every known difference between the replies of SGLang and those of our server or a stand-in, with its reason.

`test_sglang_differences.py` fails for a difference that is not here, and for an entry that no longer occurs.
`python docs/generate.py` writes docs/reference/sglang_differences.md from this file.
"""

import re
from typing import NamedTuple


class Difference(NamedTuple):
    """The first four fields are a row of the manual's table.

    Attributes:
        requests: A pattern for the start of the names in `api_requests.py`. Empty if a CPU cannot show the difference.
        paths: A pattern for the ends of the paths in their replies.
    """

    case: str
    sglang: str
    ours: str
    reason: str
    requests: str = ""
    paths: str = ""

    def covers(self, request, path):
        return bool(self.requests and re.match(self.requests, request) and re.search(rf"(^|\.)({self.paths})$", path))


_LOGPROBS = r"output_(token|top)_logprobs(\[\])+"
_END = r"finish_reason\.\w+|text"
_LENGTH = rf"{_END}|output_ids|completion_tokens|output_token_logprobs(_length)?"
_PROMPT = r"prompt_token_ids|content|prompt_tokens|total_tokens"
_MESSAGE = "calls|content|end"

#: The manual's sections.
OF_SERVER = {
    "Prompts and distributions": [
        Difference(
            "A chat that leaves out `temperature`, `top_k`, `top_p`, `min_p` or `repetition_penalty`",
            "Takes it from the model's `generation_config.json`",
            "Leaves the distribution as it is",
            "Many models set `top_k` there. A trainer does not know of that cut, so it would train off-policy. "
            "Send these fields to get SGLang's distribution.",
            "chat: no sampling fields, with parts and defaults",
            "content",
        ),
        Difference(
            "`top_k` with `top_p` and speculative decoding",
            "`top_p` becomes a fraction of the `top_k` tokens",
            "It stays a fraction of the whole distribution",
            "Drafts never change the distribution here. This was read from SGLang's GPU code.",
        ),
        Difference(
            "`top_k` with `top_p` and `min_p`",
            "`top_p` is a fraction of the `top_k` tokens on a GPU, for the whole batch. On a CPU and in the nuclei that it "
            "reports, it is a fraction of the whole distribution.",
            "As on SGLang's GPU, for that request alone, and the nuclei are the sampled ones",
            "A trainer must mask the tokens that the sampler has removed.",
            "nucleus: .* min_p 0.001",
            "nucleus",
        ),
        Difference(
            "`top_logprobs_num` without `return_text_in_logprobs`, in the images of slime v0.4.0 and later",
            "Returns packed arrays in `output_topk_*`",
            "Returns `output_top_logprobs`, unless the server has `--enable-score-centering`",
            "Only slime's patch packs them, and only score centering reads them. The launcher then passes that flag.",
        ),
        Difference(
            "A seed",
            "Takes effect with deterministic inference",
            "Always takes effect, and gives other tokens of the same distribution",
            "The random generators differ.",
            "chat: no sampling fields$",
            "content",
        ),
        Difference(
            "A chat that ends with an assistant's tool call",
            "Drops the call, and makes the rest a user's message",
            "Keeps the message",
            "No call is dropped silently.",
            "chat: ends with a call",
            _PROMPT,
        ),
        Difference(
            "A history with calls that the template does not show",
            "Leaves them out",
            "[Adapts the history](http_api.md#tool-calls-and-reasoning) to the template",
            "The model must see the call to which a result belongs.",
            "chat: hidden call",
            _PROMPT,
        ),
        Difference(
            "`continue_final_message` with a list of parts, and a template that reads such lists",
            "Begins a new message",
            "Continues the text",
            "The request asks for that.",
            "chat: continues the assistant's parts, with parts",
            _PROMPT,
        ),
    ],
    "Tools": [
        Difference(
            "The definition of a tool, in the prompt",
            "Reorders its keys, and adds `strict` and `defer_loading`",
            "Shows it as it was sent",
            "The client decides what the model sees.",
            "tools: keys",
            "tokens|count",
        ),
        Difference(
            "A `tool_choice` that names one function",
            "The prompt shows only that tool",
            "It shows all tools",
            "The prompt still begins with the conversation's earlier turns, and a grammar forces the call.",
            "tools: named",
            "tokens|count",
        ),
        Difference(
            "A response that has the opening tag of a call, but gives no call",
            "`finish_reason` is `tool_calls`",
            "`stop`",
            "The message has no call to answer.",
            "calls: (unknown tool|truncated),",
            "end",
        ),
        Difference(
            "Calls of a known and an unknown tool, except with `qwen3_coder`, `kimi_k2` and `gemma4`, which return both",
            "Returns the known call, and drops the other",
            "The unknown call stays in `content`. With `deepseekv32`, `llama3`, `minimax-m2` and `mistral`, which have "
            "all calls in one block, both do.",
            "No text is dropped silently.",
            "calls: known and unknown tool, (?!qwen3_coder|kimi_k2|gemma4)",
            _MESSAGE,
        ),
        Difference(
            "A call that lacks a tag, is truncated or begun again, or repeats a parameter",
            "Often returns a call, in which arguments may be missing or hold tags",
            "The call stays in `content`",
            "A tool must not run with guessed arguments.",
            r"calls: (without tag \d+|truncated|begun again|repeated parameter),",
            _MESSAGE,
        ),
        Difference(
            "A JSON call with a further field or with its arguments as a string, or a list of calls in `<tool_call>`",
            "Returns the calls",
            "They stay in `content`",
            "The chat template does not teach these notations.",
            "calls: (further field|arguments as text|list of calls),",
            _MESSAGE,
        ),
        Difference(
            "A call without its format's line breaks, without the tag that opens all calls, or with a shorter header in "
            "`gpt-oss`",
            "Some parsers leave it in `content`",
            "Returns the call",
            "Its name and arguments are unambiguous.",
            "calls: no line breaks, (deepseekv3|glm|glm45|qwen|qwen25)$|"
            "calls: without tag (0, (deepseekv31?|kimi_k2)|[124], gpt-oss)$",
            _MESSAGE,
        ),
        Difference(
            "With `mistral`, a well-formed call after a truncated one",
            "Leaves both in `content`",
            "Returns the second",
            "A malformed call does not hide a later one, unless that may be a part of its value.",
            "calls: begun again, mistral",
            _MESSAGE,
        ),
        Difference(
            "Whitespace before a call, and text after it",
            "Some parsers keep the whitespace, and most drop the text",
            "`content` has the text, and only whitespace that the template would not write",
            "The next prompt should repeat the model's tokens.",
            "calls: text (before|after),",
            "content",
        ),
        Difference(
            "Text after a call with `llama3` or `mistral`",
            "Returns the call",
            "All of it stays in `content`",
            "No tag ends these calls, so this may be an answer that quotes one.",
            "calls: text after, (llama3|mistral)",
            _MESSAGE,
        ),
        Difference(
            "With `gpt-oss`, text outside of any message, or anything after `<|call|>`",
            "Returns the calls",
            "All of it stays in `content`",
            "Harmony has no such text, and this server ends a response at `<|call|>`.",
            "calls: (text before|text after|two calls), gpt-oss",
            _MESSAGE,
        ),
        Difference(
            "With `gpt-oss`, a call that stays in `content`",
            "Keeps all of its text",
            "Leaves out `<|call|>`, and a header that no `<|message|>` follows",
            "These belong to no message.",
            "calls: unknown tool, gpt-oss",
            "content",
        ),
        Difference(
            "An unquoted string that is `null`, is in quotes, or has whitespace around it",
            "Some parsers make it null or `None`, or strip the quotes or the whitespace",
            "Returns it as written",
            "The schema says that it is a string.",
            "calls: the string .*, (glm|minimax-m2|qwen3_coder|deepseekv32)",
            "calls",
        ),
        Difference(
            "An unquoted value of a parameter that no schema names, with `qwen3_coder` or `minimax-m2`",
            "A string",
            "Its JSON value, if it is valid JSON",
            "All formats follow one rule.",
            "calls: unknown parameter, (qwen3_coder|minimax-m2)",
            "calls",
        ),
    ],
    "Ends and limits": [
        Difference(
            "An EOS, a stop token or a stop string on the last allowed token",
            "`length`, and the text keeps the stop",
            "`stop`",
            "The response is complete. With `length`, slime and Miles call it truncated.",
            "eos: 1 new|stop: (token|string) at the limit",
            _END,
        ),
        Difference(
            "A prompt within six tokens of the context's end, or a `max_new_tokens` beyond that end",
            "400",
            "Generates up to the context's end, and at least one token",
            "An agent's last turn is truncated instead of failing the rollout.",
            "context: ([016] left|8 left, 9 new)",
            "status",
        ),
        Difference(
            "A response that reaches the context's end",
            "Ends two tokens before it",
            "Fills it",
            "The engine needs no reserve.",
            "context: 8 left, [78] new",
            _LENGTH,
        ),
        Difference(
            "`stop_token_ids` with `ignore_eos`",
            "Ignores those too",
            "Stops at them",
            "The request has named them, and `ignore_eos` concerns the model's own.",
            "stop: token with ignore_eos",
            _LENGTH,
        ),
        Difference(
            "A stop string within `min_new_tokens`",
            "Stops",
            "Goes on",
            "The response has at least the length that was asked for.",
            "stop: string within min_new_tokens",
            _LENGTH,
        ),
    ],
    "Logprobs": [
        Difference(
            "A penalty, `logit_bias` or `min_new_tokens`",
            "Logprobs include it",
            "Only [those of a nucleus](sampling.md#training-on-the-sampled-distribution) do",
            "A trainer recomputes logprobs without it.",
            "eos:|stop: biased|sampling: (penalized|biased)",
            _LOGPROBS,
        ),
        Difference(
            "`top_k: 1` with a temperature",
            "Logprobs leave out the temperature if the whole batch is greedy",
            "They include it",
            "A trainer applies the temperature, and a logprob must not depend on other requests.",
            "sampling: top_k",
            _LOGPROBS,
        ),
        Difference(
            "`top_logprobs_num` or `token_ids_logprob` with `max_new_tokens: 0`",
            "Also has an entry for the next token",
            "Has those of the prompt",
            "No next token is generated.",
            "score: (top|chosen), 0 new",
            "output_(top|token_ids)_logprobs",
        ),
        Difference(
            "`token_ids_logprob` for generated tokens, or without a scored prompt",
            "200",
            "400",
            "It is implemented only for prompts, which is what distillation needs.",
            "score: chosen, (2 new|0 new, from -1)",
            "status",
        ),
    ],
    "Other fields": [
        Difference(
            "`stop_regex`, unknown `custom_params`, an empty stop string, or both `text` and `input_ids`",
            "200",
            "400",
            "A field that would have no effect, or no clear one, is an error.",
            "sampling: (stop_regex|custom_params|empty stop)|prompt: text and ids",
            "status",
        ),
        Difference("An unknown sampling parameter", "500", "400", "The error is the client's.", "range: foo", "status"),
        Difference(
            "`top_k: 0` or `top_p: 0`",
            "400",
            "No top-k, or only the likeliest token",
            "Other clients send these values with that meaning.",
            "range: top_[kp] 0",
            "status",
        ),
        Difference(
            "`metadata` and `usage.reasoning_tokens` on the OpenAI routes",
            "Sent",
            "Not sent",
            "They are not in OpenAI's API. The version is in `weight_version`.",
            "chat:|completion:",
            r"metadata|usage\.reasoning_tokens",
        ),
        Difference(
            "Cached tokens",
            "Counts single tokens, and reports them in `usage` only with `--enable-cache-report`",
            "Counts whole blocks, and always reports them",
            "The prefix cache holds blocks.",
            ".",
            r"(cached|prompt)_tokens_details(\.device)?",
        ),
        Difference(
            "A `model` of the form `base:adapter`, and a `lora_path` that names another adapter",
            "Uses the adapter of `model`",
            "400",
            "The request is ambiguous. This was read from SGLang's code.",
        ),
        Difference(
            "`text_offset` of a completion's logprobs",
            "-1",
            "The offset",
            "OpenAI's API defines it.",
            "completion: (logprobs|echo)",
            r"text_offset\[\]",
        ),
    ],
}
DIFFERENCES = [entry for section in OF_SERVER.values() for entry in section]

#: Those of the tests' stand-ins from the server that they stand for, in the status, the length and the finish reason.
STAND_INS = [
    Difference(
        "A sampling parameter that is unknown or out of range",
        "An error",
        "200",
        "A stand-in reads only the fields that its tests need. The same code sends its requests to real servers in "
        "other tests.",
        "range: (temperature|top_[kp]|foo)",
        "status",
    )
]
