"""Serve slime's score centering from --low-memory-logprobs. It needs the logprobs of the sampler's top tokens."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def top_tokens(args: Namespace, batch: Mapping[str, Any], logits: Tensor, until: ExitStack) -> Tensor:
    """Return the sampler's top tokens [T, k] for the rows of `logits` [1, T, V], and make the loss take their scores.

    slime's own function finds the rows, in a pass over their numbers in place of the logits.
    """
    tokens = logits.new_zeros((logits.shape[1], args.score_centering_top_k), dtype=torch.long)
    numbers = torch.arange(len(tokens), dtype=torch.float32, device=logits.device).view(1, -1, 1)

    def note_tokens(original: Original, rows: Tensor, token_ids: Tensor, *_: object, **__: object) -> Tensor:
        """Note which tokens' logprobs the loss will ask for."""
        tokens[rows[:, 0].long()] = token_ids
        return rows.expand(token_ids.shape) * 0

    with torch.no_grad(), ExitStack() as noting:
        SlimeTargets.top_logprobs.wrapper(noting)(note_tokens)
        SlimeTargets.centering_terms.get()(args, batch, numbers)

    @SlimeTargets.centering_terms.wrapper(until)
    def terms_of_scores(original: Original, args: Namespace, batch: object, sealed: Any) -> object:
        """Give score centering the top tokens' logprobs in place of the logits."""
        return original(args, batch, sealed.further_logprobs)

    @SlimeTargets.top_logprobs.wrapper(until)
    def already_computed(original: Original, rows: Tensor, *_: object, **__: object) -> Tensor:
        """Return the rows, because the softmax is done."""
        return rows

    return tokens
