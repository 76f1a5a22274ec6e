"""Refits between GPUs and inside one: what tests/fast/refit/test_refit_matrix.py shows of each transport, and CUDA IPC."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

sys.path.insert(0, str(Path(__file__).parents[1] / "fast/support"))

from dist_utils import RankPool, loopback_store  # noqa: E402
from refit_cases import Case, Pools, check  # noqa: E402
from refit_payloads import (
    _checksums,  # noqa: E402
    _payload,  # noqa: E402
    _weights,  # noqa: E402
)
from refit_ranks import Layout  # noqa: E402
from tiny_models import make_model  # noqa: E402

BACKEND = "cpu:gloo,cuda:nccl"
HALF, MIXED, FULL = ("bfloat16", "bfloat16"), ("float32", "bfloat16"), ("float32", "float32")

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def pools() -> Iterator[Pools]:
    """Processes by side and number. The rollout's take the GPUs behind the trainer's where there are enough."""
    started: dict[tuple[str, int], RankPool] = {}

    def pool(side: str, ranks: int) -> RankPool:
        if (side, ranks) not in started:
            gpus = torch.cuda.device_count()
            first = gpus - ranks if side == "destination" else 0
            visible = ",".join(str(first + i) for i in range(ranks))
            environment = {"CUDA_VISIBLE_DEVICES": visible}
            started[side, ranks] = RankPool(ranks, timeout=300, backend=BACKEND, env=environment)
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


def test_another_process_refits_by_cuda_ipc(pools: Pools, tmp_path: Path) -> None:
    """As a colocated trainer of the SGLang wire does: the payload holds handles of its GPU tensors."""
    checkpoint = str(make_model("qwen3", tmp_path / "checkpoint"))
    weights = {name: tensor.cuda() for name, tensor in _weights(checkpoint, 2.0, "float32").items()}
    payload = _payload(list(weights.items()))
    assert len(payload) < sum(tensor.nbytes for tensor in weights.values()) / 4, "the weights themselves do not travel"
    ((found, version, landed, pid),) = pools("source", 1).run(_receive, checkpoint, payload)
    assert found == _checksums(weights)
    assert (version, landed) == (7, True) and pid != os.getpid()
