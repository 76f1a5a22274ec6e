"""The decode steps that `profile_drafts.py` measures."""

from __future__ import annotations

import gc
import random
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.shapes import write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.runtime import device
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

#: The cached tokens of each request, by the number of requests. These are about the means of `math` and `medium`.
LOADS = {14: 2460, 256: 750}
#: The drafts per step of an engine with --rollout-drafts. A plain engine has neither drafts nor Gumbel noise.
DRAFTS = {"idle": 0, "one_draft": 1, "three_drafts": 3}
#: For each engine, its own settings, and the drafts per step by the name of each case.
Engines = Sequence[tuple[dict[str, Any], dict[str, int]]]
_ENGINES: Engines = [({}, {"plain": 0}), ({"speculative_algorithm": "ngram", "sampling_noise": "gumbel"}, DRAFTS)]


def decoding_engines(
    shape: str, loads: dict[int, int], engines: Engines = _ENGINES, **settings: Any
) -> Iterator[tuple[str, int, Any]]:
    """Yield the name of each case, its number of requests, and an engine whose next hundred steps are of that kind."""
    device.setup_process()
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.rank.rollout_rank import RolloutRank

    init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    init_megatron()
    settings["max_sequence_length"] = max(loads.values()) + 512
    for engine_settings, cases in engines:
        config = EngineConfig.for_device(device.device().type, **settings, **engine_settings)
        with tempfile.TemporaryDirectory() as directory:
            rank = RolloutRank(RolloutSpec(str(write_config(shape, Path(directory))), config, load_weights=False))
        rank.do_randomize_weights(0)
        engine: Any = rank.engine
        for requests, length in loads.items():
            _fill(engine, requests, length)
            for name, drafts in cases.items():
                if config.draft_tokens:
                    engine.context.draft_length.choose = lambda *_, drafts=drafts: drafts
                for _ in range(4):
                    engine.step()
                if len(engine.context.slots) != requests:
                    raise RuntimeError(f"{len(engine.context.slots)} of {requests} requests run; enlarge the KV cache")
                yield name, requests, engine
            engine.abort()
        engine.runner = None  # This frees the KV cache for the next engine.
        gc.collect()


def _fill(engine: Any, requests: int, length: int) -> None:
    """Add requests with different prompts, and prefill them."""
    rng = random.Random(requests)
    for number in range(requests):
        prompt = tuple(rng.choices(range(engine.architecture.vocab_size), k=length))
        sampling = SamplingParams(max_new_tokens=512, ignore_eos=True, seed=number)
        engine.add(GenerationRequest(f"{requests}-{number}", prompt, sampling))
    for _ in range(requests * length // engine.config.max_tokens + 4):
        engine.step()
