"""Helpers for tests of configuration errors."""

from __future__ import annotations

from typing import Any

import pytest

from megatron_rollout.config.flags import ConfigError

TP, PP, CP = "tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size"


def problems_of(call: Any, *args: Any, **kwargs: Any) -> list[str]:
    with pytest.raises(ConfigError) as error:
        call(*args, **kwargs)
    assert str(error.value) == "; ".join(error.value.problems)
    return error.value.problems
