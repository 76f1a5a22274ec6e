"""The released builders of `meta_info`, which return lists and strings. The server now formats those while it sends."""

from __future__ import annotations

import functools
from collections.abc import Callable

from megatron_rollout.http import logprobs, sglang
from megatron_rollout.http.encoding import Base64, Rows


def _plain(value: object) -> object:
    if isinstance(value, Base64):
        return b"".join(value.pieces())[1:-1].decode()
    if isinstance(value, Rows):
        return [_plain(row) for row in value]
    return value


def _eager[**P](build: Callable[P, dict[str, object]]) -> Callable[P, dict[str, object]]:
    @functools.wraps(build)
    def eager(*args: P.args, **kwargs: P.kwargs) -> dict[str, object]:
        return {name: _plain(value) for name, value in build(*args, **kwargs).items()}

    return eager


meta_info = _eager(sglang.lazy_meta_info)
prompt_fields = _eager(logprobs.lazy_prompt_fields)
sampling_mask_fields = _eager(logprobs.lazy_sampling_mask_fields)
top_p_fields = _eager(logprobs.lazy_top_p_fields)
