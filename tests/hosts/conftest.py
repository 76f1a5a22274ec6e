"""These tests run in a framework environment from `make_env.sh`: DIR/bin/python -m pytest tests/hosts"""

from __future__ import annotations

import logging
import re
import shutil
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE / "support"))

from environment import RELEASE, RELEASES, use_testbed, use_transformer_engine  # noqa: E402

use_testbed()

import pytest  # noqa: E402

from tests.chaos.testbed import no_gpu  # noqa: E402

#: What the mark `only` can name.
TARGETS = ("slime", "miles", *RELEASES)
collect_ignore = ["lora", "miles_only"] if no_gpu.FRAMEWORK == "slime" else []  # They import Miles.
if no_gpu.IS_MILES_0_2:  # It has its own cells and workers, so of the other tests it runs only the files that name it.
    _OTHERS = (path for path in HERE.rglob("test_*.py") if path.parent.name != "miles_0_2")
    collect_ignore = [str(path) for path in _OTHERS if not re.search("IS_MILES_0_2|miles-v0.2.1", path.read_text())]
    collect_ignore += ["lora", "slime_only", "differential"]
else:
    collect_ignore.append("miles_0_2")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--transformer-engine",
        action="store_true",
        help="Run the tests with the mark transformer_engine instead of the others. A process cannot do both.",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--transformer-engine"):
        use_transformer_engine()
    config.addinivalue_line("markers", "transformer_engine: trains on Transformer Engine's layers")
    config.addinivalue_line("markers", "contract: part of the suite that every tested release must pass")
    config.addinivalue_line("filterwarnings", "ignore")  # The frameworks warn about the missing GPUs.
    config.addinivalue_line("markers", "only(*names): runs only for these frameworks, or releases of pins/releases.txt")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def is_for(item: pytest.Item) -> tuple[str, ...]:
        mark = item.get_closest_marker("only")
        if mark and not set(mark.args) <= set(TARGETS):  # The test would silently run nowhere.
            raise pytest.UsageError(f"{item.nodeid} is marked only{mark.args}; choose from {TARGETS}")
        return mark.args if mark else TARGETS

    def is_selected(item: pytest.Item) -> bool:
        needs_it = item.get_closest_marker("transformer_engine") is not None
        is_for_this = not {no_gpu.FRAMEWORK, RELEASE}.isdisjoint(is_for(item))
        return is_for_this and needs_it == config.getoption("--transformer-engine")

    others = [item for item in items if not is_selected(item)]
    config.hook.pytest_deselected(items=others)
    items[:] = [item for item in items if item not in others]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Report a skipped test as failed."""
    report = (yield).get_result()
    if report.skipped:
        report.outcome = "failed"


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> pytest.LogCaptureFixture:
    """Keep capturing in the first test that makes the framework configure logging, which removes all handlers."""
    configure = logging.basicConfig

    def configure_and_capture(**options: Any) -> None:
        configure(**options)
        logging.getLogger().addHandler(caplog.handler)

    monkeypatch.setattr(logging, "basicConfig", configure_and_capture)
    return caplog


@pytest.fixture(scope="session")
def dense(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from tests.chaos.testbed.job import make_job

    return make_job(tmp_path_factory.mktemp("dense"))


@pytest.fixture(scope="session")
def experts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from moe_job import make_moe_job

    return make_moe_job(tmp_path_factory.mktemp("experts"))


@pytest.fixture(scope="session")
def reference(dense: Path) -> Path:
    """A reference model that differs from the policy, so that confusing the two changes the result."""
    import torch
    from safetensors.torch import load_file, save_file

    path = shutil.copytree(dense / "hf", dense / "reference") / "model.safetensors"
    rng = torch.Generator().manual_seed(0)
    noisy = {name: t + 0.01 * torch.randn(t.shape, generator=rng) for name, t in sorted(load_file(path).items())}
    save_file(noisy, path, metadata={"format": "pt"})
    return path.parent
