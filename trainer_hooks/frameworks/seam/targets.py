"""The form of an adapter's table of the framework's functions that we wrap, replace or override.

The launcher and `doctor` import each row that a requested feature needs, and compare its parameters, before a GPU is
reserved. Our patches take their target from the same row, so the check and the patch cannot disagree.
"""

from __future__ import annotations

import enum
import inspect
import pkgutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from megatron_rollout.patches import Original, patch, require, wrapper_of

_REASON = "The adapter's table lists it."


class Feature(enum.StrEnum):
    """What the launcher can add to a run. Where a user asks for a feature, its value is that option."""

    ROLLOUTS = "--rollout-backend megatron"
    CELLS = "--num-trainer-cells"
    LEAN_STEPS = "--lean-steps"
    ON_POLICY = "--true-on-policy"
    LOW_MEMORY = "--low-memory-logprobs"
    AHEAD = "--max-rollouts-ahead"
    ROPE_SCALING = "RoPE scaling in the trainer"
    INIT_HOOKS = "hooks in the train actors"
    CHECKED_SAVES = "the check of the weights before a save"
    STAGED_EXPORTS = "exports that appear by renaming"
    OPEN_SAMPLES = "open samples in checkpoints"
    ADMIN_TOKEN = "the servers' admin token"
    START_CHECK = "the driver's check of what has started"


class Target:
    """One row of the table. Nothing is imported until it is used, so a missing module affects only its own features.

    Args:
        module: The module in which the framework looks the name up, which may have imported it.
        signature: The name, with the parameters that we rely on, such as "Class.method(first, second)". If the tested
            commits of one adapter differ in a function's name, "name|other_name" takes the first that exists.
        features: The features that cannot work without it.
    """

    def __init__(self, module: str, signature: str, *features: Feature) -> None:
        self.module = module
        self.features = features
        self.qualified_name, _, parameters = signature.removesuffix(")").partition("(")
        self.class_name, _, names = self.qualified_name.rpartition(".")
        self._names = names.split("|")
        self.parameters = tuple(parameters.replace(",", " ").split())

    def __str__(self) -> str:
        return f"{self.qualified_name.partition('|')[0]} in {self.module}"

    @property
    def owner(self) -> Any:
        """The imported module or class that has the name. For one of Ray's actor classes, this is the plain class."""
        owner = pkgutil.resolve_name(f"{self.module}:{self.class_name}")
        return owner.__ray_actor_class__ if hasattr(owner, "__ray_actor_class__") else owner

    @property
    def name(self) -> str:
        usual, *others = self._names
        return next((name for name in others if not hasattr(self.owner, usual) and hasattr(self.owner, name)), usual)

    def get(self) -> Any:
        """Return what the name refers to now."""
        return require(self.owner, self.name, reason=_REASON, params=self.parameters)

    def wrapper(self, until: ExitStack | None = None) -> Callable[[Original], None]:
        """Return the decorator `wrapper_of` for this function."""
        return wrapper_of(self.owner, self.name, params=self.parameters, until=until)

    def replace(self, replacement: object, *, reason: str) -> Any:
        """Make the name refer to `replacement`, and return its previous value."""
        return patch(self.owner, self.name, replacement, reason=reason, params=self.parameters)

    def lack(self) -> str:
        """Describe what the installed framework lacks of this row, or return ""."""
        try:
            value = getattr(self.owner, self.name)
        except AttributeError:
            return str(self)
        except ImportError as error:
            return str(self) if f"{self.module}.".startswith(f"{error.name}.") else f"{self} ({error})"
        declared = list(inspect.signature(value).parameters) if self.parameters and callable(value) else []
        if absent := [name for name in self.parameters if name not in declared]:
            return f"the parameter {absent[0]} of {self}"
        is_in_order = tuple(name for name in declared if name in self.parameters) == self.parameters
        return "" if is_in_order else f"the parameters {', '.join(self.parameters)} of {self} in that order"


class Targets:
    """An adapter's table. It defines these rows for the shared code, and adds those of its own code."""

    # The launcher
    parse_args: Target
    validate_args: Target
    load_function: Target

    # The driver
    placement_group: Target

    # The rollout manager
    read_rows: Target

    # A train actor
    setup_model: Target
    #: The loads of the trained model, and of the reference model and the teacher.
    load_checkpoint: Target
    load_other_checkpoint: Target
    #: The function with which the train actor saves a model or an adapter, and Megatron's function that it calls.
    save: Target
    save_checkpoint: Target
    get_args: Target
    named_weights: Target
    train_actor: Target
    switch_model: Target
    compute_log_prob: Target
    forward_only: Target
    train: Target
    train_one_step: Target
    loss_function: Target
    finalize_model_grads: Target
    compute_advantages: Target
    reinforce_returns: Target
    #: `get_log_probs_and_entropy` as the train actor imports it, and the function with which it selects the responses.
    get_log_probs: Target
    get_responses: Target
    log_rollout_data: Target
    log: Target
    #: The function that creates the process group for weight updates.
    new_process_group: Target

    @classmethod
    def rows(cls) -> Iterator[Target]:
        """Yield the rows in the order of their definition. An attribute holds one, or a tuple of them."""
        attributes = {name: value for table in reversed(cls.__mro__) for name, value in vars(table).items()}
        for value in attributes.values():
            yield from (row for row in (value if isinstance(value, tuple) else [value]) if isinstance(row, Target))
