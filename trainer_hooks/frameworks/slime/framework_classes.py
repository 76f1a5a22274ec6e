"""Put our classes and our launcher in the place of slime's."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.patches import Original, patch, wrapper_of
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.cells.supervision.hardware import near_driver
from trainer_hooks.frameworks.launcher.usage import SUBMIT
from trainer_hooks.frameworks.seam.targets import Target
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def submit_by_shell(target: Target, options: str) -> None:
    """Patch the function that a launch script uses for `ray job submit`, so that the job runs our launcher.

    `options` go before the job's script.
    """

    @target.wrapper()
    def exec_command(original: Original, command: str, *given: object, **named: object) -> Any:
        """Make launch scripts submit our launcher."""
        if SUBMIT in command:
            job, python, script = command.partition(" -- python3 ")
            if not python:
                raise ConfigError(
                    [
                        "the plugin cannot add its launcher to the job, because slime's `ray job submit` does not "
                        "run `python3 SCRIPT`; use a version that docs/compatibility.md lists"
                    ]
                )
            command = f"{job}{python}-m trainer_hooks.slime {options} {script}"
        return original(command, *given, **named)


def replace_everywhere(owner: ModuleType, name: str, replacement: object) -> None:
    """Replace an attribute of `owner`, also in the framework's modules and the script that have already imported it."""
    original = getattr(owner, name)
    packages = owner.__name__.partition(".")[0], "__main__"
    for path, module in list(sys.modules.items()):
        if module is owner or path.partition(".")[0] in packages:
            for alias, value in list(getattr(module, "__dict__", {}).items()):
                if value is original:
                    patch(module, alias, replacement, reason="A module may have imported a replaced name.")


def derive_actor(target: Target, derive: Callable[[type], type]) -> None:
    """Replace a Ray actor class, also in its importers, with the subclass that `derive` returns."""
    upstream = target.get().__ray_actor_class__
    derived = derive(upstream)
    derived.__name__ = derived.__qualname__ = upstream.__name__
    replace_everywhere(target.owner, target.name, ray.remote(derived))


def prepare_actor(target: Target, prepare: Callable[[], None]) -> None:
    """Make the processes of a Ray actor class call `prepare` before its constructor. Call this in the driver."""

    def derive(base: type) -> type:
        class Prepared(base):
            def __init__(self, *given: object, **named: object) -> None:
                prepare()
                super().__init__(*given, **named)

        return Prepared

    derive_actor(target, derive)


def replace_engine(engine: type) -> None:
    """Make this process start `engine` in place of slime's `SGLangEngine`."""
    replace_everywhere(importlib.import_module(SlimeTargets.init_engine.module), "SGLangEngine", engine)


def tie_to_driver(manager: Any) -> None:
    """Make the rollout manager start on the driver's node and exit with the driver.

    A manager that outlived a restart of the driver would skip prompts.
    """

    @wrapper_of(manager, "options")
    def tied(original: Original, **given: object) -> object:
        """End the manager with the driver, and not with a worker node."""
        options = {name: given[name] for name in given.keys() - {"lifetime", "name", "namespace", "get_if_exists"}}
        return original(**{"scheduling_strategy": near_driver(), **options})
