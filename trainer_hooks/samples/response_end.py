"""Decide from its tokens whether a response has ended.

A server's finish reason cannot decide that for the last token of a request. SGLang checks the length first, and says
`length` even if that token is an EOS. And no server sees a stop string that began in its prompt.
"""

from __future__ import annotations

import functools
import json
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

#: SGLang also stops at this token of Llama 3, even if no config lists it.
_END_OF_MESSAGE = "<|eom_id|>"


class ResponseEnd:
    """The tokens and strings that end a response in a run with the options `args`.

    Attributes:
        window: The number of tokens at the end of a response that must be decoded to find a stop string there.
    """

    def __init__(self, args: Namespace, tokenizer: Any) -> None:
        self.strings = tuple(args.rollout_stop or ())
        self.window = 1 + max((len(stop.encode()) for stop in self.strings), default=0)
        self._tokenizer = tokenizer
        self._tokens = {
            getattr(tokenizer, "eos_token_id", None),
            getattr(tokenizer, "added_tokens_encoder", {}).get(_END_OF_MESSAGE),
            *(checkpoint_eos(str(args.hf_checkpoint)) if args.hf_checkpoint else ()),
            *(args.rollout_stop_token_ids or ()),
        }

    def is_reached(self, response: Sequence[int]) -> bool:
        """Return whether a response's last token is a stop token or completes a stop string.

        The caller must know that no earlier token has ended the response.
        """
        if not response:
            return False
        if response[-1] in self._tokens:
            return True
        tail = self.tail(response) if self.strings else ""
        return any(stop in tail for stop in self.strings)

    def tail(self, response: Sequence[int]) -> str:
        """Decode the last `window` tokens of a response."""
        options = dict(skip_special_tokens=False, clean_up_tokenization_spaces=False)
        return str(self._tokenizer.decode(list(response[-self.window :]), **options))


@functools.cache
def checkpoint_eos(checkpoint: str) -> frozenset[int]:
    """Return the EOS tokens in the configs of a checkpoint, which may be a Hub name or a model that only SGLang runs."""
    from transformers.utils import cached_file

    eos_ids: set[int] = set()
    for name in ("config.json", "generation_config.json"):
        with suppress(OSError):  # The second file is optional.
            config = json.loads(Path(cached_file(checkpoint, name) or "").read_text())
            for level in (config, config.get("text_config") or {}):
                ids = level.get("eos_token_id")
                eos_ids.update([ids] if isinstance(ids, int) else ids or ())
    return frozenset(eos_ids)
