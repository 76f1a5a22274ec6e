"""Keep a response within its token limit when we continue it through the framework's `generate`.

Not every release subtracts the existing response from `max_new_tokens`, so each continuation could get the whole limit
again. The limit is therefore set in the request itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.adapter import adapter


@dataclass
class _Limit:
    """The most tokens that a sample may have with its prompt, or None until its first request has shown that."""

    total_tokens: int | None


_limit: ContextVar[_Limit | None] = ContextVar("limit", default=None)


@contextmanager
def one_budget(total_tokens: int | None = None) -> Iterator[None]:
    """Make all requests of this task end the sample at `total_tokens`, which includes its prompt.

    By default, that is the limit of an enclosing block, or else the one that the first request has.
    """
    outer = _limit.get()
    token = _limit.set(outer if outer and total_tokens is None else _Limit(total_tokens))
    try:
        yield
    finally:
        _limit.reset(token)


def apply_budgets() -> None:
    """Patch the framework's rollout module, so that `one_budget` takes effect. A second call does nothing."""
    target = adapter().targets.post
    if getattr(target.get(), "applies_budgets", False):
        return

    @target.wrapper()
    async def post_within_budget(post: Original, url: str, payload: Any, *more: object, **named: object) -> Any:
        """Give a continued response only the rest of its token limit."""
        if (limit := _limit.get()) and "input_ids" in payload:
            params, length = payload["sampling_params"], len(payload["input_ids"])
            if limit.total_tokens is None:
                limit.total_tokens = length + params["max_new_tokens"]
            payload = payload | {"sampling_params": params | {"max_new_tokens": limit.total_tokens - length}}
        return await post(url, payload, *more, **named)

    vars(target.get())["applies_budgets"] = True
