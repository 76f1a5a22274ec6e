"""Coding agents on the real engine, scheduler and prefix cache, around a modelled GPU with a virtual clock.

The server is Qwen3-4B at TP 2 on H200s, whose step costs follow results/decode-h200.json. One simulated token stands
for SCALE real ones, and one simulated step for SCALE steps. Token counts come from the real code; seconds are modelled.

The simulation takes its time per block, so blocks have 512 real tokens. Tool outputs are rounded so that each answer ends
one simulated token after a block. The next turn then computes 32 real tokens again, as it does with blocks of 64.
"""

from __future__ import annotations

import heapq
import itertools
import math
import tempfile
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import host_workloads as host
import numpy as np
import torch

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine import conversations, scheduler
from megatron_rollout.engine import engine as engine_module
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

SCALE = 32
#: These are in real tokens.
BLOCK, CACHE, CONTEXT, LONGEST, PROMPT = 512, 1_362_000, 96_000, 8192, 6176
#: The seconds of a step's fixed part, of reading a cached token, of computing a token, and of a query-key pair.
STEP_S = 3.0e-3
KEY_S = 36 * 2 * 4 * 128 * 2 / 4.3e12
TOKEN_S = 3.63e9 / 420e12
PAIR_S = 4 * 36 * 16 * 128 / 420e12
#: The median seconds of a tool call, and the sigma of their log-normal distribution. No call takes over `_LONGEST_TOOL_S`.
TOOLS = {"fast": (0.011, 4.1), "slow": (2.0, 1.0)}
_LONGEST_TOOL_S = 120.0
_GROUP = 8
_STOP = 1


class Turn(NamedTuple):
    answer_tokens: int
    tool_tokens: int
    tool_s: float


@dataclass(frozen=True)
class Case:
    """So many episodes in groups of 8, with these `tools`, or with a single long answer each for None."""

    episodes: int
    tools: str | None


def episodes(case: Case, rng: np.random.Generator) -> Iterator[tuple[tuple[int, ...], deque[Turn]]]:
    """Yield each episode's prompt and turns. The median episode has 29 turns. All sizes are assumed."""

    def tokens(median: int, sigma: float) -> int:
        return max(1, round(min(LONGEST, rng.lognormal(math.log(median), sigma)) / SCALE))

    for _ in range(case.episodes // _GROUP):
        prompt = tuple(rng.integers(300, 99_000, (PROMPT if case.tools else 200) // SCALE).tolist())
        for _ in range(_GROUP):
            if case.tools is None:
                yield prompt, deque([Turn(tokens(3500, 0.6), 0, 0.0)])
                continue
            median, sigma = TOOLS[case.tools]
            gaps = rng.lognormal(math.log(median), sigma, int(np.clip(rng.lognormal(math.log(29), 0.51), 5, 99)))
            turns = [Turn(tokens(200, 0.8), tokens(600, 1.0), min(gap, _LONGEST_TOOL_S)) for gap in gaps]
            yield prompt, deque(_aligned(len(prompt), turns))


def _aligned(prompt_tokens: int, turns: list[Turn]) -> Iterator[Turn]:
    """Round the tool outputs so that the answers after the first fill their blocks, without adding up the errors."""
    block = BLOCK // SCALE
    drawn = length = prompt_tokens + turns[0].answer_tokens
    for turn, following in itertools.pairwise(turns):
        drawn += turn.tool_tokens + following.answer_tokens
        end = max(round(drawn / block), math.ceil((length + following.answer_tokens) / block)) * block + 1
        yield turn._replace(tool_tokens=end - length - following.answer_tokens)
        length = end
    yield turns[-1]


class ModelledGpu(host.SimulatedGpu):
    """Advances a clock, and ends each answer with a stop token, so that the scheduler does not know its length.

    Attributes:
        lengths: The length of the answer to each request.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.now = 0.0
        self.prefilled = 0
        self.lengths: dict[str, int] = {}
        self._rng = np.random.default_rng(0)

    def launch(self, batch: Any, samples: list[Any], version: int) -> host.Launched:
        cached = batch.cached * float(SCALE)
        counts = batch.counts * float(SCALE)
        new = counts[batch.decoding :]
        prefill_s = (new * (TOKEN_S + PAIR_S * (cached[batch.decoding :] + new / 2))).sum()
        decode_s = STEP_S + (cached + counts)[: len(samples)].sum() * KEY_S + len(samples) * TOKEN_S
        self.now += prefill_s + SCALE * decode_s
        self.prefilled += int(batch.counts[batch.decoding :].sum())
        tokens = self._rng.integers(300, 99_000, len(samples))
        tokens[[one.generated + 1 == self.lengths[one.request.request_id] for one in samples]] = _STOP
        draws = host.Draws(torch.from_numpy(tokens), -torch.ones(len(samples)))
        done = SimpleNamespace(synchronize=lambda: None)
        return host.Launched(samples, [sample.id for sample in samples], version, draws, None, done, batch)


class ModelledServer:
    """Makes engines around the modelled GPU. There can be one in a process, whose engine modules it changes."""

    def __init__(self) -> None:
        host.parallel.init_world(torch.distributed.HashStore(), rank=0, world_size=1)
        host.parallel.init_megatron()
        engine_module.ModelRunner = ModelledGpu
        engine_module.cache_size = lambda *_, **__: CacheSize(CACHE // BLOCK, 0)
        scheduler._HORIZON //= SCALE
        scheduler._HEAD_START //= SCALE
        conversations._REWRITTEN_TOKENS = 1
        # SCALE real steps may prefill 8,192 tokens each, so the token budget is not scaled.
        sizes = dict(max_requests=512, block_size_tokens=BLOCK // SCALE, max_sequence_length=CONTEXT // SCALE)
        config = EngineConfig(dtype="float32", **sizes)
        with tempfile.TemporaryDirectory() as directory:
            path = host.write_config("narrow", Path(directory))
            self._rank = host.RolloutRank(RolloutSpec(str(path), config, load_weights=False))

    def engine(self, *, rule: bool) -> engine_module.Engine:
        """Return a new engine with the default scheduler, or with its rule for conversations turned off."""
        rank = self._rank
        config = replace(rank.spec.engine, max_hold_steps=rank.spec.engine.max_hold_steps // SCALE if rule else 0)
        return engine_module.Engine(rank.model, rank.architecture, config, groups=rank.groups)


@torch.inference_mode()
def run(engine: Any, case: Case, seed: int, *, limit: int | None = None, rewrite: bool = False) -> dict[str, float]:
    """Run all episodes, `limit` at a time. With `rewrite`, the history has other tokens in place of each answer."""
    rng = np.random.default_rng(seed)
    todo = deque(enumerate(episodes(case, rng)))
    gpu = engine.runner
    sampling = SamplingParams(max_new_tokens=LONGEST // SCALE, stop_token_ids=(_STOP,), ignore_eos=True)
    least = sum(len(prompt) for number, (prompt, _) in todo if number % _GROUP == 0)
    due = [(0.0, *todo.popleft()) for _ in range(min(case.episodes, limit or case.episodes))]
    running = {}
    final_tokens = 0
    longest_s = 0.0
    while due or running:
        if not running:
            gpu.now = max(gpu.now, due[0][0])
        while due and due[0][0] <= gpu.now:
            sent, number, (prompt, turns) = heapq.heappop(due)
            running[str(number)] = sent, turns
            gpu.lengths[str(number)] = turns[0].answer_tokens
            engine.add(GenerationRequest(str(number), prompt, sampling))
        for output in engine.step().finished:
            sent, turns = running.pop(output.request_id)
            longest_s = max(longest_s, gpu.now - sent)
            turn = turns.popleft()
            new = turn.tool_tokens + turn.answer_tokens * rewrite
            prompt = output.prompt_ids + (() if rewrite else output.output_ids)
            prompt += tuple(rng.integers(300, 99_000, new).tolist())
            if turns and (len(prompt) + turns[0].answer_tokens) * SCALE < CONTEXT:
                heapq.heappush(due, (gpu.now + turn.tool_s, int(output.request_id), (prompt, turns)))
                least += new
                continue
            final_tokens += len(output.prompt_ids) + len(output.output_ids)
            if todo:
                heapq.heappush(due, (gpu.now, *todo.popleft()))
    return {
        "modelled_s": round(float(gpu.now), 2),
        "longest_request_modelled_s": round(longest_s),
        "prefilled_tokens": gpu.prefilled * SCALE,
        "least_prefilled_tokens": least * SCALE,
        "final_tokens": final_tokens * SCALE,
    }
