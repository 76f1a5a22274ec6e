"""Reject a request that the vocabulary, the context or the KV cache cannot hold under any load."""

from __future__ import annotations

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.types import ContextOverflow, GenerationRequest


def max_request_tokens(config: EngineConfig, blocks: int) -> int:
    """Return the most tokens of prompt and response that both the context and a KV cache of `blocks` hold."""
    return min(config.max_sequence_length, blocks * config.block_size_tokens - config.lookahead)


class TokenCheck:
    """Checks the tokens of requests. Consecutive samples of one prompt have that prompt scanned only once."""

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self._valid_prompt: tuple[int, ...] = ()

    def __call__(self, request: GenerationRequest, context_length: int) -> None:
        """Raise ValueError if the prompt is empty or too long, or if the request names a token outside the vocabulary."""
        prompt, vocab = tuple(request.prompt_ids), self._vocab_size
        if not prompt:
            raise ValueError("the prompt is empty; it needs at least one token")
        if len(prompt) > context_length:
            raise ContextOverflow.of(context_length, f"the prompt has {len(prompt)} tokens")
        if prompt is not self._valid_prompt:
            self._check_ids("prompt", prompt)
            self._valid_prompt = prompt
        self._check_ids("response", request.output_ids)
        self._check_ids("logit_bias", request.sampling.biases.extreme_ids)
        if (top := request.sampling.top_logprobs) > vocab:
            raise ValueError(f"top_logprobs is {top}, but the vocabulary has {vocab} tokens")
        request.sampling.prompt_scoring.check(len(prompt), vocab)

    def _check_ids(self, kind: str, ids: tuple[int, ...]) -> None:
        if ids and (min(ids) < 0 or max(ids) >= self._vocab_size):
            bad = next(token for token in ids if not 0 <= token < self._vocab_size)
            raise ValueError(f"{kind} token id {bad} is outside the vocabulary of {self._vocab_size}")


def check_room(request: GenerationRequest, config: EngineConfig, blocks: int) -> None:
    """Raise ContextOverflow if the request alone can outgrow a KV cache of `blocks`."""
    tokens = min(config.max_sequence_length, request.cost) + config.lookahead
    if tokens > blocks * config.block_size_tokens:
        length, most = len(request.prompt_ids), request.sampling.max_new_tokens
        problem = f"the prompt has {length} tokens and max_tokens (or max_new_tokens) is {most}"
        remedy = "ask for fewer, or enlarge the KV cache, which sets this limit, with --rollout-kv-cache-gb"
        raise ContextOverflow.of(max_request_tokens(config, blocks), problem, remedy)
