"""The modules, names, commands and signatures of a release stay available."""

import ast
import importlib
import importlib.util
import inspect
import json
import pkgutil
from pathlib import Path

import pytest
from api_snapshot import defined_names

from trainer_hooks.compat import moved

API = json.loads(Path(__file__).with_name("api_e1b3eb7.json").read_text())


def source_of(module):
    return Path(importlib.util.find_spec(module).origin).read_text()


def has_name(module, name):
    """Look a name up. A module that needs an RL framework cannot be imported here, so its source is read instead."""
    try:
        return hasattr(importlib.import_module(module), name)
    except ModuleNotFoundError as error:
        if error.name.partition(".")[0] not in ("slime", "miles", "sglang"):
            raise
    module = moved.MODULES.get(module, module)
    if target := moved.NAMES.get(module, {}).get(name):
        module, _, new_name = target.partition(":")
        name = new_name or name
    return name in ["__name__", *defined_names(ast.parse(source_of(module)))]


@pytest.mark.parametrize("module", API["modules"])
def test_released_names_are_importable(module):
    assert [name for name in ["__name__", *API["modules"][module].split()] if not has_name(module, name)] == []


@pytest.mark.parametrize("path", API["class_paths"])
def test_classes_that_frameworks_load_by_path_exist(path):
    assert has_name(*path.rsplit(".", 1))


@pytest.mark.parametrize("command", API["commands"])
def test_released_commands_have_an_entry_point(command):
    is_package = importlib.util.find_spec(command).submodule_search_locations
    assert 'if __name__ == "__main__":' in source_of(f"{command}.__main__" if is_package else command)


@pytest.mark.parametrize("module", API["signatures"])
def test_released_calls_still_bind(module):
    for name, words in API["signatures"][module].items():
        target = pkgutil.resolve_name(f"{module}:{name}")
        if words is None:
            continue
        signature = inspect.signature(target)
        positional, _, keywords = (part.replace("=", "").split() for part in words.partition("*"))
        bound = signature.bind(*positional, **{word: word for word in keywords})
        assert bound.arguments == {word: word for word in positional + keywords}, name
        required = [word for word in words.split() if word.isidentifier()]
        signature.bind(*(w for w in positional if w in required), **{w: w for w in keywords if w in required})
