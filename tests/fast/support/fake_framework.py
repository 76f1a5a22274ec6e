"""The real adapters for tests without a framework, whose hand-made options name only what matters to them.

Importing this module makes `EITHER` the adapter of the process. Every other option reads as None, whatever its real default
is, and even if its name is wrong. So a test has no dataset position unless it sets `rollout_global_dataset`, although slime
always has one. Only `tests/hosts` has the frameworks' own options.
"""

import copy
import importlib

from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter
from trainer_hooks.frameworks.seam.targets import Target, Targets


def load_function(path):
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)


def validate_args(args):
    """Stand for the framework's validation. A test replaces it."""


def allocate_train_group(args, role):
    return args


def create_training_models():
    """Stand for the function that completes the framework's start."""


def training_recovery_enabled(args):
    return False


def table(base=Targets, **rows):
    """Return a table with these rows. Those of `base` are no longer needed by any feature."""
    inherited = {name: getattr(base, name) for name in dir(base) if not name.startswith("_")}
    unneeded = {name: copy.copy(row) for name, row in inherited.items() if isinstance(row, Target)}
    for row in unneeded.values():
        row.features = ()
    own = {
        "load_function": Target(__name__, "load_function"),
        "complete_start": Target(__name__, "create_training_models"),
        "validate_args": Target(__name__, "validate_args"),
        "allocate_train_group": Target(__name__, "allocate_train_group"),
        "recovery_enabled": Target(__name__, "training_recovery_enabled"),
    }
    return type("FakeTargets", (Targets,), unneeded | own | rows)


def faked(real, **changes):
    """Return a copy of an adapter that needs no framework, with these attributes."""
    fake = copy.copy(real)
    vars(fake).update(
        {"faults": (), "targets": table(real.targets), "absent_option": lambda args, name: None} | changes
    )
    return fake


SLIME = faked(installed_adapter("slime"))
MILES = faked(installed_adapter("miles"))
ADAPTERS = {"slime": SLIME, "miles": MILES}


def _owner_of(args):
    return MILES if "critic_save" in vars(args) else SLIME


#: For tests of shared code, whose options may be of either framework.
EITHER = faked(
    SLIME,
    data_sources=SLIME.data_sources + MILES.data_sources,
    rollout_functions=SLIME.rollout_functions + MILES.rollout_functions,
    role_options=lambda args, role: _owner_of(args).role_options(args, role),
    set_critic_directories=lambda args, *directories: _owner_of(args).set_critic_directories(args, *directories),
)
use_adapter(EITHER)
