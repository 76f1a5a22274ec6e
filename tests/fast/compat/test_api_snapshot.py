"""The modules, names, commands and signatures of a release stay available."""

import ast
import importlib
import importlib.util
import json
import pkgutil
import re
import warnings
from pathlib import Path

import interface_snapshot
import pytest
from api_snapshot import binds, broken_calls, declared_names, defined_names, snapshot
from packaging.version import Version

from megatron_rollout.compat import first_release as rollout_tables
from megatron_rollout.compat.http import _ALSO_BY_GET
from trainer_hooks.compat import first_release as trainer_tables
from trainer_hooks.compat import moved

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
RELEASES = [
    *("b584427", "e1b3eb7", "a5018e4", "31bfec3", "5eb94af"),
    *("24cfd57", "373a6b7", "1898d3d", "348bd976", "41f1f28b", "d0b159b0", "50edc53b"),
]
APIS = {release: json.loads((HERE / f"api_{release}.json").read_text()) for release in RELEASES}
FIRST = APIS[RELEASES[0]]
FRAMEWORK_PACKAGES = ("slime", "miles", "sglang", "wrapt", "psutil")
#: b584427 neither documented these modules nor gave them an `__all__`.
INTERNAL_THEN = {"megatron_rollout.packing", "trainer_hooks.trainer.data"}
#: Adapters that take the old arguments at run time, which a signature does not show. test_adapters.py calls each of them.
ADAPTED = {
    "GenerationOutput",
    *("LayoutConfig", "EngineConfig", "RolloutConfig", "Cluster.__init__", "Cluster.shutdown", "Normalisation"),
    *("MegatronGeneration.__init__", "split_train_data_by_dp", "check_batch", "normalisation", "plan_steps"),
}


def released(kind):
    """List (release, key) for one kind of entry, in the releases that promised all of their public names."""
    return [(release, key) for release in RELEASES[1:] for key in APIS[release][kind]]


def source_of(module):
    return Path(importlib.util.find_spec(module).origin).read_text()


def has_name(module, name):
    """Look a name up. If a module needs the environment of an RL framework, read its source instead."""
    try:
        return hasattr(importlib.import_module(module), name)
    except ModuleNotFoundError as error:
        if error.name.partition(".")[0] not in FRAMEWORK_PACKAGES:
            raise
    module = moved.MODULES.get(module, module)
    if target := moved.NAMES.get(module, {}).get(name):
        module, _, new_name = target.partition(":")
        name = new_name or name
    return name in ["__name__", *defined_names(ast.parse(source_of(module)))]


@pytest.mark.parametrize(("release", "module"), released("modules"))
def test_released_names_are_importable(release, module):
    names = ["__name__", *APIS[release]["modules"][module].split()]
    assert [name for name in names if not has_name(module, name)] == []


@pytest.mark.parametrize("path", sorted({path for _, path in released("class_paths")}))
def test_classes_that_frameworks_load_by_path_exist(path):
    assert has_name(*path.rsplit(".", 1))


COMMANDS = {command for api in APIS.values() for command in api["commands"]} - {"megatron_rollout.rank_process"}


@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_released_commands_have_an_entry_point(command):
    is_package = importlib.util.find_spec(command).submodule_search_locations
    assert 'if __name__ == "__main__":' in source_of(f"{command}.__main__" if is_package else command)


@pytest.mark.parametrize("release", RELEASES[1:])
def test_released_members_exist_and_released_calls_still_bind(release):
    """tests/hosts/test_released_adapters.py checks the modules that need a framework."""
    broken = {}
    for module, recorded in APIS[release]["signatures"].items():
        if ".testbed" not in module:
            try:
                broken[module] = broken_calls(module, recorded)
            except ModuleNotFoundError as error:
                assert error.name.partition(".")[0] in FRAMEWORK_PACKAGES
    assert {module: calls for module, calls in broken.items() if calls} == {}


@pytest.mark.parametrize("module", sorted(FIRST["signatures"].keys() - INTERNAL_THEN))
def test_the_public_modules_of_the_first_release_are_complete(module):
    assert [name for name in FIRST["modules"][module].split() if not has_name(module, name)] == []
    for name, words in FIRST["signatures"][module].items():
        if name != "Cluster.world_size":  # An instance attribute now.
            target = pkgutil.resolve_name(f"{module}:{name}")
            assert words is None or name in ADAPTED or binds(target, words), name


@pytest.mark.parametrize("tables", [rollout_tables, trainer_tables])
def test_every_alias_of_the_first_release_resolves(tables):
    for module, names in tables.NAMES.items():
        assert all(has_name(module, name) for name in names), module
    for module, successors in tables.SPLIT_MODULES.items():
        importlib.import_module(module)
        assert not successors or any(has_name(module, name) for name in FIRST["modules"][module].split()), module


@pytest.mark.parametrize("release", RELEASES)
def test_released_flags_choices_and_routes_exist(release):
    current = interface_snapshot.snapshot()
    current["routes"] += "".join(f" GET{path}" for path in _ALSO_BY_GET)  # See test_old_request_forms.py.
    for name, words in json.loads((HERE / f"interface_{release}.json").read_text()).items():
        assert set(words.split()) - set(current[name].split()) == set(), name


def test_the_reference_lists_exactly_the_declared_names():
    rows = re.findall(r"(?m)^\| `([\w.]+)` \| (.*) \|$", (ROOT / "docs/reference/public_names.md").read_text())
    assert {package: re.findall(r"`(\w+)`", names) for package, names in rows} == declared_names(ROOT)


@pytest.mark.e2e
def test_the_next_record_has_the_declared_names_and_no_others():
    recorded = snapshot(ROOT)["signatures"]
    assert {"Generation.shutdown", "SamplingParams", "start_ray"} <= recorded["megatron_rollout"].keys()
    for package, calls in recorded.items():
        assert {name.partition(".")[0] for name in calls} <= set(declared_names(ROOT)[package])
        assert broken_calls(package, calls) == []


def test_nemo_rl_still_has_the_base_class_that_three_releases_imported_there():
    from megatron_rollout import generation
    from megatron_rollout.nemo_rl import Generation

    assert Generation is generation.Generation


@pytest.mark.parametrize("package", declared_names(ROOT))
def test_the_declared_api_resolves_without_deprecation_warnings(package):
    module = importlib.import_module(package)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "megatron_rollout|trainer_hooks", DeprecationWarning)
        assert all(hasattr(module, name) for name in module.__all__)
    assert Version(importlib.import_module(package.partition(".")[0]).__version__) > Version("0.2.0")
