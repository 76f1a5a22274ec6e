"""A training step does not depend on the split into cells and micro-batches, or on the parallel layout."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from training_support import TOLERANCE, _batch, _other_experts, _trainer, _whole_gradient


def _cells_case(rank: int, world: int, checkpoint: str, samples: int, cuts: list[dict[str, Any]]) -> list[Any]:
    """Return each split's relative gradient error and loss difference against a single micro-batch."""
    from argparse import Namespace
    from dataclasses import replace

    from megatron_rollout.sharding.split import split_train_data_by_dp

    trainer = _trainer(checkpoint)
    spec = trainer.spec
    results = []
    for per_token in (True, False):
        data = _batch(samples, per_token=per_token)
        trainer.spec = replace(spec, micro_batch_size=samples)
        loss = trainer.forward_backward(data)["loss"]
        whole = _whole_gradient(trainer)
        for cut in cuts:
            options = {k: v for k, v in cut.items() if k != "cells"}
            trainer.spec = replace(spec, **options)
            shards = split_train_data_by_dp(Namespace(balance_data=True), data, dp_size=cut["cells"])
            total, gradient = 0.0, None
            for shard in shards:
                total += trainer.forward_backward(shard)["loss"]
                part = _whole_gradient(trainer)
                gradient = part if gradient is None else gradient + part
            error = float((gradient - whole).norm() / whole.norm())
            results.append((per_token, cut, error, abs(total - loss), [len(s["tokens"]) for s in shards]))
    return results


def test_one_two_and_three_cells_take_the_same_step(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    cuts = [{"cells": n, "micro_batch_size": 2} for n in (1, 2, 3, 7)]
    (results,) = one_rank.run(_cells_case, str(checkpoints["qwen3"]), 5, cuts)
    for per_token, cut, error, difference, sizes in results:
        assert error <= TOLERANCE, (per_token, cut)
        assert difference <= TOLERANCE, (per_token, cut)
        if cut["cells"] == 7:
            assert 0 in sizes, "a cell without samples takes part"


@pytest.mark.e2e
def test_thirteen_samples_over_every_split(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    fixed: list[dict[str, Any]] = [{"cells": c, "micro_batch_size": m} for c in (1, 2, 3, 4) for m in (1, 2, 4)]
    capped = [
        {"cells": c, "use_dynamic_batch_size": True, "max_tokens_per_gpu": cap}
        for c in (1, 2, 3, 4)
        for cap in (24, 64)
    ]
    (results,) = one_rank.run(_cells_case, str(checkpoints["qwen2"]), 13, fixed + capped)
    assert len(results) == 2 * (len(fixed) + len(capped))
    worst = max(results, key=lambda r: r[2])
    assert worst[2] <= TOLERANCE, worst
    assert max(r[3] for r in results) <= TOLERANCE


def _layout_case(rank: int, world: int, checkpoint: str, layout: dict[str, Any]) -> dict[str, Any]:
    trainer = _trainer(checkpoint, **layout)
    data = _batch(13, per_token=True)
    logprobs = [x.tolist() for x in trainer.logprobs(data)]
    metrics = trainer.forward_backward(data)
    norm = trainer.gradient_norm()
    replayed = [0.0]
    if trainer.architecture.experts:
        found = trainer.forward_backward(data := _other_experts(trainer, data))
        replayed = [found["loss"], trainer.gradient_norm(), found["train_rollout_routing_diff"]]
    empty = trainer.forward_backward({k: [] for k in data})
    empty_norm = trainer.gradient_norm()
    data.pop("rollout_routed_experts", None)
    trainer.forward_backward(data)
    stepped = trainer.step()
    return {
        "logprobs": logprobs,
        "loss": metrics["loss"],
        "norm": norm,
        "replayed": replayed,
        "empty": (empty["loss"], empty_norm),
        "after": [x.tolist() for x in trainer.logprobs(data)],
        "lr": stepped["lr"],
    }


@pytest.fixture(scope="module")
def on_one_rank(one_rank: RankPool, checkpoints: dict[str, Path]) -> Callable[[str], dict[str, Any]]:
    """Provide each family's cached single-rank result."""
    return functools.cache(lambda family: one_rank.run(_layout_case, str(checkpoints[family]), {})[0])


LAYOUTS: dict[str, dict[str, Any]] = {
    "TP2": {"tp": 2},
    "TP2+SP": {"tp": 2, "sequence_parallel": True},
    "PP2": {"pp": 2, "micro_batch_size": 2},
    "CP2": {"cp": 2},
    "DP2": {"micro_batch_size": 2},  # This is data parallelism within the cell.
}
MORE_FAMILIES = [
    ("qwen2_moe", "TP2+SP"),
    ("glm4_moe", "TP2+SP"),
    ("glm4_moe", "CP2"),
    ("glm4_moe_lite", "TP2"),
    ("glm4_moe_lite", "PP2"),
    ("deepseek_v3", "TP2+SP"),
    ("qwen3_next", "TP2"),
    ("qwen3_5_text", "TP2+SP"),
]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "name"),
    [("qwen3", name) for name in LAYOUTS if name != "TP2"]
    + [("qwen3_moe", "TP2"), ("qwen2_moe", "PP2")]
    + list(MORE_FAMILIES),
)
def test_layouts_take_the_same_step(
    on_one_rank: Callable[[str], dict[str, Any]],
    two_ranks: RankPool,
    checkpoints: dict[str, Path],
    family: str,
    name: str,
) -> None:
    alone = on_one_rank(family)
    for result in two_ranks.run(_layout_case, str(checkpoints[family]), LAYOUTS[name]):
        # Adam turns a gradient of pure rounding noise into a full step, which affects some of GLM's biases.
        for key, bound in (("logprobs", 1e-4), ("after", 1e-3 if family == "glm4_moe" else 1e-4)):
            pairs = [(a, b) for x, y in zip(alone[key], result[key], strict=True) for a, b in zip(x, y, strict=True)]
            assert max(abs(a - b) for a, b in pairs) <= bound, key
        assert result["loss"] == pytest.approx(alone["loss"], rel=TOLERANCE)
        assert result["norm"] == pytest.approx(alone["norm"], rel=TOLERANCE)
        assert result["replayed"] == pytest.approx(alone["replayed"], rel=TOLERANCE)
        assert result["empty"] == (0.0, 0.0)
        assert result["lr"] == alone["lr"]
    assert any(
        a != b for x, y in zip(alone["logprobs"], alone["after"], strict=True) for a, b in zip(x, y, strict=True)
    )
