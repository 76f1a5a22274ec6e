"""Compiles JSON schemas, regular expressions and grammars with llguidance, within limits, and caches the results."""

from __future__ import annotations

import functools
import json
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megatron_rollout.reasoning_tags import HARMONY, reasoning_tags
from megatron_rollout.types import SamplingParams

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLTokenizer

MAX_BYTES = 256 << 10
MAX_CPU_S = 3
#: The limit on the wall clock only matters on a machine that gives the process no CPU time.
_MAX_WAIT_S = 120
#: As many as one call has samples.
_CACHED = 1024
#: With unlimited whitespace, a model can spend its whole budget between two JSON tokens.
_WHITESPACE = r"[ \t\n\r]{1,64}"


def json_rule(schema: Any) -> str:
    """Return the body of a Lark rule that matches the values of a JSON schema."""
    if schema is not True and not isinstance(schema, dict):
        raise ValueError(f"a JSON schema must be an object, got {schema!r:.80}")
    fields = {"x-guidance": {"whitespace_pattern": _WHITESPACE}} | ({} if schema is True else schema)
    return f"%json {json.dumps(fields, ensure_ascii=False, separators=(',', ':'))}"


def _source(params: SamplingParams) -> tuple[str, str, str] | None:
    """Return the name of the field that holds the grammar, and its kind and text for `llguidance.grammar_from`."""
    if params.regex is not None:
        return "regex", "regex", params.regex
    if params.grammar is not None:
        return "grammar", "grammar", params.grammar
    if params.json_schema is not None:  # Models write a blank line after their reasoning.
        return "json_schema", "json" if params.reasoning_state == "none" else "padded json", params.json_schema
    return None


class Grammars:
    """The compiled grammars of one tokenizer. It is thread-safe, and costs nothing before the first grammar.

    Attributes:
        eos_token_ids: The tokens that may follow a complete match.
    """

    def __init__(self, tokenizer: Any, vocab_size: int, eos_token_ids: Sequence[int]) -> None:
        self._vocab_size = vocab_size
        self.eos_token_ids = tuple(eos_token_ids)
        self._tokenizer = tokenizer
        self._loading = threading.Lock()
        self._loaded: LLTokenizer | None = None
        # A thread that waited for a grammar's lock finds it in the cache.
        self._lock_of = functools.lru_cache(_CACHED)(lambda source: threading.Lock())
        self._compiled = functools.lru_cache(_CACHED)(self._compile)

    @functools.cached_property
    def _size(self) -> int:
        return max(self._vocab_size, len(self._tokenizer))

    @property
    def mask_bytes(self) -> int:
        """The size of a mask with one bit per token, in whole words of 32 bits."""
        return -(-self._size // 32) * 4

    @functools.cached_property
    def reasoning_ids(self) -> tuple[int, int] | None:
        """The ids of `<think>` and `</think>` or the model's equivalents, if each is one token that has no other use."""
        added = {} if self._tokenizer is None else self._tokenizer.get_added_vocab()
        tags = reasoning_tags(added)
        usable = tags is not HARMONY and tags.open in added and tags.close in added
        return (added[tags.open], added[tags.close]) if usable else None

    def check(self, params: SamplingParams) -> LLMatcher | None:
        """Return the request's compiled grammar, if it has one. Copy it before use. A new one takes some time.

        Raises:
            ValueError: The grammar is invalid or exceeds a limit, or the tokenizer does not support the request.
        """
        if not params.constrained:
            return None
        if (params.reasoning_state == "open" or params.thinking_token_budget is not None) and not self.reasoning_ids:
            raise ValueError(
                "thinking_token_budget, and a grammar after reasoning, need a tokenizer with <think> and </think> tokens"
            )
        if (source := _source(params)) is None:
            return None
        field, kind, text = source
        try:
            with self._lock_of(source):
                return self._compiled(kind, text)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{field}: {' '.join(str(error).split())[:500]}") from None

    def _compile(self, kind: str, text: str) -> LLMatcher:
        from llguidance import LLMatcher, LLParserLimits

        if (size := len(text.encode())) > MAX_BYTES:
            raise ValueError(f"it has {size} bytes, the limit is {MAX_BYTES}")
        tokenizer = self._vocabulary()
        if kind.endswith("json"):
            padding = "" if kind == "json" else r"/\n{1,2}/? "
            text = f"start: {padding}value\nvalue: {json_rule(json.loads(text))}"
            kind = "lark"
        grammar = _compile_on_trial(kind, text, tokenizer.vocab_size)
        matcher = LLMatcher(tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if matcher.is_error():
            raise ValueError(matcher.get_error())
        return matcher

    def _vocabulary(self) -> LLTokenizer:
        """Convert the tokenizer, once. This takes about a second for a large vocabulary."""
        if self._tokenizer is None or not self.eos_token_ids:
            raise ValueError("structured output needs a tokenizer and an EOS token; see --tokenizer-path")
        with self._loading:
            if self._loaded is None:
                self._loaded = _convert(self._tokenizer, self._size, list(self.eos_token_ids))
            return self._loaded


def _convert(tokenizer: Any, size: int, eos_token_ids: list[int]) -> LLTokenizer:
    from llguidance.hf import from_tokenizer
    from llguidance.tiktoken import lltokenizer_from_encoding
    from tiktoken import Encoding

    if isinstance(encoding := getattr(tokenizer, "model", None), Encoding):  # Kimi's tokenizer comes as code.
        return lltokenizer_from_encoding(encoding, n_vocab=size, eos_token=eos_token_ids)
    return from_tokenizer(tokenizer, n_vocab=size, eos_token=eos_token_ids)


def _compile_on_trial(kind: str, text: str, vocab_size: int) -> str:
    """Return the grammar in llguidance's format, after another process has compiled it. Raises ValueError."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("check.py"))]
    task = json.dumps([kind, text, vocab_size, MAX_CPU_S]).encode()
    try:
        result = subprocess.run(command, input=task, capture_output=True, timeout=_MAX_WAIT_S, check=False)
    except subprocess.TimeoutExpired:
        raise ValueError(f"it was not compiled within {_MAX_WAIT_S} s, because the machine is too busy") from None
    if result.returncode == 0:
        return result.stdout.decode()
    if result.returncode in (-signal.SIGXCPU, -signal.SIGKILL):
        raise ValueError(f"compiling it takes more than {MAX_CPU_S} s; simplify it")
    if result.returncode < 0:
        raise ValueError("it is nested too deeply or needs too much memory; simplify it")
    # The excerpt of the generated Lark source would only confuse.
    raise ValueError(re.sub(r"(?ms)\A(?:at \d+\(\d+\): )+|^ *\d+ \| .*", "", result.stderr.decode(errors="replace")))
