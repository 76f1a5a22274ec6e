"""The `drafts` workload of `bench_host.py`: the host's time per decode step, with and without drafts.

It runs the real engine and runner, because drafts add most of their work there. What a GPU would run in CUDA graphs or in
Triton kernels is left out, as is the search for top logprobs, and a coin accepts the drafts. All other torch operations
run on the CPU, with a vocabulary so small that their time stands for that of launching them.
"""

from __future__ import annotations

import functools
import itertools
import tempfile
import time
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.shapes import SHAPES, write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine import engine as engine_module
from megatron_rollout.engine import runner as runner_module
from megatron_rollout.engine.attention.plan import PLAN_SLACK, DecodePlanner
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cache.cache_size import CacheSize
from megatron_rollout.engine.cuda_graphs import CudaGraphs
from megatron_rollout.engine.forward import Forward
from megatron_rollout.kernels import suffix_table
from megatron_rollout.rank.rollout_rank import RolloutRank
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

SHAPES["host-only"] = SHAPES["tiny-cpu"] | dict(
    num_hidden_layers=1, hidden_size=8, intermediate_size=8, vocab_size=2, max_position_embeddings=8192
)
#: Three drafts that are each accepted with this probability give 1.6 tokens per step.
ACCEPTANCE = 0.39
PROMPT_TOKENS = 2048
DRAFTS = dict(speculative_algorithm="ngram", sampling_noise="gumbel")


class PlanningForward(Forward):
    """Plans and uploads a step as the forward pass of a GPU does, and computes nothing."""

    decodes_by_length = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        slack = PLAN_SLACK if self.config.draft_tokens else 0
        self._planner = DecodePlanner(slack, block_size=64, workers=396, queries=16)

    def _capacities(self, tokens: int) -> dict[str, int]:
        return super()._capacities(tokens) | dict.fromkeys(("decode_items", "work", "members", "merges"), 16384)

    def _arrays(self, batch: Batch, size: int) -> dict[str, np.ndarray]:
        arrays = super()._arrays(batch, size)
        lengths = arrays["lengths"][: batch.decoding] + batch.lag
        return arrays | self._planner.plan(lengths, batch.table[:, : self.table_width], batch.shared, batch.width)

    def __call__(self, residual: torch.Tensor, images: Any = None) -> torch.Tensor:
        return residual


class EmptyGraphs(CudaGraphs):
    """Graphs whose replay does nothing."""

    def __bool__(self) -> bool:
        return True

    def capture(self, key: tuple[bool | str, int], run: Any) -> None:
        self[key] = SimpleNamespace(replay=lambda: None)


class NoKernel:
    """A Triton kernel whose launch does nothing."""

    def __getitem__(self, grid: tuple[int, ...]) -> Any:
        return lambda *_, **__: None


def _decoding_engine(requests: int, top_logprobs: int = 0, **settings: Any) -> Any:
    config = EngineConfig(
        dtype="float32", async_scheduling=True, max_requests=requests, max_sequence_length=8192, **settings
    )
    with (
        tempfile.TemporaryDirectory() as directory,
        patch.object(engine_module, "ModelRunner", runner_module.ModelRunner),
        patch.object(engine_module, "cache_size", lambda *_, **__: CacheSize(128 * requests, 0)),
        patch.object(runner_module, "choose_forward", lambda *_: PlanningForward),
    ):
        rank = RolloutRank(RolloutSpec(str(write_config("host-only", Path(directory))), config, load_weights=False))
        rank.do_randomize_weights(0)
    engine: Any = rank.engine
    rng = np.random.default_rng(0)
    tokens, logprobs = torch.randint(2, (config.max_tokens,)), -torch.rand(config.max_tokens)
    engine.sampler.draw = lambda logits, *_: (tokens[: len(logits)], logprobs[: len(logits)])
    top = torch.zeros(config.max_tokens, 2, top_logprobs, dtype=torch.int32)
    engine.sampler._shared_top = lambda logits: top[: len(logits)]
    if config.draft_tokens:
        runner = engine.runner
        runner.graphs = EmptyGraphs()
        runner._capture_drafting(None)
        runner.drafter.fused = True
        coins = itertools.cycle(rng.geometric(1 - ACCEPTANCE, (64, requests)).clip(max=config.draft_tokens + 1) - 1)
        accept = functools.partial(np.copyto, runner._accepted.numpy())
        runner.graphs["accept", config.draft_tokens + 1].replay = lambda: accept(next(coins))
        choose = engine.context.draft_length.choose
        engine.context.draft_length.choose = lambda *load: max(choose(*load), config.draft_tokens)
    sampling = SamplingParams(max_new_tokens=4000, ignore_eos=True, top_logprobs=top_logprobs, pack_top_logprobs=True)
    for number in range(requests):
        if number % 8 == 0:
            prompt = tuple(rng.integers(2, size=PROMPT_TOKENS).tolist())
        engine.add(GenerationRequest(str(number), prompt, sampling))
    while engine.scheduler.waiting_request_ids:
        engine.step()
    return engine


@patch.multiple(suffix_table, _class_maxima=NoKernel(), _learn=NoKernel(), _draft=NoKernel())
def compare(requests: int, steps: int, *settings: dict[str, Any]) -> tuple[float, float]:
    """Return the milliseconds per step with each of two `settings`. The engines take turns, so a busy machine slows both."""
    engines = [_decoding_engine(requests, **own) for own in settings]
    times: list[list[float]] = [[], []]
    for _round in range(11):
        for engine, own in zip(engines, times, strict=True):
            start = time.thread_time()
            for _step in range(steps):
                engine.step()
            own.append((time.thread_time() - start) / steps * 1e3)
    if any(len(engine.context.slots) != requests for engine in engines):
        raise RuntimeError("some requests ended during the measurement")
    return median(times[0]), median(times[1])


def drafts(steps: int) -> dict[str, float]:
    """Compare the batch of the `math` workload, and the largest one that gets three drafts."""
    figures = {}
    ratios = []
    for requests in (32, 256):
        plain, drafted = compare(requests, steps, {}, DRAFTS)
        figures[f"step_ms_of_{requests}"] = round(plain, 3)
        figures[f"step_ms_of_{requests}_with_drafts"] = round(drafted, 3)
        ratios.append(drafted / plain)
    return figures | {"drafts_ratio": round(max(ratios), 2)}
