"""Run functions of ours in each train actor, after the script's own `--custom-megatron-init-path`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Collection, Mapping
from typing import Any

from megatron_rollout.patches import Original, wrapper_of
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, load_function

_RUN = f"{__name__}.run_init_hooks"


def add_init_hook(args: Namespace, path: str) -> None:
    """Make each train actor call the function at `path` with its options, once, before it builds the model.

    Call this in the driver. The hooks run in the order of these calls, so the patches of the last one are outermost.
    """
    settings = Settings(args)
    if (script_path := view(args).custom_megatron_init_path) != _RUN:
        settings.given_megatron_init_path = script_path
        args.custom_megatron_init_path = _RUN
    settings.init_hooks = tuple(dict.fromkeys((*settings.init_hooks, path)))


def run_init_hooks(args: Namespace) -> None:
    """Run the script's own `--custom-megatron-init-path` function, and then the hooks that `add_init_hook` registered."""
    settings = Settings(args)
    for path in filter(None, (settings.given_megatron_init_path, *settings.init_hooks)):
        load_function(path)(args)


def add_worker_variables(variables: Mapping[str, str], **fields: object) -> None:
    """Add variables and other `fields` to the runtime environment of all of Ray's workers. Call this before Ray connects."""

    @wrapper_of("ray", "init")
    def init(original: Original, *arguments: object, runtime_env: Any = None, **options: object) -> object:
        """Reach the workers that call no hook of ours."""
        environment: dict[str, Any] = dict(runtime_env or {}, **fields)
        environment["env_vars"] = {**environment.get("env_vars", {}), **variables}
        return original(*arguments, runtime_env=environment, **options)


def expose_to_patches(actor_class: type, names: Collection[str]) -> None:
    """Make patches of these methods of `actor_class` take effect in an actor that Ray has already created.

    Ray instantiates a subclass with its own copy of every method. Without that copy, a method still works in remote calls.
    """
    subclass: type
    for subclass in type.__subclasses__(actor_class):
        if "__ray_actor_class__" in vars(subclass):
            for name in vars(subclass).keys() & names:
                delattr(subclass, name)
        expose_to_patches(subclass, names)
