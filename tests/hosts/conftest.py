"""These tests run in a framework environment from `make_env.sh`: DIR/bin/python -m pytest tests/hosts"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# Ray's workers import some tests by name, for the functions that they give to the framework.
TESTS = [HERE, HERE / "support", HERE / "slime_only", HERE / "miles_only"]
PATHS = [str(path) for path in (*TESTS, ROOT / "trainer_hooks/chaos/testbed/site", ROOT / "plugins", ROOT)]
sys.path[:0] = PATHS
os.environ["PYTHONPATH"] = os.pathsep.join([*PATHS, os.environ.get("PYTHONPATH", "")]).rstrip(os.pathsep)
os.environ |= {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "SLIME_HOST_IP": "127.0.0.1",
    "MILES_HOST_IP": "127.0.0.1",
}
os.environ |= {"GLOO_SOCKET_IFNAME": "lo", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"  # A test that needs Ray must start it explicitly.

import pytest  # noqa: E402

from trainer_hooks.chaos.testbed import no_gpu  # noqa: E402
from trainer_hooks.frameworks.miles.version import has_rollout_manager  # noqa: E402

# The framework of this environment, as the `only` marker names it.
HERE_IS = "miles-rl" if no_gpu.PACKAGED else no_gpu.FRAMEWORK
if HERE_IS == "miles" and has_rollout_manager():
    HERE_IS = "miles-0.1"


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("filterwarnings", "ignore")  # The frameworks warn about the missing GPUs.
    config.addinivalue_line("markers", "only(*hosts): run for these; without this mark for slime and miles-rl")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def is_for(item: pytest.Item) -> tuple[str, ...]:
        mark = item.get_closest_marker("only")
        return mark.args if mark else ("slime", "miles-rl")

    others = [item for item in items if HERE_IS not in is_for(item)]
    config.hook.pytest_deselected(items=others)
    items[:] = [item for item in items if item not in others]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Report a skipped test as failed."""
    report = (yield).get_result()
    if report.skipped:
        report.outcome = "failed"


@pytest.fixture(scope="session")
def dense(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from trainer_hooks.chaos.testbed.job import make_job

    return make_job(tmp_path_factory.mktemp("dense"))


@pytest.fixture(scope="session")
def experts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from trainer_hooks.chaos.testbed.job import make_job

    return make_job(tmp_path_factory.mktemp("experts"), experts=8)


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
