"""Session-wide fixtures: tiny checkpoints, and pools of processes that run megatron-core."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")  # This must be set before Ray is imported.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"  # A test that needs Ray must start it explicitly.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")

import pytest

# Failed assertions in the support modules then show their values. This must precede the import of those modules.
pytest.register_assert_rewrite(*(path.stem for path in (Path(__file__).parent / "support").glob("*.py")))

import fake_framework
import httpx
from dist_utils import RankPool
from hypothesis import HealthCheck, settings
from tiny_models import Checkpoints

from trainer_hooks.frameworks.seam.adapter import use_adapter

# By default, Hypothesis fails an example after 200 ms and httpx a request after 5 s. A busy machine exceeds both.
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("explore"), derandomize=True)
settings.load_profile("seeded")
vars(httpx._config.DEFAULT_TIMEOUT_CONFIG).update(httpx.Timeout(120).as_dict())


def pytest_configure(config: pytest.Config) -> None:
    config.option.loadscopereorder = False  # xdist would start the files with the fewest tests last, such as the jobs.


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Start with the whole jobs, so that no worker is left alone with one at the end."""
    items.sort(key=lambda item: item.path.name != "test_main_job.py")
    _leave_out_long_tests(config, items)


def pytest_runtest_setup() -> None:
    use_adapter(fake_framework.EITHER)  # An earlier test may have chosen another.


def pytest_collection_finish() -> None:
    gc.freeze()  # Each full collection would otherwise walk torch, megatron-core and transformers.


def pytest_unconfigure() -> None:
    gc.unfreeze()  # Triton's bindings would otherwise report frozen objects as leaks, below the tests' summary.


def _leave_out_long_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the `e2e` and `interpreter` tests, unless the command has its own `-m` or names their file."""
    if config.getoption("markexpr") != "not slow":  # The default, from pyproject.toml.
        return
    named = {(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args}

    def is_left_out(item: pytest.Item) -> bool:
        is_long = any(mark.name in ("e2e", "interpreter") for mark in item.iter_markers())
        return is_long and item.path.resolve() not in named

    config.hook.pytest_deselected(items=[item for item in items if is_left_out(item)])
    items[:] = [item for item in items if not is_left_out(item)]


@pytest.fixture(scope="session")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A tiny Hugging Face checkpoint of each family; qwen3-tied has one matrix for embedding and output."""
    return Checkpoints(tmp_path_factory.mktemp("checkpoints"))


@pytest.fixture(scope="session")
def one_rank() -> Iterator[RankPool]:
    """A separate process for tests that run megatron-core on one rank."""
    with RankPool(1) as pool:
        yield pool


@pytest.fixture(scope="session")
def two_ranks() -> Iterator[RankPool]:
    with RankPool(2) as pool:
        yield pool


@pytest.fixture(scope="session")
def four_ranks() -> Iterator[RankPool]:
    """A pool of four ranks. Only slow tests use it, because it takes minutes to start on two cores."""
    with RankPool(4, timeout=800) as pool:
        yield pool
