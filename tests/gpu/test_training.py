"""Values and gradients on GPUs do not depend on the parallel layout or on packing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from dist_utils import RankPool
from gpu_ranks import rank_pool
from tiny_models import make_model
from value_model_support import (
    DYNAMIC,
    DYNAMIC_PADDED,
    PACKED,
    PADDED,
    many_values,
    measure,
    relative,
)

#: The maximum absolute error of values, and the relative error of the gradient. Each packing rounds in a different order. In
#: bfloat16 that changes values of up to 0.24 by 0.003, while bfloat16 itself changes them by 0.007.
TOLERANCES = {"float32": (1e-5, 1e-4), "bfloat16": (5e-3, 5e-2)}
#: How much further from float32 a layout's bfloat16 values may be on average than those of one rank. TP also rounds each
#: rank's partial sums. On the CPU, TP 2 has a ratio of 0.98 to 1.08 with 12 random models.
MAX_ERROR_RATIO = 1.15
ONE_BATCH = {"micro_batch_size": 12}
LAYOUTS = [
    pytest.param({}, marks=pytest.mark.gpus(1), id="one rank"),
    pytest.param({"tp": 2, "sequence_parallel": True}, marks=pytest.mark.gpus(2), id="TP2+SP"),
    pytest.param({"pp": 2}, marks=pytest.mark.gpus(2), id="PP2"),
    pytest.param({"cp": 2}, marks=pytest.mark.gpus(2), id="CP2"),
    pytest.param({"tp": 2, "cp": 2, "sequence_parallel": True}, marks=pytest.mark.gpus(4), id="TP2·CP2+SP"),
    pytest.param({"pp": 2, "cp": 2}, marks=pytest.mark.gpus(4), id="PP2·CP2"),
]

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(make_model("qwen3", tmp_path_factory.mktemp("checkpoint") / "qwen3"))


@pytest.fixture(scope="module")
def pools() -> Iterator[dict[int, RankPool]]:
    """Provide rank pools by size, started on first use."""
    found: dict[int, RankPool] = {}
    yield found
    for pool in found.values():
        pool.close()


def cell(pools: dict[int, RankPool], ranks: int) -> RankPool:
    if ranks not in pools:
        pools[ranks] = rank_pool(ranks)
    return pools[ranks]


@pytest.mark.parametrize("dtype", list(TOLERANCES))
@pytest.mark.parametrize("role", ["critic", "actor"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_gradients_match_a_single_rank(
    pools: dict[int, RankPool], checkpoint: str, layout: dict[str, Any], role: str, dtype: str
) -> None:
    cuts = [PACKED, DYNAMIC] if "cp" in layout else [PACKED, PADDED, DYNAMIC, DYNAMIC_PADDED]
    ranks = layout.get("tp", 1) * layout.get("pp", 1) * layout.get("cp", 1)
    value_tolerance, gradient_tolerance = TOLERANCES[dtype]
    pool, single = cell(pools, ranks), cell(pools, 1)  # The first starts while the single rank computes.
    ((alone,),) = single.run(measure, checkpoint, {"dtype": dtype}, [ONE_BATCH], role, 1.0)
    if (role, dtype) == ("critic", "bfloat16"):
        ((exact,),) = single.run(many_values, checkpoint, {"dtype": "float32"}, [ONE_BATCH])
        ((rounded,),) = single.run(many_values, checkpoint, {"dtype": dtype}, [ONE_BATCH])
        by_rank = pool.run(many_values, checkpoint, layout | {"dtype": dtype}, cuts)
        baseline = float((rounded - exact).abs().mean())
        error = max(float((values - exact).abs().mean()) for by_cut in by_rank for values in by_cut)
        print(
            f"Mean distance from float32: {baseline:.3e} on one rank, and {error:.3e} with {layout}. "
            f"The ratio is {error / baseline:.3f}, and its limit is {MAX_ERROR_RATIO}."
        )
        assert error <= MAX_ERROR_RATIO * baseline
    for results in pool.run(measure, checkpoint, layout | {"dtype": dtype}, cuts, role, 1.0):
        for cut, result in zip(cuts, results, strict=True):
            assert result["loss"] == pytest.approx(alone["loss"], rel=gradient_tolerance), cut
            assert relative(result["gradient"], alone["gradient"]) <= gradient_tolerance, cut
            if role == "critic":
                apart = torch.cat(result["values"]) - torch.cat(alone["values"])
                assert float(apart.abs().max()) <= value_tolerance, cut
