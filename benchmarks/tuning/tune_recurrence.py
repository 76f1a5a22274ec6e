"""Time the kernels of a recurrent layer with several tilings, in decode steps and in prefills.

    python -m benchmarks.tuning.tune_recurrence [--kinds gated_delta mamba2] [--output FILE]    # needs a GPU
    python -m benchmarks.tuning.tune_recurrence --quick                                         # tiny sizes

The layers have the sizes of Qwen3.5-4B (`gated_delta`) and Nemotron 3 Nano (`mamba2`). A figure is the microseconds of one
layer between its projections, in a CUDA graph. The decode steps have 14 and 256 requests with 1 and 4 tokens each, spread
over the phases of the write interval. The prefills have one prompt of 8,192 tokens, or 64 prompts of 32, and do not use
flash-linear-attention. Each case begins with the default tiling. The last line is JSON with the fastest tiling of each case.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
from triton.testing import do_bench_cudagraph

from benchmarks.result_file import commit, machine
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.attention.recurrent import side_by_side
from megatron_rollout.engine.cache.state_ring import StateRing
from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.kernels import gated_delta, mamba2
from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config, RecurrentConfig

_DELTA = GatedDeltaNetConfig(frozenset({0}), key_heads=16, value_heads=32, key=128, value=128, window=4)
_MAMBA = Mamba2Config(frozenset({0}), heads=64, head_dim=64, groups=8, state_size=128, window=4, conv_bias=True)
_SIZES: dict[str, RecurrentConfig] = {"gated_delta": _DELTA, "mamba2": _MAMBA}
_QUICK_SIZES: dict[str, RecurrentConfig] = {
    "gated_delta": replace(_DELTA, key_heads=1, value_heads=2, key=16, value=16),
    "mamba2": replace(_MAMBA, heads=2, head_dim=16, groups=1, state_size=16),
}
_MODULES = {"gated_delta": gated_delta, "mamba2": mamba2}
#: By kind and phase: the constant of the kernels' module that holds the tiling, and its other values to try.
_TILINGS: dict[tuple[str, str], tuple[str, list[Any]]] = {
    ("gated_delta", "decode"): ("_DECODE", [(8, 64), (8, 80), (8, 96), (16, 128), (4, 64)]),
    ("gated_delta", "prefill"): ("_PREFILL", [(4, 64), (8, 16)]),
    ("mamba2", "decode"): ("_DECODE", [(8, 256), (16, 64)]),
    ("mamba2", "prefill"): ("_PREFILLS", []),
}
#: By phase: the requests of each step, and the tokens of each request.
_STEPS = {"decode": [(14, 1), (14, 4), (256, 1), (256, 4)], "prefill": [(1, 8192), (64, 32)]}
_QUICK_STEPS = {"decode": [(3, 4)], "prefill": [(2, 20)]}
#: The states of this many layers exceed the L2 cache, as those of a whole model do.
_LAYERS = 6


def _random(*shape: int, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    return torch.rand(shape, dtype=dtype, device="cuda") / 4


def _steady_state(requests: int, width: int, interval: int) -> dict[str, Any]:
    """Return `recurrent_plan`'s arguments for decoding requests that have just accepted some of their draft tokens."""
    rng, writes, slots = np.random.default_rng(0), StateWrites(requests, interval), np.arange(requests)
    positions = 100 + slots % interval
    writes.plan(slots, np.zeros_like(slots), np.full(requests, 100), 0)
    for _ in range(16):
        accepted = rng.integers(width, size=requests)
        positions += accepted + 1
        stored = writes.plan(slots, positions - accepted, np.full(requests, width), requests)
    return dict(decoding=requests, stored=stored[:, 0], written=stored[:, 1], positions=positions)


def _plan(sizes: RecurrentConfig, requests: int, tokens: int, *, prefill: bool) -> dict[str, torch.Tensor]:
    """Return the inputs of a step without snapshots."""
    slots = np.arange(requests)
    decoding = {} if prefill else _steady_state(requests, tokens, sizes.write_interval)
    plan = recurrent_plan(np.full(requests, tokens), sources=slots, targets=slots, rings=slots, **decoding)
    return upload_plan(plan, "cuda")


def _step(sizes: RecurrentConfig, requests: int, tokens: int, *, prefill: bool) -> Callable[[], None]:
    """Return a function that runs `_LAYERS` layers."""
    heads, value, _ = sizes.state_shape(1)
    drafting: dict[str, Any] = dict(speculative_algorithm="ngram") if tokens > 1 else {}
    config = EngineConfig(max_requests=256, **drafting)
    layer: Any = SimpleNamespace(delta=sizes, mamba=sizes)
    layer.conv = _random(sizes.channels, 1, 4)
    layer.conv_bias = _random(sizes.channels)
    layer.norm = _random(heads * value)
    layer.A_log, layer.D, layer.dt_bias = _random(3, heads, dtype=torch.float32)
    ring_shapes = StateRing.shapes(sizes, RingSize.for_drafts(sizes, requests, config.draft_tokens), 1, torch.bfloat16)
    caches = [
        (
            _random(requests, 3, sizes.channels),
            _random(requests, *sizes.state_shape(1), dtype=torch.float32),
            StateRing(*(_random(*shape, dtype=dtype) for shape, dtype in ring_shapes)),
        )
        for _ in range(_LAYERS)
    ]
    plan, x = _plan(sizes, requests, tokens, prefill=prefill), _random(requests * tokens, sizes.width)
    run = getattr(_MODULES[sizes.implementation], sizes.implementation)
    rows = side_by_side(config, len(x), prefill=prefill)

    def step() -> None:
        for history, states, ring in caches:
            run(layer, x, history, states, plan, rows, prefills=prefill, ring=ring, eps=1e-6)

    return step


def _cases(kind: str, *, quick: bool) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield the name of each case, and a layer's microseconds by tiling."""
    sizes, module = (_QUICK_SIZES if quick else _SIZES)[kind], _MODULES[kind]
    for phase, steps in (_QUICK_STEPS if quick else _STEPS).items():
        constant, others = _TILINGS[kind, phase]
        for requests, tokens in steps:
            step, times = _step(sizes, requests, tokens, prefill=phase == "prefill"), {}
            for tiling in [getattr(module, constant), *(others[:1] if quick else others)]:
                with mock.patch.object(module, constant, tiling):
                    step()
                    torch.cuda.synchronize()  # The timer uses another stream.
                    times[str(tiling)] = round(1e3 * do_bench_cudagraph(step, rep=1 if quick else 20) / _LAYERS, 1)
            yield f"{kind} {phase} {requests}x{tokens}", times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kinds", nargs="+", choices=_SIZES, default=list(_SIZES))
    parser.add_argument("--output", type=Path)
    parser.add_argument("--quick", action="store_true")
    args = parser.parse_args()
    layer_us = {}
    for kind in args.kinds:
        for case, times in _cases(kind, quick=args.quick):
            layer_us[case] = times
            print(case, times, flush=True)
    fastest = {case: min(times.items(), key=lambda item: item[1]) for case, times in layer_us.items()}
    result = {"fastest": fastest, "commit": commit(), "machine": machine()}
    if args.output:
        args.output.write_text(json.dumps(result | {"layer_us": layer_us}, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
