"""A script that compiles one grammar on trial, and prints it in llguidance's format or exits with the reason.

It runs in a process of its own, because llguidance cannot be interrupted and overflows its stack on a long chain of
references. It imports nothing of this package, so that it starts quickly.

Its standard input is a JSON array of the grammar's kind, its text, the vocabulary size and the seconds of CPU time.
"""

from __future__ import annotations

import json
import resource
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import llguidance

_MEMORY_BYTES = 2 << 30
#: A fraction of the usual 8 MB, so that a grammar that compiles here has room to spare in the server.
_STACK_BYTES = 1 << 20


def _placeholder_tokenizer(size: int) -> llguidance.LLTokenizer:
    """Return a tokenizer of single bytes, padded so that a grammar can name any token id of the model."""
    model = {"type": "BPE", "byte_fallback": True, "merges": [], "vocab": {f"<0x{i:02X}>": i for i in range(256)}}
    space = {"type": "Replace", "pattern": {"String": "▁"}, "content": " "}
    decoder = {"type": "Sequence", "decoders": [space, {"type": "ByteFallback"}]}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    eos = {"id": 256, "content": "<eos>", "special": True, **flags}
    source = json.dumps({"model": model, "decoder": decoder, "added_tokens": [eos]})
    return llguidance.LLTokenizer(source, n_vocab=max(size, 257), eos_token=256)


def _compile(kind: llguidance.GrammarFormat, text: str, vocab_size: int) -> str:
    grammar = llguidance.grammar_from(kind, text)
    limits = llguidance.LLParserLimits(verbose_errors=False)
    matcher = llguidance.LLMatcher(_placeholder_tokenizer(vocab_size), grammar, log_level=0, limits=limits)
    matcher.compute_bitmask()
    if matcher.is_error() or (matcher.is_stopped() and not matcher.is_accepting()):
        error = matcher.get_error().replace("<non-verbose/>", "").strip()
        raise ValueError("no text matches it" if error in ("", "NoExtensionBias") else error)
    return grammar


if __name__ == "__main__":
    *task, seconds = json.load(sys.stdin)
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds + 1))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    threading.stack_size(_STACK_BYTES)
    try:
        sys.stdout.buffer.write(ThreadPoolExecutor(1).submit(_compile, *task).result().encode())
    except ValueError as error:
        sys.exit(str(error))
