"""Chat templates and tokenizers of the model families, and a server whose scripted model obeys the engine's masks.

The templates here are stand-ins with the traits of the published ones. `CHAT_TEMPLATES` names a folder of further
`*.jinja` files, such as those in llama.cpp's `models/templates`, with which the property tests then run too.
"""

import contextlib
import functools
import os
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
from frontend_support import FakeEngine
from starlette.testclient import TestClient
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.engine.grammar import check, compiler
from megatron_rollout.engine.grammar.response import ConstrainedResponse
from megatron_rollout.http.app import build_app
from megatron_rollout.http.chat.layouts import stop_token_ids


class Family(NamedTuple):
    """`special` begins with the EOS token. `opener` begins the calls, and no string can hold `delimiter`."""

    special: str
    plain: str
    opener: str
    template: str
    delimiter: str = "\0"
    single: bool = False


def _chat(user, assistant, result, prompt):
    """Return a template in which `thought` is a message's reasoning, unless a user has spoken since."""
    return (
        "{% set ns = namespace(last=0, name='') %}{% for m in messages %}{% if m.role == 'user' %}"
        "{% set ns.last = loop.index0 %}{% endif %}{% endfor %}{{ (tools or []) | length }} tools."
        "{% for m in messages %}{% set thought = m.reasoning_content if loop.index0 > ns.last else '' %}"
        "{% if m.role == 'assistant' %}" + assistant + "{% elif m.role == 'tool' %}" + result + "{% else %}" + user
        + "{% endif %}{% endfor %}{% if add_generation_prompt %}" + prompt + "{% endif %}"
    ).replace("\n", "{{ '\\n' }}")  # fmt: skip


def _calls(call, separator="", before="", after=""):
    loop = "{% for c in m.tool_calls %}{% set f = c.function %}" + call + "{% if not loop.last %}" + separator
    return "{% if m.tool_calls %}" + before + loop + "{% endif %}{% endfor %}" + after + "{% endif %}"


def _each(member):
    return "{% for k, v in f.arguments.items() %}" + member + "{% endfor %}"


def _chatml(assistant, prompt=""):
    turn = "<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n"
    return _chat(turn, f"<|im_start|>assistant\n{assistant}<|im_end|>\n", turn, f"<|im_start|>assistant\n{prompt}")


def _deepseek(assistant, prompt=""):
    turn = "<｜User｜>{{ m.content }}"
    return _chat(turn, f"<｜Assistant｜>{assistant}<｜end▁of▁sentence｜>", turn, f"<｜Assistant｜>{prompt}")


_JSON = "{{ f.arguments | tojson }}"
_JSON_OR_TEXT = "{{ f.arguments if f.arguments is string else f.arguments | tojson }}"
_RAW = "{{ v if v is string else v | tojson }}"
_THINK = "<think> </think> "
_CHATML = "<|im_end|> <|im_start|>"
_DEEPSEEK = "<｜end▁of▁sentence｜>"
_DEEPSEEK_TAGS = (
    _THINK + "<｜User｜> <｜Assistant｜> <｜tool▁calls▁begin｜> <｜tool▁calls▁end｜> <｜tool▁call▁begin｜> "
    "<｜tool▁call▁end｜> <｜tool▁sep｜> ｜DSML｜"
)  # fmt: skip
_DEEPSEEK_SECTION = "<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"
_MISTRAL = "</s> <s> [INST] [/INST] [TOOL_CALLS] [TOOL_RESULTS] [/TOOL_RESULTS]"
_ONE_CALL = "{% if m.tool_calls | length > 1 %}{{ raise_exception('one call at a time') }}{% endif %}"
_NINE = "{% if c.id | length != 9 %}{{ raise_exception('an id has nine characters') }}{% endif %}"
_GEMMA_VALUE = (
    '{% macro show(v) %}{% if v is string %}<|"|>{{ v }}<|"|>{% elif v is mapping %}{{ "{" }}{% for k, x in v | dictsort %}'
    "{{ k }}:{{ show(x) }}{{ '' if loop.last else ',' }}{% endfor %}}{% elif v is iterable %}[{% for x in v %}{{ show(x) }}"
    "{{ '' if loop.last else ',' }}{% endfor %}]{% else %}{{ v | tojson if v is boolean else v }}{% endif %}{% endmacro %}"
)
# fmt: off
FAMILIES = {
    "qwen3": Family(_CHATML, _THINK + "<tool_call> </tool_call>", "<tool_call>", _chatml(
        "{% if thought %}<think>\n{{ thought | trim }}\n</think>\n\n{% endif %}{{ m.content.lstrip() }}"
        + _calls('<tool_call>\n{"name": "{{ f.name }}", "arguments": ' + _JSON_OR_TEXT + "}\n</tool_call>", "\n",
                 "{% if m.content.strip() %}\n{% endif %}"))),
    "qwen3.5": Family(_CHATML, _THINK + "<tool_call> </tool_call>", "<tool_call>", _chatml(
        "<think>\n{{ thought | trim }}\n</think>\n\n{{ m.content | trim }}"
        + _calls("<tool_call>\n<function={{ f.name }}>\n"
                 + _each("<parameter={{ k }}>\n{{ v | tojson if v is iterable and v is not string else v }}\n</parameter>\n")
                 + "</function>\n</tool_call>", "\n", "{% if m.content.strip() %}\n\n{% endif %}"),
        "<think>\n"), "</parameter>"),
    # A newline follows every call, and a message without reasoning has an empty pair of tags.
    "nemotron-3": Family(_CHATML, _THINK + "<tool_call> </tool_call>", "<tool_call>", _chatml(
        "<think>{% if thought %}\n{{ thought }}\n{% endif %}</think>"
        "{% if m.content.strip() %}{{ '\\n' if thought else '' }}{{ m.content | trim }}{% endif %}"
        + _calls("<tool_call>\n<function={{ f.name }}>\n"
                 + _each("<parameter={{ k }}>\n{{ v | tojson if v is iterable and v is not string else v }}\n</parameter>\n")
                 + "</function>\n</tool_call>\n", "", "\n"),
        "<think>\n"), "</parameter>"),
    # None of its tags is a token, and it never shows earlier reasoning.
    "nemotron-2": Family("<SPECIAL_12> <SPECIAL_10> <SPECIAL_11>", "", "<TOOLCALL>", _chat(
        "<SPECIAL_11>User\n{{ m.content }}\n",
        "<SPECIAL_11>Assistant\n{{ m.content | trim }}" + _calls(
            '{"name": "{{ f.name }}", "arguments": ' + _JSON_OR_TEXT + "}", ", ",
            "{% if m.content.strip() %}\n\n{% endif %}<TOOLCALL>[", "]</TOOLCALL>") + "\n<SPECIAL_12>\n",
        "<SPECIAL_11>User\n<TOOL_RESPONSE>[{{ m.content }}]</TOOL_RESPONSE>\n", "<SPECIAL_11>Assistant\n<think>\n")),
    "glm": Family("<|user|> <|assistant|> <|observation|> <|system|>",
                  _THINK + "<tool_call> </tool_call> <arg_key> </arg_key> <arg_value> </arg_value>", "<tool_call>", _chat(
        "<|user|>\n{{ m.content }}",
        "<|assistant|>\n<think>{{ thought | trim }}</think>{% if m.content.strip() %}\n{{ m.content | trim }}{% endif %}"
        + _calls("\n<tool_call>{{ f.name }}\n" + _each("<arg_key>{{ k }}</arg_key>\n<arg_value>" + _RAW + "</arg_value>\n")
                 + "</tool_call>"),
        "<|observation|>\n{{ m.content }}", "<|assistant|>"), "</arg_value>"),
    "deepseek-v3": Family(_DEEPSEEK, _DEEPSEEK_TAGS, _DEEPSEEK_SECTION[0], _deepseek("{{ m.content }}" + _calls(
        "<｜tool▁call▁begin｜>function<｜tool▁sep｜>{{ f.name }}\n```json\n{{ '' + f.arguments }}\n```<｜tool▁call▁end｜>",
        "\n", *_DEEPSEEK_SECTION))),
    "deepseek-v3.1": Family(_DEEPSEEK, _DEEPSEEK_TAGS, _DEEPSEEK_SECTION[0], _deepseek("</think>{{ m.content }}" + _calls(
        "<｜tool▁call▁begin｜>{{ f.name }}<｜tool▁sep｜>" + _JSON + "<｜tool▁call▁end｜>", "", *_DEEPSEEK_SECTION),
        "</think>")),
    "deepseek-v3.2": Family(_DEEPSEEK, _DEEPSEEK_TAGS, "<｜DSML｜function_calls>", _deepseek(
        "<think>{{ thought }}</think>{{ m.content }}" + _calls(
            '<｜DSML｜invoke name="{{ f.name }}">\n' + _each(
                '<｜DSML｜parameter name="{{ k }}" string="{{ (v is string) | tojson }}">' + _RAW + "</｜DSML｜parameter>\n"
            ) + "</｜DSML｜invoke>\n", "", "\n\n<｜DSML｜function_calls>\n", "</｜DSML｜function_calls>"),
        "<think>"), "</｜DSML｜parameter>"),
    "kimi": Family("<|im_end|> <|im_start|> <|im_user|> <|im_assistant|> <|im_system|> <|im_middle|>",
                   _THINK + "<|tool_calls_section_begin|> <|tool_calls_section_end|> <|tool_call_begin|> <|tool_call_end|> "
                   "<|tool_call_argument_begin|>", "<|tool_calls_section_begin|>", _chatml(
        "<think>{{ thought }}</think>{{ m.content }}" + _calls(
            "<|tool_call_begin|>{{ c.id }}<|tool_call_argument_begin|>" + _JSON_OR_TEXT + "<|tool_call_end|>", "",
            "<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"))),
    "minimax": Family("[e~[ ]~b] ]~!b[", _THINK + "<minimax:tool_call> </minimax:tool_call>", "<minimax:tool_call>", _chat(
        "]~b]user\n{{ m.content }}[e~[\n",
        "]~b]ai\n{% if thought %}<think>\n{{ thought }}\n</think>\n\n{% endif %}{{ m.content }}" + _calls(
            '<invoke name="{{ f.name }}">\n' + _each('<parameter name="{{ k }}">' + _RAW + "</parameter>\n") + "</invoke>\n",
            "", "\n<minimax:tool_call>\n", "</minimax:tool_call>") + "[e~[\n",
        "]~b]tool\n{{ m.content }}[e~[\n", "]~b]ai\n<think>\n"), "</parameter>"),
    # A message's content follows the results of its calls, and the model's turn goes on after them.
    "gemma": Family('<eos> <turn|> <|turn> <|channel> <channel|> <|tool_call> <tool_call|> <|"|> <|tool_response> '
                    "<tool_response|>", "", "<|tool_call>", _GEMMA_VALUE + _chat(
        "<|turn>{{ m.role }}\n{{ m.content }}<turn|>\n{% if m.role == 'user' %}<|turn>model\n{% endif %}",
        "{% if thought and m.tool_calls %}<|channel>thought\n{{ thought }}\n<channel|>{% endif %}"
        + _calls("<|tool_call>call:{{ f.name }}{{ show(f.arguments) }}<tool_call|>")
        + "{% set ns.name = m.content %}{% if not m.tool_calls %}{{ m.content | trim }}<turn|>\n{% endif %}",
        "<|tool_response>{{ m.content }}<tool_response|>{% if ns.name %}{{ ns.name }}<turn|>\n{% endif %}", ""), '<|"|>'),
    # Its tags of reasoning are several tokens.
    "olmo": Family(_CHATML, "<function_calls> </function_calls>", "<function_calls>", _chatml("{{ m.content }}" + _calls(
        "{{ f.name }}(" + _each("{{ k }}={{ v | tojson }}{{ '' if loop.last else ', ' }}") + ")", "\n",
        "<function_calls>", "</function_calls>"), "{% if enable_thinking %}<think>{% endif %}")),
    # It shows the system message only if the user has the last word.
    "mistral-nemo": Family(_MISTRAL, "", "[TOOL_CALLS]", _chat(
        "{% if m.role == 'user' %}[INST]{% if loop.last and messages[0].role == 'system' %}{{ messages[0].content }}\n\n"
        "{% endif %}{{ m.content }}[/INST]{% endif %}",
        "{{ '' if m.tool_calls else m.content }}"
        + _calls(_NINE + '{{ (f | tojson)[:-1] }}, "id": "{{ c.id }}"}', ", ", "[TOOL_CALLS][", "]") + "</s>",
        "[TOOL_RESULTS]{{ m.content }}[/TOOL_RESULTS]", "")),
    "ministral": Family(_MISTRAL + " [ARGS] [CALL_ID] [THINK] [/THINK]", "", "[TOOL_CALLS]", _chat(
        "[INST]{{ m.content }}[/INST]",
        "{% if not m.content and not m.tool_calls %}{{ raise_exception('an empty message') }}{% endif %}"
        "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}"
        "{{ p.text if p.type == 'text' else '[THINK]' + p.thinking + '[/THINK]' }}{% endfor %}{% endif %}"
        + _calls("[TOOL_CALLS]{{ f.name }}[ARGS]" + _JSON_OR_TEXT) + "</s>",
        "[TOOL_RESULTS]{{ m.content }}[/TOOL_RESULTS]", "")),
    # It shows one call of a message, and takes either content or reasoning with it.
    "gpt-oss": Family("<|return|> <|call|> <|start|> <|channel|> <|message|> <|end|> <|constrain|>", "", " to=", _chat(
        "<|start|>{{ m.role }}<|message|>{{ m.content }}<|end|>",
        "{% if m.tool_calls %}{% set f = m.tool_calls[0].function %}{% set ns.name = f.name %}"
        "{% if m.content and m.thinking %}{{ raise_exception('content and thinking beside a call') }}{% endif %}"
        "{% if m.content or m.thinking %}<|start|>assistant<|channel|>analysis<|message|>"
        "{{ m.content or m.thinking }}<|end|>"
        "{% endif %}<|start|>assistant to=functions.{{ f.name }}<|channel|>commentary json<|message|>" + _JSON + "<|call|>"
        "{% else %}<|start|>assistant<|channel|>final<|message|>{{ m.content }}<|end|>{% endif %}",
        "<|start|>functions.{{ ns.name }}<|message|>{{ m.content }}<|end|>", "<|start|>assistant"), single=True),
    "llama": Family("<|eot_id|> <|eom_id|> <|start_header_id|> <|end_header_id|> <|python_tag|>", "", '{"name"', _chat(
        "<|start_header_id|>{{ m.role }}<|end_header_id|>{{ m.content }}<|eot_id|>",
        "<|start_header_id|>assistant<|end_header_id|>{{ '' if m.tool_calls else m.content }}"
        + _calls(_ONE_CALL + '{"name": "{{ f.name }}", "parameters": ' + _JSON + "}") + "<|eot_id|>",
        "<|start_header_id|>ipython<|end_header_id|>{{ m.content }}<|eot_id|>",
        "<|start_header_id|>assistant<|end_header_id|>"), single=True),
}
# fmt: on
#: A published template has the tokenizer of the first family whose text it contains.
_SIGNS = {
    "<function=": "qwen3.5",
    "<arg_key>": "glm",
    "｜DSML｜": "deepseek-v3.2",
    "<｜tool▁sep｜>": "deepseek-v3",
    "<|tool_call_begin|>": "kimi",
    "<minimax:tool_call>": "minimax",
    "<|tool_call>": "gemma",
    "<function_calls>": "olmo",
    "<TOOLCALL>": "nemotron-2",
    "[ARGS]": "ministral",
    "[TOOL_CALLS]": "mistral-nemo",
    "<|channel|>": "gpt-oss",
    "<tool_call>": "qwen3",
    "<|start_header_id|>": "llama",
}  # fmt: skip
TEMPLATES = dict(FAMILIES)
for _path in sorted(Path(os.environ["CHAT_TEMPLATES"]).glob("*.jinja")) if os.environ.get("CHAT_TEMPLATES") else ():
    _text = _path.read_text()
    if _family := next((family for sign, family in _SIGNS.items() if sign in _text), None):
        TEMPLATES[_path.name] = FAMILIES[_family]._replace(template=_text)
#: As in real vocabularies, some tokens straddle the end of a tag.
_MERGES = [("<", "/"), (">", "Ċ"), (">", "{"), (">", "x"), ("Ċ", "Ċ"), ("t", "h"), ("th", "i"), ('"', "}"), ("Ġ", "<")]


@functools.cache
def family_tokenizer(family):
    pieces = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, _MERGES)]
    backend = Tokenizer(models.BPE({piece: i for i, piece in enumerate(pieces)}, _MERGES))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(family.special.split())
    backend.add_tokens(family.plain.split())
    eos = family.special.split()[0]
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token=eos, bos_token=eos, chat_template=family.template
    )


class MaskedEngine(FakeEngine):
    """Writes `script` as far as the masks allow. `choose(allowed, wanted)` decides in its place, if it is set.

    Attributes:
        refused: The positions in the last response at which the script's token was masked.
        written: The last response's tokens.
    """

    def __init__(self, tokenizer):
        super().__init__(tokenizer, max_context_length=1 << 16, tokens_per_step=64)
        self.eos_token_ids += tuple(stop_token_ids(tokenizer.chat_template, tokenizer.get_added_vocab()))
        self.grammars = compiler.Grammars(tokenizer, self.vocab, self.eos_token_ids)
        self.check_grammar = self.grammars.check
        self.choose = None
        self.logprob = -1.0
        self._closers = [self.eos_token_ids[0], *(tokenizer.encode(one)[0] for one in '"}]<0')]

    def _next(self, run):
        params = run.request.sampling
        wanted = super()._next(run)
        if not run.ids:
            self.refused, self.written = [], run.ids
            self._response = params.constrained and ConstrainedResponse(params, self.eos_token_ids, self.grammars)
        if not (response := self._response):
            return wanted
        mask = np.full(self.grammars.mask_bytes, 0xFF, np.uint8)
        if response.matcher:
            mask[:] = np.frombuffer(response.matcher.compute_bitmask(), np.uint8)
        response.complete(mask.data)
        allowed = np.flatnonzero(np.unpackbits(mask, bitorder="little")[: self.vocab]).tolist()
        if not allowed:
            raise AssertionError(f"{response.error} after {self.tokenizer.decode(run.ids)!r}")
        if self.choose:
            token = self.choose(allowed, wanted)
        elif (token := wanted) not in allowed:
            self.refused.append(len(run.ids))
            token = next((one for one in self._closers if one in allowed), allowed[0])
        before = response.begin_drafts()  # A rejected draft must leave no trace.
        response.advance(allowed[len(run.ids) % len(allowed)])
        response.go_back(before)
        response.advance(token)
        return token

    def _step(self, run):
        try:
            super()._step(run)
        except Exception as error:
            del self._runs[run.request.request_id]
            run.future.set_exception(AssertionError(repr(error)))


class Chats:
    """A client. `prompt` is that of the last chat."""

    def __init__(self, http, engine):
        self.http = http
        self.engine = engine
        self.tokenizer = engine.tokenizer

    def post(self, path, wish, body):
        self.engine.script = self.tokenizer.encode(wish)
        response = self.http.post(path, json=body)
        assert response.status_code in (200, 400), response.text
        return response.json()

    def ask(self, wish, messages=({"role": "user", "content": "Go."},), **body):
        """Return the message of a model that wants to write `wish`, or the text of a 400."""
        reply = self.post("/v1/chat/completions", wish, {"messages": messages, "max_tokens": 3000} | body)
        if "error" in reply:
            return reply["message"]
        [choice] = reply["choices"]
        self.prompt = self.tokenizer.decode(choice["prompt_token_ids"])
        self.prompt_ids = choice["prompt_token_ids"]
        self.finish_reason = choice["finish_reason"]
        return choice["message"]

    def generate(self, wish, **sampling):
        reply = self.post("/generate", wish, {"text": "Go.", "sampling_params": sampling})
        return reply["text"] if "text" in reply else reply["message"]


@contextlib.contextmanager
def chats(family, **settings):
    """Serve a family in this process. Grammars are compiled here too, because a process for each would be slow."""
    engine = MaskedEngine(family_tokenizer(TEMPLATES.get(family, family)))
    app = build_app(engine, FrontendSettings(**{"separate_reasoning": True} | settings))
    with mock.patch.object(compiler, "_compile_on_trial", check.compile_grammar), TestClient(app) as http:
        try:
            yield Chats(http, engine)
        finally:
            engine.close()


def tool(properties, name="f", **more):
    parameters = {"type": "object", "properties": properties, "required": list(properties)} | more
    return {"type": "function", "function": {"name": name, "description": "A tool.", "parameters": parameters}}
