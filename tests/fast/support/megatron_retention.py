"""Run the installed Megatron's own code that ends a save: it writes the tracker file, and deletes the previous checkpoint.

That code is a closure inside `save_checkpoint`, which needs a model and a process group. So it is compiled from Megatron's
source file, and every name that concerns neither files nor --save-retain-interval is a stub.
"""

import ast
import builtins
import functools
import importlib.util
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

_HELPERS = (
    "get_checkpoint_name",
    "get_checkpoint_tracker_filename",
    "_should_delete_previous_checkpoint",
    "_async_delete_checkpoint_impl",
)


class _Stub:
    """Is false, and answers any other use with itself, except for the given attributes."""

    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __bool__(self):
        return False

    def __call__(self, *_, **__):
        return _Stub()

    __getattr__ = __add__ = __call__


class _Names(dict):
    def __missing__(self, name):
        return getattr(builtins, name, _Stub())


@functools.cache
def _code():
    source = Path(importlib.util.find_spec("megatron.core").origin).parents[1] / "training/checkpointing.py"
    functions = [node for node in ast.walk(ast.parse(source.read_text())) if isinstance(node, ast.FunctionDef)]
    (finalize,) = (f for f in functions if f.name == "iter_finalize_fn" and "save_retain_interval" in ast.unparse(f))
    for function in functions:
        function.decorator_list = []
    return compile(ast.Module([finalize, *(f for f in functions if f.name in _HELPERS)], []), source, "exec")


def finish_save(directory, rollout, retain_interval):
    """Do what Megatron does once the files of a checkpoint are written. Its deletion runs in the foreground."""
    options = _Stub(save=str(directory), save_retain_interval=retain_interval)
    names = _Names(
        __builtins__=vars(builtins) | {"__import__": _Stub()},
        os=os,
        shutil=shutil,
        print=_Stub(),
        open_file=open,
        maybe_msc=SimpleNamespace(os=os, open=open),
        threading=SimpleNamespace(Thread=lambda target, args: SimpleNamespace(start=lambda: target(*args))),
        args=options,
        checkpoint=options,  # From 0.21 on, Megatron reads this section of its run config instead of `args`.
        save_root=str(directory),
        save_dir=str(directory),
        iteration=rollout,
        release=False,
        train_state_dict=None,
    )
    exec(_code(), names)
    names["tracker_filename"] = names["get_checkpoint_tracker_filename"](str(directory))
    names["iter_finalize_fn"]()
