"""A script that test-compiles one grammar, and prints it in llguidance's format or exits with the error.

It runs in a process of its own, because llguidance cannot be interrupted and overflows its stack on a long chain of
references. It imports nothing of this package, so that it starts quickly.

Its standard input is a JSON array of the arguments of `compile_grammar`, and the seconds of CPU time.
"""

from __future__ import annotations

import json
import re
import resource
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import llguidance
from llguidance.gbnf_to_lark import any_to_lark

_MEMORY_BYTES = 2 << 30
#: A fraction of the usual 8 MB, so that a grammar that compiles here has room to spare in the server.
_STACK_BYTES = 1 << 20
_GBNF_RULE = re.compile(r"(?m)^[ \t]*([\w-]+)[ \t]*::=")
_GBNF_WORD = re.compile(r""""(?:\\.|[^"\\])*"|\[(?:\\.|[^]\\])*]|#.*|[\w-]+""")
#: A comment with a JSON array of a label and an expression. The grammar is rejected unless that matches some text.
_REQUIREMENT = re.compile(r"(?m)^// requires (\[.*\])$")


def _placeholder_tokenizer(size: int) -> llguidance.LLTokenizer:
    """Return a tokenizer of single bytes, padded so that a grammar can name any token id of the model."""
    model = {"type": "BPE", "byte_fallback": True, "merges": [], "vocab": {f"<0x{i:02X}>": i for i in range(256)}}
    space = {"type": "Replace", "pattern": {"String": "▁"}, "content": " "}
    decoder = {"type": "Sequence", "decoders": [space, {"type": "ByteFallback"}]}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    eos = {"id": 256, "content": "<eos>", "special": True, **flags}
    source = json.dumps({"model": model, "decoder": decoder, "added_tokens": [eos]})
    return llguidance.LLTokenizer(source, n_vocab=max(size, 257), eos_token=256)


def _lark(kind: str, text: str) -> str:
    if kind == "regex":
        return f"start: /{llguidance.regex_to_lark(text, 'd')}/" if text else 'start: ""'
    # GBNF has rules that Lark cannot: one called `start`, and names that differ only in case.
    names = {name: f"{name}-{i}" for i, name in enumerate(_GBNF_RULE.findall(text))}
    text = _GBNF_WORD.sub(lambda word: names.get(word[0], word[0]), text)
    if "root" in names:  # Only other rules become regexes, whose masks are hundreds of times as fast for free text.
        text += f"\nroot ::= {names['root']}"
    try:
        return any_to_lark(text)
    except Exception as error:  # The converter raises no particular type.
        raise ValueError(f"it is neither Lark nor valid GBNF: {error}") from None


def _try(lark: str, tokenizer: llguidance.LLTokenizer, label: str = "") -> None:
    limits = llguidance.LLParserLimits(verbose_errors=False)
    matcher = llguidance.LLMatcher(tokenizer, llguidance.grammar_from("lark", lark), log_level=0, limits=limits)
    matcher.compute_bitmask()
    if matcher.is_error() or (matcher.is_stopped() and not matcher.is_accepting()):
        # The excerpt of the generated Lark source would only confuse.
        error = re.sub(r"(?ms)\A(?:at \d+\(\d+\): )+|^ *\d+ \| .*|<non-verbose/>", "", matcher.get_error()).strip()
        raise ValueError(label + ("no text matches it" if error in ("", "NoExtensionBias") else error))


def compile_grammar(kind: str, text: str, lead: str, vocab_size: int) -> str:
    """Compile a regex, or a Lark or GBNF grammar, into llguidance's format. The Lark expression `lead` precedes it."""
    tokenizer = _placeholder_tokenizer(vocab_size)
    for label, body in map(json.loads, _REQUIREMENT.findall(text) if kind == "grammar" else ()):
        _try(f"start: {body}", tokenizer, f"{label}: ")
    lark = _lark(kind, text)
    if lead:
        lark = f"start: {lead} answer\nanswer: %lark {{\n{lark}\n}}"
    # llguidance would force one tokenization of fixed text, which need not be the model's or even match.
    lark += '\n%llguidance {"no_forcing": true}'
    _try(lark, tokenizer)
    return llguidance.grammar_from("lark", lark)


if __name__ == "__main__":
    *task, seconds = json.load(sys.stdin)
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds + 1))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    threading.stack_size(_STACK_BYTES)
    try:
        sys.stdout.buffer.write(ThreadPoolExecutor(1).submit(compile_grammar, *task).result().encode())
    except ValueError as error:
        sys.exit(str(error))
