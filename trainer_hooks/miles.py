"""Run a Miles training script with Megatron rollouts, trainer cells or both. See docs/miles.md.

python -m trainer_hooks.miles train.py --rollout-backend megatron …
"""

from __future__ import annotations

import importlib
import shlex
import sys
from argparse import Namespace
from types import SimpleNamespace
from typing import Any

from megatron_rollout.patches import Original, patch, patched, wrapper_of
from trainer_hooks.frameworks.launcher.launch import Framework, launch, submit_by_shell
from trainer_hooks.frameworks.miles.lora_options import warn_about_per_token_loss
from trainer_hooks.frameworks.miles.lora_start import use_loaded_adapter
from trainer_hooks.frameworks.miles.options import check_trainer_cells, problems, read, use_launch_command
from trainer_hooks.frameworks.miles.worker_manager.auth import authorize_workers
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.releases.miles_version import (
    has_command_backends,
    has_rollout_manager,
    is_package,
    is_v0_1_1,
    is_v0_2,
)
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.servers.router import extend_retries

#: The tested development commit: the head of pull request 2542 of radixark/miles.
TESTED = "688cf82b942b"
#: Release v0.1.0, the package miles-rl, and a merge commit with the same files as `TESTED`.
ALSO_TESTED = ("78527b9102b3", "miles 0.0.2", "14aca060a193")
#: The modules that the development version runs as commands, and our replacements.
_PROXIES = {
    "miles.router.router": "trainer_hooks.frameworks.miles.router",
    "miles.rollout.session.server": "trainer_hooks.frameworks.miles.sessions",
}


def use_servers(args: Namespace) -> None:
    """Make Miles start Megatron servers. Raise ImportError or PatchError for an unsupported version."""
    extend_retries(args)
    use_loaded_adapter(args)
    if has_rollout_manager():
        log_acceptance(args)
        importlib.import_module("trainer_hooks.frameworks.miles.rollout_manager.servers").use_servers()
    else:
        _use_servers_as_workers(args)
        authorize_workers(args)
        if args.use_fault_tolerance:
            importlib.import_module("trainer_hooks.frameworks.miles.worker_manager.spares").use_spares(args)


def _use_servers_as_workers(args: Namespace) -> None:
    # Miles' workers would notice only much later that this is missing.
    importlib.import_module("miles.backends.megatron_utils.update_weight.update_weight_from_distributed")
    from miles.ray.specs import inference, train

    use_launch_command(args)
    controller = "trainer_hooks.frameworks.miles.worker_manager.controller.Controller"
    actor = "trainer_hooks.frameworks.miles.worker_manager.weights.Actor"
    patch(inference, "INFERENCE_CONTROLLER_WORKER_CLASS", controller, reason="Find dead servers around weight updates.")
    patch(train._TRAINER_ACTOR_CLASSES, "megatron", actor, reason="Survive a server's death in a weight update.")

    def join(words: list[str]) -> str:
        return shlex.join(_PROXIES.get(word, word) for word in words)

    patch(inference, "shlex", SimpleNamespace(join=join), reason="Miles' router and session server survive a server.")


def use_trainer_cells(args: Namespace) -> None:
    """Make the installed version of Miles train in cells. Raise ConfigError for unsupported options."""
    check_trainer_cells(args)
    warn_about_per_token_loss(args)
    extend_retries(args)
    use_loaded_adapter(args)
    if is_package():
        adapter = "rollout_manager.pypi"
    elif has_rollout_manager():
        adapter = "rollout_manager.v0_1"
    else:
        adapter = "worker_manager.cells"
        if not wants_megatron(args):
            controller = "trainer_hooks.frameworks.miles.worker_manager.controller.WatchingController"
            reason = "Find SGLang servers that are dead or stopped."
            patch("miles.ray.specs.inference", "INFERENCE_CONTROLLER_WORKER_CLASS", controller, reason=reason)
    importlib.import_module(f"trainer_hooks.frameworks.miles.{adapter}").use_trainer_cells(args)


def submit(options: str) -> None:
    """Make Miles' launch scripts submit this launcher, with `options` appended."""
    if has_command_backends():
        return _submit_by_backend(options)
    from miles.utils.external_utils import command_utils

    submit_by_shell(command_utils, "exec_command" if is_package() else "exec_command_cpu", "miles", options)


def _submit_by_backend(options: str) -> None:
    from miles.utils.external_utils.command_utils.base_backend import BaseCommandBackend
    from miles.utils.external_utils.command_utils.ray_backend import backend as on_ray

    @wrapper_of(BaseCommandBackend, "execute_train")
    def execute_train(original: Original, backend: object, train_args: str, *given: object, **named: object) -> None:
        """Append the plugin's options."""
        original(backend, f"{train_args} {options}", *given, **named)

    @wrapper_of(on_ray.RayCommandBackend, "_execute_train_inner")
    def submit_launcher(original: Original, backend: object, *, request: Any, **named: object) -> None:
        """Make launch scripts submit the launcher."""
        model = on_ray.shell_safe_model_args
        script = f"trainer_hooks.miles {shlex.quote(request.train_script)}"
        with patched(
            on_ray,
            "shell_safe_model_args",
            lambda kind: f"{script} {model(kind)}",
            reason="Miles quotes the script as one word, so the launcher's name goes before the model options.",
        ):
            original(backend, request=request.model_copy(update={"train_script": "-m"}), **named)


def _other_version() -> str | None:
    if is_v0_2():
        return "trainer_hooks.frameworks.miles.v0_2"
    return "trainer_hooks.frameworks.miles.v0_1_1" if is_v0_1_1() else None


def _layout() -> Layout:
    if is_package():
        return Layout.MILES_RL
    return Layout.MILES_0_1 if has_rollout_manager() else Layout.MILES_DEVELOPMENT


FRAMEWORK = Framework(
    name="miles",
    arguments="miles.utils.arguments",
    use_servers=use_servers,
    problems=problems,
    submit=submit,
    cells="trainer_hooks.miles",
    tested=TESTED,
    read=read,
    also_tested=ALSO_TESTED,
    other_version=_other_version,
    layout=_layout,
    tested_release="Miles v0.1.0",
)

if __name__ == "__main__":
    launch(FRAMEWORK, sys.argv[1:])
