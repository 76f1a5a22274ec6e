"""The record of the names that we use is true for this framework, and a rename in a new release is noticed."""

import ast
import shutil
from pathlib import Path

import names
import pytest
from framework_modules import framework_module
from framework_uses import option_uses
from name_records import read_record

from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.doctor.checks import OK, check_framework
from trainer_hooks.doctor.cli import run_probe

HERE_IS = names.TESTED[FRAMEWORK]
PACKAGE = Path(framework_module("utils").__path__[0]).parent
#: A function that only the train actor patches, and an option that only a rule reads.
RENAMES = {"_send_to_colocated_engine": "_send_to_local_engine", "--prefill-num-servers": "--num-prefill-servers"}


def test_the_record_has_the_names_and_signatures_that_we_use():
    assert names.differences(PACKAGE, HERE_IS) == [], f"run tests/hosts/support/names.py {PACKAGE.parent} --write"


@pytest.fixture(scope="module")
def renamed(tmp_path_factory):
    package = tmp_path_factory.mktemp("renamed") / PACKAGE.name
    shutil.copytree(PACKAGE, package, ignore=shutil.ignore_patterns("__pycache__"))
    for path in package.rglob("*.py"):
        text = path.read_text()
        for old, new in RENAMES.items():
            text = text.replace(old, new)
        path.write_text(text.replace("prefill_num_servers", "num_prefill_servers"))
    return package


def test_the_comparison_names_both_renames_and_does_not_record_them(renamed):
    gone = [line for line in names.differences(renamed, HERE_IS) if line.startswith("-")]
    assert len(gone) == 2 and all(old in "".join(gone) for old in RENAMES)
    before = read_record(HERE_IS)
    with pytest.raises(SystemExit, match="we use --prefill-num-servers, _send_to_colocated_engine"):
        names.write(renamed, HERE_IS)
    assert read_record(HERE_IS) == before
    assert "prefill_num_servers" in option_uses(HERE_IS).optional - set(before["absent_options"])


def test_the_comparison_names_renamed_methods_that_we_override_or_call(monkeypatch):
    """A renamed method that we override would otherwise never run."""
    methods = {
        *(f"RolloutManager.{name}" for name in ("dispose", "get_num_rollout_per_epoch", "offload", "onload", "save")),
        *("MegatronTrainRayActor.save_model", "TrainRayActor.clear_memory", "RolloutDataSource.get_samples"),
    }
    renamed = {
        file: {f"{name}_new" if name in methods else name: parameters for name, parameters in entries.items()}
        for file, entries in names.defined_names(PACKAGE, {}).items()
    }
    monkeypatch.setattr(names, "defined_names", lambda package, recorded: renamed)
    gone = {line.split()[2].partition("(")[0] for line in names.differences(PACKAGE, HERE_IS) if line.startswith("-")}
    assert gone == methods


def findings_of_doctor(package, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=":")
    return {finding.subject: finding for finding in check_framework(run_probe(None, "framework", package.name))}


def test_doctor_names_a_renamed_function_that_only_an_actor_patches(renamed, monkeypatch):
    assert "_send_to_colocated_engine" in findings_of_doctor(renamed, monkeypatch)["cells"].text


@pytest.mark.only("slime")
def test_a_method_that_has_moved_to_a_base_class_is_not_missed(tmp_path, monkeypatch):
    package = shutil.copytree(PACKAGE, tmp_path / PACKAGE.name)
    file = package / "backends/sglang_utils/sglang_engine.py"
    module = ast.parse(file.read_text())
    engine = next(node for node in module.body if getattr(node, "name", "") == "SGLangEngine")
    method = next(node for node in engine.body if getattr(node, "name", "") == "get_url")
    engine.body.remove(method)
    file.write_text(ast.unparse(module))
    (line,) = names.differences(package, HERE_IS)
    assert line.startswith("- ") and "SGLangEngine.get_url" in line

    (base,) = ast.parse("class HasUrl: pass").body
    base.body = [method]
    engine.bases.insert(0, ast.Name("HasUrl"))
    module.body.insert(module.body.index(engine), base)
    file.write_text(ast.unparse(module))
    assert not any(line.startswith("-") for line in names.differences(package, HERE_IS))
    findings = findings_of_doctor(package, monkeypatch)
    assert findings["rollouts"].level == OK and "get_url" not in str(findings)
