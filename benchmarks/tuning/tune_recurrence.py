"""Time a decode step's recurrent kernels with each tiling, with deferred state writes and without.

    python -m benchmarks.tuning.tune_recurrence [--kinds gated_delta mamba2] [--output FILE]    # needs a GPU

The layers have the sizes of Qwen3.5-4B (`gated_delta`) and Nemotron 3 Nano (`mamba2`). A figure is the microseconds of one
layer between its projections, in a CUDA graph, for 14 and 256 requests with 1 and 4 tokens each. Requests are spread over
the phases of the window. Without rings, a step with draft tokens also needs a second pass, which is included.
The last line is JSON with the fastest tiling of each case.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from triton.testing import do_bench_cudagraph

from benchmarks.result_file import commit, machine
from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.attention.recurrent import side_by_side
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.kernels import gated_delta, mamba2
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config, RecurrentConfig

_SIZES: dict[str, RecurrentConfig] = {
    "gated_delta": GatedDeltaNetConfig(frozenset({0}), key_heads=16, value_heads=32, key=128, value=128, window=4),
    "mamba2": Mamba2Config(frozenset({0}), heads=64, head_dim=64, groups=8, state_size=128, window=4, conv_bias=True),
}
_MODULES = {"gated_delta": gated_delta, "mamba2": mamba2}
#: The rows of a state per program, its warps, and the most requests that run side by side.
_TILINGS = [(rows, warps, most) for rows, warps in ((4, 1), (8, 1), (16, 1), (16, 4), (32, 4)) for most in (64, 256)]
#: The states of this many layers exceed the L2 cache, as those of a whole model do.
_LAYERS = 6


def _random(*shape: int, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    return torch.rand(shape, dtype=dtype, device="cuda") / 4


def _plan(requests: int, width: int, *, verifies: bool = False) -> dict[str, torch.Tensor]:
    """Return the inputs of a step in steady state, in which each request has just accepted some of its draft tokens."""
    rng, writes, slots = np.random.default_rng(0), StateWrites(requests), np.arange(requests)
    counts, positions = np.full(requests, width), np.full(requests, 100)
    writes.plan(slots, slots % 16, positions - slots % 16, 0)
    positions += slots % 8
    for _ in range(16):
        accepted = rng.integers(width, size=requests)
        positions += accepted + 1
        stored = writes.plan(slots, positions - accepted, counts, requests)
    targets = np.full(requests, -1) if verifies else slots
    arrays = dict(
        state_requests=np.column_stack((slots * width, counts, slots, targets, 0 * slots, 0 * slots)),
        ring_rows=np.column_stack((slots, stored, positions)),
        token_rows=slots.repeat(width),
        request_count=[requests],
        decode_count=[requests],
    )
    return {name: torch.tensor(array).int().cuda().flatten() for name, array in arrays.items()}


def _step(kind: str, requests: int, width: int, deferred: bool) -> Callable[[], None]:
    """Return a function that runs `_LAYERS` layers."""
    sizes = _SIZES[kind]
    heads, value, _ = sizes.state_shape(1)
    drafting: dict[str, Any] = dict(speculative_algorithm="ngram") if width > 1 else {}
    config = EngineConfig(max_requests=requests, **drafting)
    layer: Any = SimpleNamespace(delta=sizes, mamba=sizes, config=SimpleNamespace(layernorm_epsilon=1e-6))
    layer.conv, layer.conv_bias, layer.norm = (
        _random(sizes.channels, 1, 4),
        _random(sizes.channels),
        _random(heads * value),
    )
    layer.A_log, layer.D, layer.dt_bias = _random(3, heads, dtype=torch.float32)
    ring_shapes = StateRing.shapes(sizes, RingSize.of(sizes, config), 1, torch.bfloat16)
    caches = [
        (
            _random(requests, 3, sizes.channels),
            _random(requests, *sizes.state_shape(1), dtype=torch.float32),
            StateRing(*(_random(*shape, dtype=dtype) for shape, dtype in ring_shapes)) if deferred else None,
        )
        for _ in range(_LAYERS)
    ]
    plans = [_plan(requests, width)]
    if width > 1 and not deferred:
        plans.insert(0, _plan(requests, width, verifies=True))
    x = _random(requests * width, sizes.width)
    run, options = getattr(_MODULES[kind], kind), {"prefills": False} if kind == "mamba2" else {}

    def step() -> None:
        for plan in plans:
            for history, states, ring in caches:
                run(layer, x, history, states, plan, side_by_side(config, len(x), prefill=False), ring=ring, **options)

    return step


def _cases(kinds: list[str]) -> Iterator[tuple[str, dict[str, float]]]:
    for kind in kinds:
        for deferred in (False, True):
            constant = "_WITH_RINGS" if deferred else "_RECURRENCE"
            default = getattr(_MODULES[kind], constant)
            for requests, width in ((14, 1), (14, 4), (256, 1), (256, 4)):
                step, times = _step(kind, requests, width, deferred), {}
                for tiling in dict.fromkeys([default, *_TILINGS * deferred]):
                    setattr(_MODULES[kind], constant, tiling)
                    step()
                    times[str(tiling)] = round(1e3 * do_bench_cudagraph(step, rep=10) / _LAYERS, 1)
                yield f"{kind} {'deferred' if deferred else 'immediate'} {requests}x{width}", times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kinds", nargs="+", choices=_SIZES, default=list(_SIZES))
    parser.add_argument("--output", type=Path)
    args = parser.parse_args()
    layer_us = {}
    for case, times in _cases(args.kinds):
        layer_us[case] = times
        print(case, times, flush=True)
    fastest = {case: min(times.items(), key=lambda item: item[1]) for case, times in layer_us.items()}
    result = {"fastest": fastest, "commit": commit(), "machine": machine()}
    if args.output:
        args.output.write_text(json.dumps(result | {"layer_us": layer_us}, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
