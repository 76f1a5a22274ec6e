"""Make each Python process that has this folder on its PYTHONPATH append its stacks to $STACKS_FILE on SIGURG.

The handler needs no GIL, so it works in a hung process. Other programs ignore that signal.
"""

import faulthandler
import importlib.machinery
import importlib.util
import os
import signal
import sys


def run_shadowed_sitecustomize() -> None:
    later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", later)
    if spec and spec.loader:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if "STACKS_FILE" in os.environ:
    descriptor = os.open(os.environ["STACKS_FILE"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    faulthandler.register(signal.SIGURG, descriptor, all_threads=True)
run_shadowed_sitecustomize()
