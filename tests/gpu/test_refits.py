"""Every refit transport is exact on GPUs, including CUDA IPC."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from dist_utils import RankPool, loopback_store
from gpu_ranks import rank_pool
from refit_cases import Case, Pools, check
from refit_payloads import (
    _checksums,
    _payload,
    _weights,
)
from refit_ranks import Layout
from tiny_models import make_model

HALF, MIXED, FULL = ("bfloat16", "bfloat16"), ("float32", "bfloat16"), ("float32", "float32")

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def pools() -> Iterator[Pools]:
    """Start worlds on demand, by side and size. Rollout ranks take the last GPUs."""
    started: dict[tuple[str, int], RankPool] = {}

    def pool(side: str, ranks: int) -> RankPool:
        if (side, ranks) not in started:
            started[side, ranks] = rank_pool(ranks, last_gpus=side == "destination")
        return started[side, ranks]

    yield pool
    for processes in started.values():
        processes.close()


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(Case("colocated", "qwen3", HALF, Layout(), Layout()), marks=pytest.mark.gpus(1)),
        pytest.param(Case("disk", "qwen2", MIXED, Layout(), Layout()), marks=pytest.mark.gpus(1)),
        pytest.param(Case("reshard", "qwen3", HALF, Layout(), Layout()), marks=pytest.mark.gpus(2)),
        pytest.param(Case("broadcast", "llama", FULL, Layout(), Layout()), marks=pytest.mark.gpus(2)),
        pytest.param(Case("colocated", "llama", HALF, Layout(tp=2), Layout(pp=2)), marks=pytest.mark.gpus(2)),
        pytest.param(Case("reshard", "qwen3-tied", FULL, Layout(tp=2), Layout(pp=2)), marks=pytest.mark.gpus(4)),
    ],
    ids=str,
)
def test_a_refit_is_exact(case: Case, pools: Pools, tmp_path: Path) -> None:
    checkpoint, store = make_model(case.family, tmp_path / "checkpoint"), loopback_store()
    check(case, pools, checkpoint, store.port, tmp_path)


def _receive(rank: int, world: int, checkpoint: str, payload: bytes) -> Any:
    from refit_ranks import checksums, rollout_of

    rollout = rollout_of(checkpoint, Layout())
    rollout.do_update_weights_from_tensor([payload], weight_version=7)
    return checksums(rollout), rollout.engine.version, rollout.has_weights, os.getpid()


def test_another_process_refits_by_cuda_ipc(tmp_path: Path) -> None:
    """Like a colocated slime or Miles trainer, the sender puts CUDA IPC handles in the payload."""
    checkpoint = str(make_model("qwen3", tmp_path / "checkpoint"))
    weights = {name: tensor.cuda() for name, tensor in _weights(checkpoint, 2.0, "float32").items()}
    payload = _payload(list(weights.items()))
    assert len(payload) < sum(tensor.nbytes for tensor in weights.values()) / 4, "the weights themselves do not travel"
    with rank_pool(1, first=torch.cuda.current_device()) as server:
        ((found, version, landed, pid),) = server.run(_receive, checkpoint, payload)
    assert found == _checksums(weights)
    assert (version, landed) == (7, True) and pid != os.getpid()
