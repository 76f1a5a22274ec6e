"""The real engine, scheduler and prefix cache around two modelled H200s with a virtual clock.

The step costs follow results/decode-h200.json. One simulated token stands for SCALE real ones, and one simulated step for
SCALE steps. Token counts come from the real code; seconds are modelled. The simulation takes its time per block and per
request, so blocks have 512 real tokens.
"""

from __future__ import annotations

import functools
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from benchmarks.server import host_workloads as host
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine import conversations, scheduler
from megatron_rollout.engine import engine as engine_module
from megatron_rollout.engine.attention_dp.placement import Placement
from megatron_rollout.engine.cache import cache_size as sizes
from megatron_rollout.engine.step_costs import StepCosts
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.rank.prefill_log import advised_limit
from megatron_rollout.serve.memory import weight_bytes
from megatron_rollout.types import GenerationOutput, GenerationRequest, PrefillCounts, RolloutSpec, SamplingParams

SCALE = 32
#: These are in real tokens.
BLOCK, CONTEXT = 512, 96_000
_BYTES_PER_S, _FLOPS = 4.3e12, 420e12
_STOP = 1

_LARGE = dict(num_hidden_layers=64, hidden_size=5120, tie_word_embeddings=False)
host.SHAPES["qwen3-32b"] = host.SHAPES["qwen3-4b"] | _LARGE | dict(intermediate_size=25600, num_attention_heads=64)
host.SHAPES["qwen3.5-27b"] = (
    host.SHAPES["qwen3.5-4b"]
    | _LARGE
    | dict(intermediate_size=17408, num_attention_heads=24, linear_num_value_heads=48)
)
#: For each kind of cache, models with the parameters that a token uses, and the attention DP groups.
MODELS = {
    "full attention": (("qwen3-4b", 3.6e9, 1), ("qwen3-32b", 32e9, 1)),
    "windows": (("gemma-4-26b-a4b", 3.8e9, 1),),
    "Gated DeltaNet": (("qwen3.5-4b", 4e9, 1), ("qwen3.5-27b", 26e9, 1)),
    "attention DP": (("30b-a3b", 3.3e9, 2),),
}
#: No workload is drawn for this model with Mamba-2, because a further kind of cache would change those of all seeds.
NANO = "nemotron-3-nano"


@dataclass(frozen=True)
class Hardware:
    """A model on its `gpus`. The sizes are those of one attention DP group, in simulated tokens.

    Attributes:
        step_s: The fixed part of a real step.
        token_s, state_s: Computing a real token, and reading and writing a request's recurrent states.
        key_s, window_key_s: Reading a real cached token in the layers without a window, and with one.
        pair_s: A query-key pair of a prefill.
    """

    shape: str
    size: sizes.CacheSize
    max_requests: int
    step_s: float
    token_s: float
    key_s: float
    pair_s: float
    window_key_s: float = 0.0
    state_s: float = 0.0
    groups: int = 1
    max_tokens: int = 8192  # SCALE real steps may prefill so many tokens each, so this is not scaled.
    gpus: int = 2

    @property
    def cache_tokens(self) -> int:
        """The real tokens that the caches of all groups hold."""
        return self.groups * self.size.blocks * BLOCK

    def conversations(self, tokens: float) -> int:
        """Return how many conversations of so many real tokens fit. Each keeps two last windows or recurrent states."""
        size = self.size
        fit = self.cache_tokens / tokens
        if size.snapshots:
            fit = min(fit, max(size.snapshots / 2, (size.snapshots + self.max_requests) / 3))
        if size.window_pages:
            pages = size.window_pages - self.max_tokens * SCALE // BLOCK
            fit = min(fit, pages / (size.window * SCALE // BLOCK + 2) / 2)
        return max(1, round(fit))


#: Qwen3-4B with a cache of 1,362,000 tokens.
REFERENCE = Hardware(
    "qwen3-4b",
    sizes.CacheSize(1_362_000 // BLOCK, 0),
    max_requests=512,
    step_s=3.0e-3,
    token_s=3.63e9 / _FLOPS,
    key_s=36 * 2 * 4 * 128 * 2 / _BYTES_PER_S,
    pair_s=4 * 36 * 16 * 128 / _FLOPS,
)


@functools.cache
def _architecture(shape: str) -> Architecture:
    with tempfile.TemporaryDirectory() as directory:
        return read_architecture(str(host.write_config(shape, Path(directory))))


def hardware(
    shape: str,
    active_parameters: float,
    groups: int,
    cache_share: float,
    *,
    gpus: int = 2,
    memory_fraction: float = 0.75,
) -> Hardware:
    """Size a server with the engine's own functions. Its cache is a share of what the weights leave."""
    a, tp = _architecture(shape), gpus // groups
    weights = weight_bytes(a, gpus, 1)
    cache_gb = cache_share * (140 * memory_fraction - weights / 2**30)
    config = EngineConfig(buffer_size_gb=cache_gb, max_sequence_length=CONTEXT)
    config = replace(config, max_requests=sizes.default_max_requests(a, config, tp=tp))
    real = sizes.cache_size(a, config, tp=tp)
    size = sizes.CacheSize(real.blocks * config.block_size_tokens // BLOCK, real.snapshots)
    max_tokens = 8192
    if real.window_pages:  # As many requests must find pages as with real blocks, beside one step's prefill.
        requests = (real.window_pages - 8192 // 64) // (real.window // 64 + 1)
        max_tokens = 2048
        pages = requests * (real.window // BLOCK + 1) + max_tokens * SCALE // BLOCK
        size = replace(size, window_pages=pages, window=real.window // SCALE)
    key_bytes = sizes.kv_bytes_per_sample(a, CONTEXT + 1, tp=tp) - sizes.kv_bytes_per_sample(a, CONTEXT, tp=tp)
    layers = [a.attention(number) for number in range(a.num_layers) if a.has_kv_cache(number)]
    return Hardware(
        shape,
        size,
        config.max_requests,
        step_s=2e-3 + weights / _BYTES_PER_S,
        token_s=2 * active_parameters / tp / _FLOPS,
        key_s=key_bytes / _BYTES_PER_S,
        pair_s=4 * a.num_heads * sum(one.head_dim for one in layers if not one.window) / tp / _FLOPS,
        window_key_s=(sizes.kv_bytes_per_token(a, tp=tp) - key_bytes) / _BYTES_PER_S,
        state_s=2 * sizes.state_bytes(a, tp=tp) / _BYTES_PER_S,
        groups=groups,
        max_tokens=max_tokens,
        gpus=gpus,
    )


def nano(cache_share: float) -> Hardware:
    """Size a server as Miles' script for Nemotron 3 Nano does."""
    return hardware(NANO, 3.2e9, 1, cache_share, gpus=1, memory_fraction=0.7)


class ModelledGpu(host.SimulatedGpu):
    """Notes what a step would take, and ends each answer with a stop token, so that its length is not known before.

    Attributes:
        lengths: The length of the answer to each request.
        seconds: The duration of the latest step.
    """

    hardware: Hardware

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.seconds = 0.0
        self.lengths: dict[str, int] = {}
        self._rng = np.random.default_rng(0)

    def launch(self, batch: Any, samples: list[Any], version: int) -> host.Launched:
        costs = self.hardware
        cached = batch.cached * float(SCALE)
        counts = batch.counts * float(SCALE)
        new = counts[batch.decoding :]
        prefill_s = (new * (costs.token_s + costs.pair_s * (cached[batch.decoding :] + new / 2))).sum()
        lengths = (cached + counts)[: len(samples)]
        decode_s = costs.step_s + lengths.sum() * costs.key_s + len(samples) * (costs.token_s + costs.state_s)
        if costs.window_key_s:
            decode_s += np.minimum(lengths, costs.size.window * SCALE).sum() * costs.window_key_s
        self.seconds = float(prefill_s + SCALE * decode_s)
        tokens = self._rng.integers(300, 99_000, len(samples))
        tokens[[one.generated + 1 == self.lengths[one.request.request_id] for one in samples]] = _STOP
        draws = host.Draws(torch.from_numpy(tokens), torch.from_numpy(np.zeros(len(samples))))
        done = SimpleNamespace(synchronize=lambda: None)
        return host.Launched(samples, [sample.id for sample in samples], version, draws, None, done, batch)


class ModelledServer:
    """One engine for each attention DP group, behind the real placement. A step takes as long as in the slowest group.

    Attributes:
        now: The virtual time in seconds.
        steps_with_rule: The steps after which holding paid. Without any, the rule has had no effect.
        schedule: A hash of the steps' durations and results.
    """

    def __init__(self, rank: Any, hardware: Hardware, *, rule: bool) -> None:
        engine_module.cache_size = lambda *_, **__: hardware.size
        ModelledGpu.hardware = hardware
        config = replace(rank.spec.engine, max_requests=hardware.max_requests, max_tokens=hardware.max_tokens)
        config = replace(config, max_hold_steps=config.max_hold_steps // SCALE if rule else 0)
        architecture = _architecture(hardware.shape)
        self._engines = [
            engine_module.Engine(rank.model, architecture, config, groups=rank.groups) for _ in range(hardware.groups)
        ]
        tp = hardware.gpus // hardware.groups
        costs = StepCosts.of(architecture.with_attention_dp(hardware.groups), tp=tp, gpu=True)
        for engine in self._engines:
            engine.scheduler._rule.costs = replace(costs, pair=costs.pair * SCALE, key=costs.key * SCALE)
        room = dict(max_requests=hardware.max_requests, blocks=hardware.size.blocks, block_size=BLOCK // SCALE)
        self._placement = Placement(hardware.groups, affinity=hardware.groups > 1, **room)
        self.now = 0.0
        self.steps_with_rule = self.schedule = 0

    @property
    def prefilled(self) -> int:
        return sum(engine.counters.prefill.tokens for engine in self._engines)

    @property
    def advised_limit(self) -> int | None:
        """The limit for the client that the server would log."""
        return advised_limit(sum((engine.counters.prefill for engine in self._engines), PrefillCounts()))

    def add(self, name: str, prompt: tuple[int, ...], length: int, limit: int) -> None:
        """Queue a request for at most `limit` tokens, whose answer stops after `length`."""
        engine = self._engines[self._placement.place(name, prompt, len(prompt) + limit)]
        engine.runner.lengths[name] = length
        engine.scheduler.now = self.now
        sampling = SamplingParams(max_new_tokens=limit, stop_token_ids=(_STOP,), ignore_eos=True)
        engine.add(GenerationRequest(name, prompt, sampling))

    def step(self) -> list[GenerationOutput]:
        outputs = []
        for engine in self._engines:
            engine.scheduler.now = self.now
            engine.runner.seconds = 0.0
            outputs += engine.step().finished
        self.now += max(engine.runner.seconds for engine in self._engines)
        self.steps_with_rule += any(engine.scheduler._holds_back for engine in self._engines)
        self.schedule = hash((self.schedule, self.now, *(int(output.request_id) for output in outputs)))
        return self._ended(outputs)

    def abort(self, names: list[str] | None) -> list[GenerationOutput]:
        return self._ended([output for engine in self._engines for output in engine.abort(names)])

    def update_weights(self, mode: str) -> list[GenerationOutput]:
        """Pause in a mode of /pause_generation, and empty the prefix cache. Return what that aborts."""
        outputs = self.abort(None) if mode == "abort" else []
        for engine in self._engines:
            if mode == "retract":
                engine.retract()
            engine.drop_prefix_cache()
        return outputs

    def _ended(self, outputs: list[GenerationOutput]) -> list[GenerationOutput]:
        for output in outputs:
            self._placement.remove(output.request_id)
        return outputs


def set_up() -> Any:
    """Change the engine's modules for the model, once in a process. Return the rank that `ModelledServer` needs."""
    host.parallel.init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    host.parallel.init_megatron()
    host.replace_runner(ModelledGpu)
    scheduler._HORIZON //= SCALE
    scheduler._HEAD_START //= SCALE
    conversations._REWRITTEN_TOKENS = 1
    engine_module.cache_size = lambda *_, **__: REFERENCE.size
    config = EngineConfig(dtype="float32", block_size_tokens=BLOCK // SCALE, max_sequence_length=CONTEXT // SCALE)
    with tempfile.TemporaryDirectory() as directory:
        path = host.write_config("narrow", Path(directory))
        return host.RolloutRank(RolloutSpec(str(path), config, load_weights=False))
