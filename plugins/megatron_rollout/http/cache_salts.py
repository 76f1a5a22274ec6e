"""The request fields `cache_salt` and `extra_key`, which keep requests from sharing the prefix cache."""

from __future__ import annotations

import hashlib
from typing import Any

from megatron_rollout.http.protocol import RequestModel


class CacheFields(RequestModel):
    """Each field has one value for all prompts of a call, or a list with one per prompt."""

    cache_salt: Any = None
    extra_key: Any = None

    def salts(self, prompts: int) -> list[str]:
        """Return each prompt's `GenerationRequest.cache_salt`, which is short whatever the client has sent."""
        salts, keys = (_digests(value, prompts) for value in (self.cache_salt, self.extra_key))
        return [salt + key for salt, key in zip(salts, keys, strict=True)]


def _digests(value: Any, prompts: int) -> list[str]:
    is_per_prompt = isinstance(value, list) and len(value) == prompts
    return list(map(_digest, value)) if is_per_prompt else [_digest(value)] * prompts


def _digest(value: Any) -> str:
    return "" if value is None or value == "" else hashlib.blake2b(str(value).encode(), digest_size=16).hexdigest()
