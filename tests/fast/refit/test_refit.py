"""Refits from trainer to rollout cells are bitwise exact, and the engines keep generating."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool, loopback_store
from refit_cases import Case, _pairs, all_cases, check, pairwise
from refit_ranks import Layout

F32, BF16, CAST = ("float32", "float32"), ("bfloat16", "bfloat16"), ("float32", "bfloat16")

# These cases sample the combinations of transport, dtype and family. test_refit_matrix.py has more.
CASES = [
    Case("reshard", "llama", F32, Layout(tp=2), Layout()),
    Case("reshard", "qwen3-tied", BF16, Layout(), Layout(pp=2)),
    Case("reshard", "qwen2", CAST, Layout(), Layout(replicas=2)),
    Case("broadcast", "qwen3", F32, Layout(pp=2), Layout()),
    Case("disk", "qwen2", BF16, Layout(), Layout(tp=2)),
    Case("colocated", "qwen3", F32, Layout(tp=2), Layout(pp=2)),
    Case("reshard", "glm4_moe", F32, Layout(tp=2), Layout()),
]
E2E_CASES = [
    Case("broadcast", "qwen3_moe", BF16, Layout(tp=2), Layout()),
    Case("disk", "qwen2_moe", F32, Layout(), Layout(tp=2)),
    Case("reshard", "deepseek_v3", F32, Layout(tp=2), Layout()),
    Case("reshard", "glm4_moe_lite", F32, Layout(), Layout(pp=2)),
    Case("broadcast", "glm4_moe_lite", F32, Layout(pp=2), Layout()),
    Case("reshard", "qwen3_next", F32, Layout(), Layout(tp=2)),
    Case("broadcast", "qwen3_5_text", F32, Layout(tp=2), Layout()),
    Case("disk", "glm4", F32, Layout(tp=2), Layout()),
    Case("broadcast", "glm", F32, Layout(), Layout(tp=2)),
]
SLOW_CASES = [
    Case("reshard", "gpt_oss", F32, Layout(tp=2), Layout()),
    Case("broadcast", "gpt_oss", BF16, Layout(), Layout(tp=2)),
    Case("disk", "gemma4_text", F32, Layout(), Layout(tp=2)),
    Case("reshard", "gemma4_text", CAST, Layout(), Layout(pp=2)),
    Case("reshard", "olmo3", F32, Layout(), Layout(tp=2)),
]


@pytest.fixture(scope="module")
def store() -> Any:
    return loopback_store()


@pytest.mark.parametrize(
    "case",
    [
        *CASES,
        *(pytest.param(case, marks=pytest.mark.e2e) for case in E2E_CASES),
        *(pytest.param(case, marks=pytest.mark.slow) for case in SLOW_CASES),
    ],
    ids=str,
)
def test_a_refit_is_exact(
    case: Case, one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], store: Any, tmp_path: Path
) -> None:
    def pools(side: str, ranks: int) -> RankPool:
        return one_rank if ranks == 1 else two_ranks

    check(case, pools, checkpoints[case.family], store.port, tmp_path)


def test_the_matrix_covers_every_pair_of_values() -> None:
    cases = all_cases()
    chosen = list(pairwise(cases))
    assert len(chosen) <= 40
    assert set().union(*map(_pairs, chosen)) == set().union(*map(_pairs, cases))
