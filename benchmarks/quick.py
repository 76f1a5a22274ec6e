"""The sizes of the benchmarks' --quick forms, which are small enough for a CPU and for the simulated GPU."""

from __future__ import annotations

from typing import Any

from benchmarks.shapes import SHAPES

#: Fields of `EngineConfig`.
QUICK_SETTINGS: dict[str, Any] = dict(max_requests=16, max_tokens=256, buffer_size_gb=0.1, num_cuda_graphs=2)
#: The same sizes as flags of our server.
QUICK_FLAGS = "--max-running-requests 16 --chunked-prefill-size 256 --rollout-kv-cache-gb 0.1 --context-length 1024"


def quick_shape(name: str) -> str:
    """Return the tiny shape that stands in for the shape `name`. It has Gated DeltaNet layers if that one has."""
    return "tiny-delta" if "linear_num_key_heads" in SHAPES[name] else "tiny-cpu"
