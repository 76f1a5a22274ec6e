"""The record of the names that we use is true for this framework, and a rename in a new release is noticed."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import names
import pytest
from conftest import HERE_IS
from framework_modules import framework_module
from framework_uses import option_uses

from trainer_hooks.doctor.framework_names import read_record, version_of
from trainer_hooks.doctor.probe import PREFIX

PACKAGE = Path(framework_module("utils").__path__[0]).parent
#: A function that only the train actor patches, and an option that only a rule reads.
RENAMES = {"_send_to_colocated_engine": "_send_to_local_engine", "--prefill-num-servers": "--num-prefill-servers"}


@pytest.mark.only("slime", "miles-rl", "miles-0.1", "miles")
def test_the_record_has_the_names_and_signatures_that_we_use():
    assert version_of(PACKAGE) == HERE_IS
    assert names.differences(PACKAGE) == [], f"run tests/hosts/support/names.py {PACKAGE.parent} --write"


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
    gone = [line for line in names.differences(renamed) if line.startswith("-")]
    assert len(gone) == 2 and all(old in "".join(gone) for old in RENAMES)
    before = read_record(HERE_IS)
    with pytest.raises(SystemExit, match="we use --prefill-num-servers, _send_to_colocated_engine"):
        names.write(renamed)
    assert read_record(HERE_IS) == before
    assert "prefill_num_servers" in option_uses(HERE_IS).optional - set(before["absent_options"])


@pytest.mark.only("slime", "miles-rl", "miles-0.1")
def test_the_comparison_names_renamed_methods_that_we_override_or_call(monkeypatch):
    """A renamed method that we override would otherwise never run."""
    methods = {
        *(f"RolloutManager.{name}" for name in ("dispose", "get_num_rollout_per_epoch", "offload", "onload", "save")),
        *("MegatronTrainRayActor.save_model", "TrainRayActor.clear_memory", "RolloutDataSource.get_samples"),
    }
    renamed = {
        file: {f"{name}_new" if name in methods else name: parameters for name, parameters in entries.items()}
        for file, entries in names.defined_names(PACKAGE).items()
    }
    monkeypatch.setattr(names, "defined_names", lambda package: renamed)
    gone = {line.split()[2].partition("(")[0] for line in names.differences(PACKAGE) if line.startswith("-")}
    assert gone == methods


def test_doctor_names_both_renames(renamed):
    paths = os.pathsep.join([str(renamed.parent), os.environ["PYTHONPATH"]])
    command = [sys.executable, "-m", "trainer_hooks.doctor.probe", "framework", renamed.name]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": paths}, text=True, timeout=280)
    found = json.loads(output.rpartition(PREFIX)[2].splitlines()[0])["names"]
    assert found.startswith("PatchError") and all(old in found for old in RENAMES)
