"""Pairwise coverage of refit transports, layouts, dtypes and model families.

    pytest -m slow tests/fast/refit/test_refit_matrix.py

REFIT_RESUME=1 in the environment leaves out what has passed with the present sources, so that an interrupted run can go
on.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool, loopback_store
from refit_cases import Case, Pools, all_cases, check, pairwise

import megatron_rollout

_PASSED = "refit-matrix/passed"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def _sources() -> str:
    """Return a digest of the source files that a case runs."""
    files = [
        *Path(megatron_rollout.__file__).parent.rglob("*.py"),
        *Path(__file__).parents[1].glob("support/refit_*.py"),
    ]
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(files))).hexdigest()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    cases = list(pairwise(all_cases()))
    if os.environ.get("REFIT_RESUME") == "1" and hasattr(metafunc.config, "cache"):
        passed = metafunc.config.cache.get(_PASSED, {})
        cases = [case for case in cases if passed.get(str(case)) != _sources()]
    metafunc.parametrize("case", cases, ids=str)


@pytest.fixture(scope="module")
def pools() -> Iterator[Pools]:
    """Provide rank pools by side and size, started on first use."""
    started: dict[tuple[str, int], RankPool] = {}

    def pool(side: str, ranks: int) -> RankPool:
        if (side, ranks) not in started:
            started[side, ranks] = RankPool(ranks, timeout=300)
        return started[side, ranks]

    yield pool
    for processes in started.values():
        processes.close()


@pytest.fixture(scope="module")
def store() -> Any:
    return loopback_store()


def test_a_refit_is_exact(
    case: Case, pools: Pools, checkpoints: dict[str, Path], store: Any, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    check(case, pools, checkpoints[case.family], store.port, tmp_path)
    if (cache := getattr(request.config, "cache", None)) is not None:
        cache.set(_PASSED, {**cache.get(_PASSED, {}), str(case): _sources()})
