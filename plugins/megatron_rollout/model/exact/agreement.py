"""Check that a run's servers and trainer ranks compute the same bits for a fixed batch. This module needs no torch.

Each process describes its results and its environment in a fingerprint (see `probe.py`).
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping

#: The entries of a fingerprint that can explain a difference, and those that must be equal.
_CAUSES = ("megatron-rollout", "dtype", "GPU", "Triton", "torch")
_RESULTS = ("RoPE", "layer", "logprobs", "recurrence")


def require_same_bits(name: str, ours: Mapping[str, str], other_name: str, theirs: Mapping[str, str]) -> None:
    """Raise RuntimeError, with the likely cause, if two processes got different results for the fixed probe batch."""
    if differing := [result for result in _RESULTS if ours.get(result) != theirs.get(result)]:
        causes = [f"{cause} {ours[cause]} against {theirs[cause]}" for cause in _CAUSES if ours[cause] != theirs[cause]]
        remedy = "Make these equal in both processes" if causes else "Install the same packages in both processes"
        raise RuntimeError(
            f"--true-on-policy: {name} and {other_name} get different results for the same test batch "
            f"({', '.join(differing)}). "
            f"They have {'; '.join(causes) or 'the same GPU type and the same Triton'}. {remedy}, or remove the option."
        )


def compare_in_job(name: str, ours: Mapping[str, str]) -> None:
    """Compare this process's fingerprint with the first one that any process of the Ray job published for the model.

    The first process only publishes its fingerprint, so no process waits for another. Without Ray, this does nothing.

    Raises:
        RuntimeError: They differ.
    """
    if (ray := sys.modules.get("ray")) is None or not ray.is_initialized():
        return
    from ray.experimental.internal_kv import _internal_kv_get, _internal_kv_put

    key = f"true-on-policy/{ray.get_runtime_context().get_job_id()}/{ours['model']}"
    _internal_kv_put(key, json.dumps([name, dict(ours)]), overwrite=False)
    require_same_bits(name, ours, *json.loads(_internal_kv_get(key)))
