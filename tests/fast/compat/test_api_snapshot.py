"""The modules, names, commands and signatures of a release stay available."""

import ast
import importlib
import importlib.util
import json
import pkgutil
import re
import subprocess
import warnings
from pathlib import Path

import api_snapshot
import interface_snapshot
import pytest
from api_snapshot import add_release, binds, broken_calls, declared_names, defined_names, merged, snapshot
from packaging.version import Version

from megatron_rollout.compat import first_release as rollout_tables
from megatron_rollout.compat.http import _ALSO_BY_GET
from trainer_hooks.compat import first_release as trainer_tables
from trainer_hooks.compat import moved

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
API = json.loads(api_snapshot.RECORD.read_text())
FIRST = API["first_release"]
FRAMEWORK_PACKAGES = ("slime", "miles", "sglang", "wrapt", "psutil")
#: b584427 neither documented these modules nor gave them an `__all__`.
INTERNAL_THEN = {"megatron_rollout.packing", "trainer_hooks.trainer.data"}
#: Adapters that take the old arguments at run time, which a signature does not show. test_adapters.py calls each of them.
ADAPTED = {
    "GenerationOutput",
    *("LayoutConfig", "EngineConfig", "RolloutConfig", "Cluster.__init__", "Cluster.shutdown", "Normalisation"),
    *("MegatronGeneration.__init__", "split_train_data_by_dp", "check_batch", "normalisation", "plan_steps"),
}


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


@pytest.mark.parametrize("module", API["modules"])
def test_released_names_are_importable(module):
    names = ["__name__", *API["modules"][module].split()]
    assert [name for name in names if not has_name(module, name)] == []


@pytest.mark.parametrize("path", sorted(set(API["class_paths"])))
def test_classes_that_frameworks_load_by_path_exist(path):
    assert has_name(*path.rsplit(".", 1))


@pytest.mark.parametrize("command", sorted(set(API["commands"]) - {"megatron_rollout.rank_process"}))
def test_released_commands_have_an_entry_point(command):
    is_package = importlib.util.find_spec(command).submodule_search_locations
    assert 'if __name__ == "__main__":' in source_of(f"{command}.__main__" if is_package else command)


def test_released_members_exist_and_released_calls_still_bind():
    """tests/hosts/test_released_adapters.py checks the modules that need a framework."""
    broken = {}
    for module, recorded in API["signatures"].items():
        if ".testbed" not in module:
            try:
                broken[module] = broken_calls(module, recorded)
            except ModuleNotFoundError as error:
                assert error.name.partition(".")[0] in FRAMEWORK_PACKAGES
    assert {module: calls for module, calls in broken.items() if calls} == {}


@pytest.mark.parametrize("module", sorted(FIRST["signatures"].keys() - INTERNAL_THEN))
def test_the_public_modules_of_the_first_release_are_complete(module):
    assert [name for name in FIRST["modules"][module].split() if not has_name(module, name)] == []
    for name, (words,) in FIRST["signatures"][module].items():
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


def test_released_flags_choices_and_routes_exist():
    current = interface_snapshot.snapshot()
    current["routes"] += "".join(f" GET{path}" for path in _ALSO_BY_GET)  # See test_old_request_forms.py.
    for name, words in json.loads(interface_snapshot.RECORD.read_text()).items():
        assert set(words.split()) - set(current[name].split()) == set(), name


def test_a_record_keeps_a_signature_that_only_one_release_had(tmp_path):
    (path := tmp_path / "api.json").write_text("{}")
    for names, words in [("dedent", "text"), ("dedent fill", "text margin="), ("indent", "text")]:
        add_release(path, {"modules": {"textwrap": names}, "signatures": {"textwrap": {"dedent": [words]}}})
    record = json.loads(path.read_text())
    assert record["modules"] == {"textwrap": "dedent fill indent"}
    assert broken_calls("textwrap", record["signatures"]["textwrap"]) == ["dedent(text margin=)"]


@pytest.mark.parametrize("path", [api_snapshot.RECORD, interface_snapshot.RECORD], ids=lambda path: path.name)
def test_a_record_only_grows(path):
    """It has every entry of its committed versions, so an interface cannot be dropped together with its entry."""

    def git(*words):
        return subprocess.check_output(["git", *words], cwd=HERE, text=True, timeout=60)

    def includes(record, earlier):
        return merged(record, earlier) == merged(record, record)

    largest = {}
    for commit in git("log", "--topo-order", "--reverse", "--format=%h", "--", path.name).split():
        version = json.loads(git("show", f"{commit}:./{path.name}"))
        if includes(version, largest):  # A commit that has lost entries is a mistake, which a later one may undo.
            largest = version
    has_every_entry = includes(json.loads(path.read_text()), largest)
    assert has_every_entry, f"{path.name} has lost entries; restore them, and keep old names in compat/moved.py"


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
