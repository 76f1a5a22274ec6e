"""Helpers for testing `MegatronGeneration` on real Ray actors with a tiny model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from frontend_support import byte_level_tokenizer
from tiny_models import make_model

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.rollout import RolloutConfig, Timeouts

WAIT_S = 120.0


def model_with_tokenizer(directory: Path) -> Path:
    """Write a tiny model whose tokenizer has a chat template."""
    tokenizer = byte_level_tokenizer()
    make_model("qwen3", directory, vocab=len(tokenizer))
    tokenizer.save_pretrained(directory)
    return directory


@contextmanager
def local_ray(num_cpus: int) -> Iterator[None]:
    import ray

    from megatron_rollout.runtime.placement import start_ray

    start_ray(num_cpus=num_cpus, object_store_memory=100 * 2**20)
    try:
        yield
    finally:
        ray.shutdown()


def config(**options: Any) -> RolloutConfig:
    engine = EngineConfig.for_device("cpu", max_sequence_length=256, max_requests=4, buffer_size_gb=0.02)
    return RolloutConfig(
        engine=engine, expose_http=True, **{"timeouts": Timeouts(lifecycle_s=WAIT_S, generate_s=WAIT_S)} | options
    )


def actor(_: int) -> list[Any]:
    import ray

    from megatron_rollout.rank.worker import RolloutWorker

    return [ray.remote(num_cpus=1, max_concurrency=8)(RolloutWorker).remote()]


def batch(prompts: list[list[int]], **columns: Any) -> dict[str, Any]:
    width = max(map(len, prompts), default=0)
    ids = torch.zeros((len(prompts), width), dtype=torch.long)
    for row, prompt in enumerate(prompts):
        ids[row, : len(prompt)] = torch.tensor(prompt)
    return {"input_ids": ids, "input_lengths": torch.tensor([len(p) for p in prompts], dtype=torch.long), **columns}


def response(output: dict[str, Any], row: int) -> list[int]:
    end = int(output["unpadded_sequence_lengths"][row])
    return output["output_ids"][row, end - int(output["generation_lengths"][row]) : end].tolist()
