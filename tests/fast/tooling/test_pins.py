"""A package has one pinned version, because the environments of the frameworks are resolved under the project's pins."""

import ast
import re
import runpy
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]


def pinned(requirements):
    names = (re.match(r"([\w.-]+)(\[.*\])?==", line) for line in requirements)
    return {re.sub(r"[-_.]+", "-", name[1]).lower() for name in names if name}


def test_the_frameworks_environments_repeat_no_pin_of_the_project():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["uv"]["constraint-dependencies"]
    frameworks = (ROOT / "tests/hosts/requirements.txt").read_text().splitlines()
    assert pinned(project) and pinned(frameworks)
    # make_env.sh leaves out the project's pins of the packages for which the frameworks need their own.
    own = ast.literal_eval(re.search(r"(?m)^own = (.*)", (ROOT / "tests/hosts/make_env.sh").read_text())[1])
    assert (pinned(project) - pinned(own)) & pinned(frameworks) == set()


def test_the_installer_and_the_gpu_extra_select_the_same_torch_and_megatron_core():
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["gpu"]
    tested = runpy.run_path(str(ROOT / "install.py"))["_tested"]("torch", "megatron-core")
    assert len(tested) == 2 and set(tested) <= set(extra)
