"""Estimate the host memory that one HTTP generation call will take, and reject calls that are too large.

A small body can ask for a lot of memory, because samples, positions and logprobs per position multiply. So the size is
computed from the request's fields, before any sample is built.
"""

from __future__ import annotations

from collections.abc import Sequence

from megatron_rollout.http.errors import RequestError
from megatron_rollout.http.protocol import SamplingFields
from megatron_rollout.types import PromptImage

#: The host memory, in bytes, that a sample takes for each item of these kinds.
_PROMPT_TOKEN, _PROMPT_LOGPROB, _TOP_LOGPROB, _CHOSEN_LOGPROB, _LIST_ENTRY = 16, 32, 8, 4, 256

_SPLIT = "split the call"
#: The remedy that the error suggests, keyed by the part of the call that takes the most memory.
_REMEDIES = {
    "prompts": _SPLIT,
    "top logprobs of prompts": f"{_SPLIT}, ask for fewer per token, or raise logprob_start_len",
    "top logprobs of responses": f"{_SPLIT}, ask for fewer per token, or lower max_new_tokens (max_tokens)",
    "token_ids_logprob": "raise logprob_start_len, or use token_ids_logprob_positions (Miles: --opd-topk-per-position)",
    "logit_bias and stops": _SPLIT,
}


class CallSize:
    """Adds up the host memory that a generation call needs, prompt by prompt, and checks it against `limit` bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._parts = dict.fromkeys(_REMEDIES, 0)

    def add(
        self,
        shown: SamplingFields,
        length: int,
        budget: int,
        images: Sequence[PromptImage],
        *,
        top_k: int,
        scored: int,
        chosen: int = 0,
    ) -> None:
        """Add the memory for one prompt's `shown.n` samples. Raises RequestError 400 once the call is too large.

        Args:
            length: The number of tokens in the prompt.
            budget: The maximum number of tokens in a response.
            top_k: The number of top logprobs for each scored position and each generated token.
            scored: The number of prompt positions whose logprobs are returned.
            chosen: The total number of logprobs that `token_ids_logprob` and `token_ids_logprob_positions` request.
        """
        parts, n = self._parts, shown.n
        parts["prompts"] += n * (length * _PROMPT_TOKEN + scored * _PROMPT_LOGPROB)
        parts["prompts"] += sum(len(image.pixels) for image in images)
        parts["top logprobs of prompts"] += n * scored * top_k * _TOP_LOGPROB
        parts["top logprobs of responses"] += n * budget * top_k * _TOP_LOGPROB
        parts["token_ids_logprob"] += n * chosen * _CHOSEN_LOGPROB
        entries = len(shown.logit_bias) + len(shown.stop) + len(shown.stop_token_ids)
        parts["logit_bias and stops"] += n * entries * _LIST_ENTRY
        total = sum(parts.values())
        if total > self._limit:
            largest = max(parts, key=parts.__getitem__)
            problem = f"this call needs at least {total:,} bytes, and one call may take {self._limit:,}"
            raise RequestError(400, f"{problem}. The largest part is for {largest}; {_REMEDIES[largest]}")
