"""The checkout pins the newest libraries that we allow, and pins/gpu.txt the oldest stack."""

import runpy
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[3]
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = SETTINGS["project"]["optional-dependencies"]


def versions(lines):
    """Return the version of each package. Each line that is no comment must pin one."""
    pins = [Requirement(line) for line in lines if line and not line.startswith("#")]
    by_name = {canonicalize_name(pin.name): Version(str(pin.specifier).removeprefix("==")) for pin in pins}
    assert len(by_name) == len(pins)
    return by_name


LATEST = versions([*SETTINGS["dependency-groups"]["latest"], *SETTINGS["tool"]["uv"]["constraint-dependencies"]])
OLDEST = versions((ROOT / "pins/gpu.txt").read_text().splitlines())


def test_both_stacks_pin_an_allowed_version_of_each_dependency():
    for requirement in map(Requirement, [*SETTINGS["project"]["dependencies"], *EXTRAS["dev"]]):
        oldest, latest = OLDEST[requirement.name], LATEST[requirement.name]
        assert oldest <= latest and oldest in requirement.specifier and latest in requirement.specifier, requirement


def test_the_gpu_extra_selects_the_versions_of_the_oldest_stack():
    assert versions(EXTRAS["gpu"]).items() <= OLDEST.items()


def test_the_frameworks_environments_have_their_versions_only_in_pins():
    assert versions((ROOT / "pins/frameworks.txt").read_text().splitlines())
    assert "==" not in (ROOT / "tests/hosts/requirements.txt").read_text()


def test_the_installer_leaves_only_the_cuda_libraries_to_another_torch_build():
    pins = runpy.run_path(str(ROOT / "install.py"))["_pins"]
    assert versions(pins("cu130").splitlines()) == OLDEST
    left_open = OLDEST.keys() - versions(pins("cu128").splitlines())
    assert {"nvidia-nccl-cu13", "cuda-toolkit"} <= left_open and not {"torch", "megatron-core", "ray"} & left_open
