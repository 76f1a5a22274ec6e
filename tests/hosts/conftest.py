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
from tests.selections import is_for  # noqa: E402

#: What the mark `only` can name.
TARGETS = ("slime", "miles", *RELEASES)
_MARK_OF_FILE = re.compile(r"(?m)^pytestmark = (?:\[[^]]*?)?pytest\.mark\.only\((.*?)\)")
collect_ignore = [] if no_gpu.IS_MILES else ["lora"]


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
    config.addinivalue_line("markers", "contract: part of the short suite that CI runs")
    config.addinivalue_line(
        "markers", "installed: the release check runs it on a fresh installation, without the source"
    )
    config.addinivalue_line("filterwarnings", "ignore")  # The frameworks warn about the missing GPUs.
    config.addinivalue_line("markers", "only(*names): runs only for these frameworks, or releases of pins/releases.txt")


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Do not import a file whose `pytestmark` limits it to the other framework."""
    if collection_path.match("test_*.py") and (mark := _MARK_OF_FILE.search(collection_path.read_text())):
        names = re.findall(r'"(.*?)"', mark[1])
        if set(names) <= set(TARGETS) and not any(name.startswith(no_gpu.FRAMEWORK) for name in names):
            return True
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent.name == "lora":
        item.add_marker(pytest.mark.only("miles"))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def is_selected(item: pytest.Item) -> bool:
        for mark in item.iter_markers("only"):
            if not set(mark.args) <= set(TARGETS):  # A misspelled release would silently lose the test.
                raise pytest.UsageError(f"{item.nodeid} is marked only{mark.args}; choose from {TARGETS}")
        needs_it = item.get_closest_marker("transformer_engine") is not None
        return is_for(item, RELEASE or no_gpu.FRAMEWORK) and needs_it == config.getoption("--transformer-engine")

    others = [item for item in items if not is_selected(item)]
    config.hook.pytest_deselected(items=others)
    items[:] = [item for item in items if item not in others]


def pytest_collection_finish(session: pytest.Session) -> None:
    if "forked" in sys.modules and not session.config.option.collectonly:
        sys.modules["forked"].serve_forks_of_this_process()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Report a skipped test as failed."""
    report = (yield).get_result()
    if report.skipped:
        report.outcome = "failed"


@pytest.fixture(autouse=True)
def _undo_logging_configuration() -> Generator[None]:
    """Drop the handler that a framework has given a test's captured stream, which pytest then closes."""
    root = logging.getLogger()
    level = root.level
    yield
    root.handlers[:] = [handler for handler in root.handlers if type(handler) is not logging.StreamHandler]
    root.setLevel(level)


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
