"""Turn the tested framework, in this process, into a later release that we cannot run, as far as its record goes.

    python tests/hosts/support/later_release.py VERSION CASES.json

For each case, which is a name with a command line, a fork takes that line through the launcher's parsing and imports. The
last output line has each case's `Start`, whose error is "" if the run would start. The case `doctor` also applies the
patches of the train actor.
"""

import importlib
import importlib.machinery
import inspect
import json
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

from environment import use_testbed

use_testbed()

import ray  # noqa: E402
from framework_uses import attribute_of  # noqa: E402
from name_records import read_record, recorded_names  # noqa: E402

from tests.chaos.testbed.no_gpu import FRAMEWORK  # noqa: E402


def _module_name(file):
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _classes(owner):
    """Return the classes that hold the members of a class or a Ray actor."""
    return getattr(owner, "__ray_actor_class__", owner).__mro__[:-1]


def _remove(removed):
    for file, names in removed["names"].items():
        module = importlib.import_module(_module_name(file))
        for name in names:
            class_name, _, member = name.rpartition(".")
            owners = _classes(getattr(module, class_name)) if class_name else [module]
            holders = [owner for owner in owners if member in vars(owner)]
            assert holders, f"the tested {FRAMEWORK} has no {name} in {file}"
            for owner in holders:
                delattr(owner, member)
                if inspect.isabstract(owner):  # The later release has merged it with its subclasses.
                    owner.__abstractmethods__ = frozenset()
    modules = [_module_name(file) for file in removed["files"]]
    for name in modules:
        parent, _, child = name.rpartition(".")
        if parent in sys.modules:
            vars(sys.modules[parent]).pop(child, None)
        sys.modules.pop(name, None)

    def find_spec(name, *_):
        if name in modules:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

    sys.meta_path.insert(0, SimpleNamespace(find_spec=find_spec))


def _module(name):
    """Import a module, or create it if the tested framework lacks it."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        parent, _, child = name.rpartition(".")
        sys.modules[name] = module = ModuleType(name)
        module.__spec__, module.__path__ = importlib.machinery.ModuleSpec(name, None), []
        setattr(_module(parent), child, module)
        return module


def _add(added):
    """Add empty functions and classes."""
    for file, names in added["names"].items():
        module = _module(_module_name(file))
        for name in sorted(names):
            class_name, _, member = name.rpartition(".")
            owner = _classes(getattr(module, class_name))[0] if class_name else module
            setattr(owner, member, type(member, (), {}) if member[0].isupper() else lambda *_, **__: None)
        for name in set(names) & set(added["actors"]):
            setattr(module, name, ray.remote(getattr(module, name)))


def _change_options(record):
    """The tested parser's own checks read the removed options, so they go only once it has returned."""
    parser = importlib.import_module(f"{FRAMEWORK}.utils.arguments")
    parse_args = parser.parse_args

    def parse_later_args(*given, **named):
        args = parse_args(*given, **named)
        for flag in record["removed"]["options"]:
            delattr(args, attribute_of(flag))
        for flag in record["added"]["options"]:
            setattr(args, attribute_of(flag), None)
        return args

    parser.parse_args = parse_later_args


def _change_training_step():
    """The later release has other code in the files of its training step, which are still the tested ones here."""
    from trainer_hooks.frameworks.releases import training_step

    digest = training_step.digest
    training_step.digest = lambda source, file: "later" if file.endswith("/actor.py") else digest(source, file)


def become(version):
    record = read_record(version)
    adapters = [name for name in sys.modules if name.startswith(f"trainer_hooks.frameworks.{FRAMEWORK}.")]
    assert adapters == [], f"{adapters} were imported before the removals"
    for file in recorded_names(record["like"]).keys() - {"*"}:  # The framework's own imports need what is removed.
        importlib.import_module(_module_name(file))
    _add(record["added"])
    _remove(record["removed"])
    _change_options(record)
    _change_training_step()


def _outcome_of(name, argv):
    from installed_framework import start

    from trainer_hooks.doctor import probe

    if name == "doctor":
        facts = probe.framework(FRAMEWORK)
        return "".join(facts[part] for part in ("import", "rollouts", "cells", "true_on_policy")), "", {}
    return tuple(start(argv))


if __name__ == "__main__":
    become(sys.argv[1])
    from scripts import alone  # It imports the launcher.

    cases = json.loads(Path(sys.argv[2]).read_text())
    print("\n" + json.dumps({name: alone(_outcome_of, name, argv) for name, argv in cases.items()}))
