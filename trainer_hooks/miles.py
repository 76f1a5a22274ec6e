"""Run a Miles training script with Megatron rollouts, trainer cells or both. See docs/run.md.

python -m trainer_hooks.miles train.py --rollout-backend megatron …
"""

from __future__ import annotations

import importlib
import shlex
import sys
from argparse import Namespace
from typing import Any

from trainer_hooks.frameworks.launcher.usage import answer

if __name__ == "__main__" and answer("miles", sys.argv[1:]):  # The imports below take seconds.
    sys.exit()

from megatron_rollout.patches import Original, patched, wrapper_of
from trainer_hooks.frameworks.launcher.launch import Framework, launch, submit_by_shell
from trainer_hooks.frameworks.miles.lora_options import warn_about_per_token_loss
from trainer_hooks.frameworks.miles.lora_start import use_loaded_adapter
from trainer_hooks.frameworks.miles.options import check_trainer_cells, problems, read
from trainer_hooks.frameworks.releases.miles_version import (
    has_command_backends,
    has_rollout_manager,
    is_v0_2,
    refuse_unsupported,
)
from trainer_hooks.frameworks.releases.needs import Layout
from trainer_hooks.frameworks.servers.drafts import log_acceptance
from trainer_hooks.frameworks.servers.router import extend_retries

#: Release v0.1.0 of radixark/miles.
TESTED = "78527b9102b3"


def use_servers(args: Namespace) -> None:
    """Make Miles start Megatron servers. Raise ImportError or PatchError for an unsupported version."""
    extend_retries(args)
    use_loaded_adapter(args)
    log_acceptance(args)
    importlib.import_module("trainer_hooks.frameworks.miles.servers").use_servers()


def use_trainer_cells(args: Namespace) -> None:
    """Make Miles train in cells. Raise ConfigError for unsupported options."""
    check_trainer_cells(args)
    warn_about_per_token_loss(args)
    extend_retries(args)
    use_loaded_adapter(args)
    importlib.import_module("trainer_hooks.frameworks.miles.cells").use_trainer_cells(args)


def submit(options: str) -> None:
    """Make Miles' launch scripts submit this launcher, with `options` appended."""
    refuse_unsupported()
    if has_command_backends():
        return _submit_by_backend(options)
    from miles.utils.external_utils import command_utils

    submit_by_shell(command_utils, "exec_command_cpu", "miles", options)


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
    refuse_unsupported()
    if is_v0_2():
        return "trainer_hooks.frameworks.miles.v0_2"
    return None if has_rollout_manager() else "trainer_hooks.frameworks.miles.v0_1_1"


FRAMEWORK = Framework(
    name="miles",
    arguments="miles.utils.arguments",
    use_servers=use_servers,
    problems=problems,
    submit=submit,
    cells="trainer_hooks.miles",
    tested=TESTED,
    read=read,
    other_version=_other_version,
    layout=lambda: Layout.MILES_0_1,
    tested_release="Miles v0.1.0",
)

if __name__ == "__main__":
    launch(FRAMEWORK, sys.argv[1:])
