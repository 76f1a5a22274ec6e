"""Compiles JSON schemas, regular expressions and grammars with llguidance, within limits, and caches the results."""

from __future__ import annotations

import functools
import json
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megatron_rollout.engine.grammar.vocabulary import MAX_SPACES, Vocabulary
from megatron_rollout.types import SamplingParams

if TYPE_CHECKING:
    from llguidance import LLMatcher

MAX_BYTES = 256 << 10
MAX_CPU_S = 3
#: The limit on the wall clock only matters on a machine that gives the process no CPU time.
_MAX_WAIT_S = 120
#: As many as one call has samples.
_CACHED = 1024
#: With unlimited whitespace, a model can spend its whole budget between two JSON tokens.
_WHITESPACE = r"[ \t\n\r]{1,64}"
#: Models write blank lines after their reasoning.
PADDING = rf"/[ \n]{{1,{MAX_SPACES}}}/?"
#: The first line of a grammar that describes all that follows reasoning, and nothing else.
AFTER_REASONING = "// after reasoning\n"


def json_rule(schema: Any) -> str:
    """Return the body of a Lark rule that matches the values of a JSON schema."""
    if schema is not True and not isinstance(schema, dict):
        raise ValueError(f"a JSON schema must be an object, got {schema!r:.80}")
    fields = {"x-guidance": {"whitespace_pattern": _WHITESPACE}} | ({} if schema is True else schema)
    return f"%json {json.dumps(fields, ensure_ascii=False, separators=(',', ':'))}"


def lark_string(text: str) -> str:
    """Return the Lark literal for a text."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", r"\u007f")


def lark_pieces(text: str, tags: Mapping[str, int]) -> list[str]:
    """Split a text into Lark literals and token ids. An added token from `tags` must be generated as that one token."""
    present = sorted((tag for tag in tags if tag.startswith(("<", "[", "｜")) and tag in text), key=len, reverse=True)
    parts = re.split(f"({'|'.join(map(re.escape, present))})", text) if present else [text]
    return [f"<[{tags[part]}]>" if part in present else lark_string(part) for part in parts if part]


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
        self._loaded: Vocabulary | None = None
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

    def covers_thought(self, params: SamplingParams) -> bool:
        """Return whether a request's grammar also constrains the reasoning, by containing the reasoning's closing tag."""
        text = params.regex or params.grammar or ""
        return self.vocabulary().tags.close in text.replace("\\", "") and not text.startswith(AFTER_REASONING)

    def check(self, params: SamplingParams) -> LLMatcher | None:
        """Return the request's compiled grammar, or None if it has none. Compiling a new grammar takes some time.

        The result is shared, so copy it before use.

        Raises:
            ValueError: The grammar is invalid or exceeds a limit, or the tokenizer does not support the request.
        """
        if not params.constrained:
            return None
        vocabulary = self.vocabulary()
        kind = next((kind for kind in ("regex", "grammar", "json_schema") if getattr(params, kind) is not None), None)
        if kind is None:
            return None
        text = getattr(params, kind)
        lead = ""
        if params.reasoning_state != "none" and not (text.startswith(AFTER_REASONING) or self.covers_thought(params)):
            header = lark_pieces(vocabulary.tags.answer, vocabulary.added) if vocabulary.tags.answer else []
            lead = " ".join(header) or (PADDING if kind == "json_schema" else "")
        try:
            with self._lock_of((kind, text, lead)):
                return self._compiled(kind, text, lead)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{kind}: {' '.join(str(error).split())[:500]}") from None

    def _compile(self, kind: str, text: str, lead: str) -> LLMatcher:
        from llguidance import LLMatcher, LLParserLimits

        if (size := len(text.encode())) > MAX_BYTES:
            raise ValueError(f"it has {size} bytes, the limit is {MAX_BYTES}")
        tokenizer = self.vocabulary().converted
        if kind == "json_schema":
            text = f"start: {lead} value\nvalue: {json_rule(json.loads(text))}"
            lead = ""
        grammar = _compile_on_trial(kind, text, lead, tokenizer.vocab_size)
        matcher = LLMatcher(tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if matcher.is_error():
            raise ValueError(matcher.get_error())
        return matcher

    def vocabulary(self) -> Vocabulary:
        """Return the tokenizer's `Vocabulary`, which the first call builds. Raises ValueError without a tokenizer."""
        if self._tokenizer is None or not self.eos_token_ids:
            raise ValueError("grammars and thinking budgets need a tokenizer and an EOS token; see --tokenizer-path")
        with self._loading:
            if self._loaded is None:
                self._loaded = Vocabulary(self._tokenizer, self._size, self.eos_token_ids)
            return self._loaded


def _compile_on_trial(kind: str, text: str, lead: str, vocab_size: int) -> str:
    """Compile a grammar in a subprocess with CPU and memory limits, and return it in llguidance's format.

    Raises ValueError if the grammar is invalid or exceeds a limit.
    """
    command = [sys.executable, "-P", str(Path(__file__).with_name("check.py"))]
    task = json.dumps([kind, text, lead, vocab_size, MAX_CPU_S]).encode()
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
    raise ValueError(result.stderr.decode(errors="replace"))
