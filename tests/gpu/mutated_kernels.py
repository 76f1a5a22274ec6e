"""Plant a fault in a kernel's source, to show that a check notices it."""

import importlib.util
import sys
from pathlib import Path


def plant_in_source(monkeypatch, directory, module, old, new):
    """Replace a module of kernels by a copy in which the text `old` has become `new`."""
    name = f"megatron_rollout.kernels.{module}"
    source = Path(importlib.import_module(name).__file__).read_text()
    assert source.count(old) == 1
    (path := directory / f"{module}.py").write_text(source.replace(old, new))
    spec = importlib.util.spec_from_file_location(name, path)
    monkeypatch.setitem(sys.modules, name, importlib.util.module_from_spec(spec))
    spec.loader.exec_module(sys.modules[name])
