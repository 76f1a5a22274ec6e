"""The paths by which an option may name a function or a class."""

import importlib
import sys

import fake_framework
import pytest

from trainer_hooks.frameworks.seam.settings import load_function


def frameworks_loader(path):
    """Miles also finds functions that have been registered under any name."""
    module, _, name = path.rpartition(".")
    return (lambda: 7) if path == "registered" else getattr(importlib.import_module(module), name)


@pytest.fixture(autouse=True)
def modules(tmp_path, monkeypatch):
    for name in ("own_hooks.py", "own_package/hooks.py", "own-examples/hooks.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("def found(): return 7\nclass Holder: method = staticmethod(found)\n")
    (tmp_path / "own_package/broken.py").write_text("import an_absent_dependency\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(fake_framework, "load_function", frameworks_loader)
    yield
    for name in [name for name in sys.modules if name.startswith(("own_hooks", "own_package", "own-examples"))]:
        del sys.modules[name]


@pytest.mark.parametrize(
    "path",
    [
        "own_package.hooks.found",
        "own-examples.hooks.found",
        "registered",
        "own_hooks:found",
        "own_package.hooks:found",
        "own_package.hooks:Holder.method",
        "own_package.hooks.Holder.method",
    ],
)
def test_each_spelling_finds_the_function(path):
    assert load_function(path)() == 7


@pytest.mark.parametrize(
    ("path", "error", "cause"),
    [
        ("own_package.broken.found", ModuleNotFoundError, "an_absent_dependency"),
        ("own-examples.hooks.misspelled", AttributeError, "misspelled"),
    ],
)
def test_an_error_names_its_cause(path, error, cause):
    with pytest.raises(error, match=cause):
        load_function(path)
