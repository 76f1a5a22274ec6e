"""Model a step of the frameworks' Qwen3-4B scripts on eight H200s, with and without --run-dir. No result is a measurement.

    python -m benchmarks.image.step_model

A step generates 32 groups of 8 responses on four servers, trains them, and moves the trainer off the GPUs and back. Each
ratio is the unchanged script's time over the row's.

| Input | Source |
| --- | --- |
| The time of a decode step, with and without drafts | Fitted to our measurements of Qwen3-4B on one H200 |
| The server of each request | The released router, in `benchmarks/server/router_shares.py` |
| What drafts lose in split groups | The reasoning models in `bench_speculation groups` |
| Response lengths | Assumed: log-normal with a median of 7,000, cut at 8,192, and correlated by 0.7 within a group |
| Training | Assumed: 400 TFLOPS per GPU, and equal rewards in 40 % of the groups |
| The switch between generation and training | Assumed: 11 s, of which two full garbage collections take 0.9 s, and pinning
  a fresh host buffer copies at 2.9 instead of 50 GiB/s |
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from benchmarks import RESULTS

_FLOPS, _EQUAL_REWARDS, _CORRELATION = 8 * 400e12, 0.4, 0.7
#: A rank's float32 weights and moments. Neither framework backs up its other buffers.
_STATE_GIB = 12 * 4.02e9 / 8 / 2**30
_SWITCH_S, _COLLECTING_S, _PINNING_S = 11.0, 0.9, 2 * _STATE_GIB * (1 / 2.9 - 1 / 50)
#: By engine: its choices of (draft tokens, tokens per step, ms), the ms of its all-reduces beyond SGLang's, and a factor.
_ENGINES = {"SGLang": ([(0, 1, 0)], 0, 1.09), "ours": ([(0, 1, 0), (1, 1.45, 0.24), (3, 1.71, 0.24)], 0.5, 1)}
_ROUTED = json.loads((RESULTS / "router-shares.json").read_text())
_SPLIT = json.loads((RESULTS / "speculation.json").read_text())["group_splitting"]
#: The tokens per step that remain if a server has a quarter of each group.
_KEPT_BY_QUARTER = fmean(figures["split"] / figures["whole"] for name, figures in _SPLIT.items() if "math" in name)


@dataclass(frozen=True)
class Step:
    """A step's settings. `lean` and `zeros` are the fractions of rollouts that omit the reference pass and those samples."""

    routing: str
    engine: str = "SGLang"
    lean: float = 0
    zeros: float = 0
    recomputes: bool = True
    switch_s: float = _SWITCH_S


def _decode_ms(requests: np.ndarray, cached: np.ndarray, drafts: int) -> np.ndarray:
    rows = np.interp(
        requests * (drafts + 1), [1, 14, 64, 128, 256, 512, 1024], [3.3, 3.38, 3.43, 3.7, 4.47, 7.35, 14.2]
    )
    return 0.5 * rows + 0.75 + 0.5 * 37.5e-6 * cached * (1 + 0.04 * drafts) + 0.02 * drafts


def _generation_s(lengths: np.ndarray, step: Step) -> float:
    """Return the seconds of one server for responses of these lengths."""
    choices, all_reduce_ms, factor = _ENGINES[step.engine]
    kept = _KEPT_BY_QUARTER ** math.log(8 / (1 + 7 * _ROUTED[step.routing]["siblings"]), 4)
    positions = np.arange(0, lengths.max() + 64, 64)
    running = (lengths[None] > positions[:, None]).sum(1)
    costs = [
        (_decode_ms(running, running * (positions + 150), drafts) + all_reduce_ms + ms) / max(1, tokens * kept)
        for drafts, tokens, ms in choices
    ]
    token_ms = np.min(costs, 0)
    return float(np.interp(lengths.max(), positions, factor * 0.064 * (np.cumsum(token_ms) - token_ms)))


def mean_step_s(step: Step) -> float:
    """Return the mean duration of 40 such steps."""
    noise, seconds = np.random.default_rng(0).normal(size=(40, 32, 9)), []
    correlated = _CORRELATION**0.5 * noise[..., :1] + (1 - _CORRELATION) ** 0.5 * noise[..., 1:]
    routed = _ROUTED[step.routing]["servers"]
    for number, lengths in enumerate(np.minimum(7000 * np.exp(0.6 * correlated), 8192).reshape(40, -1)):
        servers = np.array(list(routed[number % len(routed)]))
        generation_s = max(_generation_s(lengths[servers == server], step) for server in set(servers))
        forward_s = (lengths * (8e9 + 295e3 * lengths)).sum() / _FLOPS
        passes = 1 - step.lean + (3.9 if step.recomputes else 3) * (1 - step.zeros * _EQUAL_REWARDS)
        seconds.append(generation_s + forward_s * passes + step.switch_s)
    return fmean(seconds)


def rows(framework: str, engine: str) -> dict[str, Step]:
    """Return the steps of a framework with --run-dir. Only Miles omits samples in every rollout, and retains a buffer."""
    is_miles = framework == "Miles"
    lean = Step(framework, engine, lean=0.9, zeros=1 if is_miles else 0.9)
    chosen, other = ("whole groups", "round robin") if engine == "ours" else ("round robin", "whole groups")
    default = replace(lean, routing=chosen, switch_s=_SWITCH_S - _COLLECTING_S - (_PINNING_S if is_miles else 0))
    return {
        "Lean steps alone": lean,
        "--run-dir": default,
        "--run-dir with the other engine's routing": replace(default, routing=other),
        "--run-dir without recomputation": replace(default, recomputes=False),
        "Also with a resident trainer": replace(default, recomputes=False, switch_s=0.2 * _SWITCH_S),
    }


def main() -> None:
    for framework in ("slime", "Miles"):
        unchanged_s = mean_step_s(Step(framework))
        for engine in _ENGINES:
            print(f"{framework} with {engine}, over the unchanged script's {unchanged_s:.0f} s:")
            for name, step in rows(framework, engine).items():
                print(f"  {name:44}{unchanged_s / mean_step_s(step):.2f}")


if __name__ == "__main__":
    main()
