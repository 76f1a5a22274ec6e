"""Decides whether a server uses the attention DP that its flags ask for. If it cannot, it runs without and warns."""

from __future__ import annotations

import logging
from collections.abc import Callable

from megatron_rollout.config.engine import DEFAULT_MAX_TOKENS
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.engine.cache.cache_size import cache_size
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)

#: A group's default token budget is at least twice its default batch, which leaves room for prefills and draft tokens.
_LEAST_TOKENS = 2048


def obstacle(architecture: Architecture, *, tp: int, pp: int, groups: int, deterministic: bool) -> str | None:
    """Return why `tp` ranks cannot be divided into `groups` attention DP groups, or None. Memory is not considered."""
    if architecture.experts is None:
        return "the model has no experts to shard; start more servers instead"
    if groups < 1 or tp % groups:
        return f"it must divide --tp-size {tp}"
    if pp > 1:
        return "attention DP does not support pipeline stages"
    if deterministic:
        return "a sample's rounding would depend on its group, which deterministic inference excludes"
    if (count := architecture.experts.num_experts) % tp:
        return f"--tp-size {tp} does not divide the {count} experts"
    try:
        architecture.over(tp // groups).check_parallel(tp=tp // groups, pp=1)
    except ValueError as error:
        return f"each group would have TP {tp // groups}, but {error}"
    return None


def warn_ignored(groups: int, reason: str) -> None:
    flag = f"--attn-dp-size or --dp-size {groups}"
    logger.warning("%s has no effect, and the server runs without attention DP: %s", flag, reason)


def requests_per_group(requests: int | None, groups: int) -> int | None:
    """Return one attention DP group's part of --max-running-requests, which counts the whole server."""
    return requests and -(-requests // groups)


def tokens_per_group(tokens: int | None, groups: int) -> int | None:
    """Return one attention DP group's part of --chunked-prefill-size or its default. Values below 1 stay below 1.

    Such a value stands for the context length.
    """
    if tokens is None:
        return None if groups == 1 else max(DEFAULT_MAX_TOKENS // groups, _LEAST_TOKENS)
    return -(-tokens // groups)


def group_tokens(spec: RolloutSpec) -> int:
    """Return the KV cache capacity of one attention DP group in tokens, which bounds the length of a request."""
    size = cache_size(read_architecture(spec.hf_checkpoint), spec.engine, tp=spec.attention_tp, pp=spec.pp)
    return size.blocks * spec.engine.block_size_tokens


def fitting_spec(groups: int, spec_for: Callable[[int], RolloutSpec]) -> RolloutSpec:
    """Return the server configuration with `groups` attention DP groups, or without groups if memory is too tight.

    Every group has its own copy of all weights but the experts, so its KV cache may be much smaller. The configuration
    without groups is used, with a warning, if only it fits into memory or if it serves longer requests.
    """
    if groups == 1:
        return spec_for(1)
    try:
        grouped = spec_for(groups)
    except ConfigError as error:
        plain = spec_for(1)
        warn_ignored(groups, f"with it, {error}")
        return plain
    if (tokens := group_tokens(grouped)) >= (context := grouped.engine.max_sequence_length):
        return grouped
    plain = spec_for(1)
    if group_tokens(plain) <= tokens:
        return grouped
    remedy = "lower --context-length or the number of groups"
    warn_ignored(groups, f"a group would hold only {tokens:,} tokens of the context of {context:,}; {remedy}")
    return plain
