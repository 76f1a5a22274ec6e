"""A model of Qwen3-4B's decode steps on an H200, and of whole workloads with the engine's own choice of draft lengths.

A step takes the decoder's time, plus that of each launch around it. The host's time is left out, because it overlaps the
step before. All constants come from the profile of a plain step in results/decode-h200.json or from `engine.step_costs`,
unless they are marked as assumed. None is fitted to a measurement with drafts.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from rollout_workloads import WORKLOADS, conversations

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.speculation.timed_length import TimedDraftLength

_PROFILE = json.loads((Path(__file__).parent / "results/decode-h200.json").read_text())
_US = {name: 1e3 * ms for name, ms in _PROFILE["kernels"].items()}
_PROFILED_ROWS = _PROFILE["concurrency"]
_BYTES_PER_US = _PROFILE["copy_bandwidth"] / 1e6
_LAYERS, _WEIGHTS, _BYTES_PER_KEY = 36, 4.022e9, 36 * 2 * 8 * 128 * 2
#: The time of a kernel that moves almost nothing.
LAUNCH_US = _US["_add_norm"] / (2 * _LAYERS)
_PRODUCTS_US = sum(us for name, us in _US.items() if "nvjet" in name or "splitK" in name)
_FLOPS_US = 2 * _WEIGHTS / 420e6
_READ_WEIGHTS_US = math.sqrt(_PRODUCTS_US**2 - (_PROFILED_ROWS * _FLOPS_US) ** 2)
_KEY_US = _US["_decode"] / ((_PROFILE["bytes_per_step"] - 2 * _WEIGHTS) / _BYTES_PER_KEY)
_SMALL_KERNELS_US = sum(_US[name] for name in ("_add_norm", "_merge", "_append", "_swiglu"))
#: What a layer's small kernels move for a token, and what attention writes and reads for a partial result.
_TOKEN_BYTES, _PART_BYTES = 2 * (8 * 2560 + 2 * 6144 + 3 * 9728), 2 * 4 * 32 * 128
_ATTENTION_WORKERS = 49
#: Kernels with one program per row wait for memory. It is assumed that they take as long as so many of `_draw`, each time
#: and for each further position.
_SERIAL = {"_draw": (1, 0), "_draw_gumbel": (2, 0), "_learn": (2, 2), "_draft": (0, 2)}


def decoder_us(requests: int, width: int, keys: float) -> float:
    """Return the time of the layers and the logits. It is assumed that reading weights and arithmetic add in quadrature."""
    tokens = requests * width
    parts = (_ATTENTION_WORKERS + requests) * width - _ATTENTION_WORKERS - _PROFILED_ROWS
    moved = _LAYERS * ((tokens - _PROFILED_ROWS) * _TOKEN_BYTES + parts * _PART_BYTES)
    return math.hypot(_READ_WEIGHTS_US, tokens * _FLOPS_US) + keys * _KEY_US + _SMALL_KERNELS_US + moved / _BYTES_PER_US


def launch_us(name: str, moved: int, rows: int, width: int, relative_instructions: float) -> float:
    """Return the time of a launch. The sampler's pass is bound by its instructions, given relative to a plain pass."""
    if name == "_reduce_chunks":
        return LAUNCH_US + (_US[name] - LAUNCH_US) * rows / _PROFILED_ROWS * relative_instructions
    if name in _SERIAL:
        once, per_draft = _SERIAL[name]
        return _US["_draw"] * (once + per_draft * (width - 1)) + moved / _BYTES_PER_US
    return LAUNCH_US + moved / _BYTES_PER_US


@dataclass(frozen=True)
class Model:
    """Step times from the `counts` of `bench_draft_cost.py`, by the number of requests and the case.

    Attributes:
        more_per_launch_us: Added to each launch around the decoder.
        more_per_step_us: Added to each step of an engine with drafts.
    """

    counts: Mapping[str, Mapping[str, Any]]
    more_per_launch_us: float = 0.0
    more_per_step_us: float = 0.0

    def _around_us(self, case: str, requests: int) -> float:
        own = [cases[case] for cases in self.counts.values()]
        times = [one["around_decoder_us"] + one["launches"] * self.more_per_launch_us for one in own]
        (few, many), (short, long) = map(int, self.counts), times
        return short + (long - short) * (requests - few) / (many - few)

    def step_us(self, requests: int, keys: float, drafts: int | None) -> float:
        """Return the time of a step with so many `drafts`, or with None that of a plain engine."""
        if drafts is None:
            return decoder_us(requests, 1, keys) + self._around_us("plain", requests)
        if drafts:
            one, three = self._around_us("one_draft", requests), self._around_us("three_drafts", requests)
            around = one + (three - one) * (drafts - 1) / 2
        else:
            around = self._around_us("idle", requests)
        return decoder_us(requests, drafts + 1, keys) + around + self.more_per_step_us

    def tokens_per_s(self, workload: str, chances: Sequence[float] | None, seed: int = 0) -> float:
        """Decode a workload of `bench_speculation.py speed`, with drafts that are right with these `chances`, or without."""
        work = WORKLOADS[workload]
        starts = conversations(work, vocab=151936, seed="math0", scale=1.0)
        lengths = np.array([round(work.answer_length(rng)) for _, rng in starts])
        done, now, coin = np.zeros_like(lengths), 0.0, np.random.default_rng(seed)
        policy = TimedDraftLength(EngineConfig(speculative_algorithm="ngram"), float, lambda: now)
        running = None
        while len(active := np.flatnonzero(done < lengths)):
            # The samples of a prompt read its full blocks together.
            shared = work.prompt_tokens // 64 * 64 * (len(active) - len(np.unique(active // work.samples)))
            keys = int(done[active].sum()) + work.prompt_tokens * len(active)
            drafts = None if chances is None else policy.choose(len(active), keys)
            accepted = np.zeros(len(active), int)
            if drafts and chances:
                accepted = (coin.random((len(active), drafts)) < chances[:drafts]).cumprod(1).sum(1)
            if running:  # A step is chosen before the one before it has ended.
                policy.observe(*running)
            running = None if drafts is None else (accepted, drafts)
            now += self.step_us(len(active), keys - shared, drafts) / 1e6
            done[active] += accepted + 1
        return float(lengths.sum() / now)
