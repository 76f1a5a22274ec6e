"""Reject a request that the vocabulary, the context or the KV cache cannot hold under any load."""

from __future__ import annotations

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.types import ContextOverflow, GenerationRequest


def max_request_tokens(config: EngineConfig, blocks: int) -> int:
    """Return the most tokens of prompt and response that both the context and a KV cache of `blocks` hold."""
    return min(config.max_sequence_length, blocks * config.block_size_tokens - config.lookahead)


def check_tokens(request: GenerationRequest, context_length: int, vocab: int) -> None:
    """Raise ValueError if the prompt is empty or too long, or if the request names a token outside the vocabulary."""
    length = len(request.prompt_ids)
    if length == 0:
        raise ValueError("the prompt is empty; it needs at least one token")
    if length > context_length:
        raise ContextOverflow.of(context_length, f"the prompt has {length} tokens")
    biased = [token for token, _ in request.sampling.logit_bias]
    for kind, ids in (("prompt", request.prompt_ids), ("response", request.output_ids), ("logit_bias", biased)):
        if ids and (min(ids) < 0 or max(ids) >= vocab):
            bad = next(token for token in ids if not 0 <= token < vocab)
            raise ValueError(f"{kind} token id {bad} is outside the vocabulary of {vocab}")
    if (top := request.sampling.top_logprobs) > vocab:
        raise ValueError(f"top_logprobs is {top}, but the vocabulary has {vocab} tokens")
    request.sampling.prompt_scoring.check(length, vocab)


def check_room(request: GenerationRequest, config: EngineConfig, blocks: int) -> None:
    """Raise ContextOverflow if the request alone can outgrow a KV cache of `blocks`."""
    tokens = min(config.max_sequence_length, request.cost) + config.lookahead
    if tokens > blocks * config.block_size_tokens:
        length, most = len(request.prompt_ids), request.sampling.max_new_tokens
        problem = f"the prompt has {length} tokens and max_tokens (or max_new_tokens) is {most}"
        remedy = "ask for fewer, or enlarge the KV cache, which sets this limit, with --rollout-kv-cache-gb"
        raise ContextOverflow.of(max_request_tokens(config, blocks), problem, remedy)
