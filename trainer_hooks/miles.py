"""Miles with Megatron rollouts. Run with the commit `TESTED`; see docs/miles.md.

python -m trainer_hooks.miles train.py --rollout-backend megatron …
"""

from __future__ import annotations

import functools
import importlib
import shlex
import sys
from typing import Any
from unittest.mock import patch

from trainer_hooks.hosts.launch import Host, launch
from trainer_hooks.hosts.miles_options import engine_command, is_typed, problems, read
from trainer_hooks.hosts.server import server_command

#: radixark/miles, 2026-08-22
TESTED = "14aca060a193"


def use_servers(args: Any) -> None:
    """The command lines that Miles starts its engines by are ours. Raises ImportError for a Miles that is neither as
    `TESTED` nor as 0.2.0."""
    command = server_command(args)
    if is_typed():
        from trainer_hooks.hosts.miles_engine import use_command

        use_command(command)
        return
    # what Miles' workers would miss much later
    importlib.import_module("miles.backends.megatron_utils.update_weight.update_weight_from_distributed")
    from miles.ray.placement_group import _RetryableWeightUpdateError  # noqa: F401
    from miles.ray.specs import inference, train

    inference.compute_engine_launch_cmd = functools.partial(
        engine_command, inference.compute_engine_launch_cmd, command
    )
    inference.INFERENCE_CONTROLLER_WORKER_CLASS = "trainer_hooks.hosts.miles_controller.Controller"
    train._TRAINER_ACTOR_CLASSES["megatron"] = "trainer_hooks.hosts.miles_weights.Actor"


def submit(options: str) -> None:
    """Miles' starters submit this launcher. On Kubernetes, where they name a script alone, Miles refuses our options."""
    from miles.utils.external_utils.command_utils.base_backend import BaseCommandBackend
    from miles.utils.external_utils.command_utils.ray_backend import backend as on_ray

    execute, execute_on_ray = BaseCommandBackend.execute_train, on_ray.RayCommandBackend._execute_train_inner

    def execute_train(backend: Any, train_args: str, *given: Any, **named: Any) -> None:
        execute(backend, f"{train_args} {options}", *given, **named)

    def submit_launcher(backend: Any, *, request: Any, **named: Any) -> None:
        """Miles submits `python3 SCRIPT MODEL_OPTIONS OPTIONS`, in which SCRIPT is one word."""
        model = on_ray.shell_safe_model_args
        script = f"trainer_hooks.miles {shlex.quote(request.train_script)}"
        with patch.object(on_ray, "shell_safe_model_args", lambda kind: f"{script} {model(kind)}"):
            execute_on_ray(backend, request=request.model_copy(update={"train_script": "-m"}), **named)

    BaseCommandBackend.execute_train = execute_train
    on_ray.RayCommandBackend._execute_train_inner = submit_launcher


HOST = Host(
    name="miles",
    arguments="miles.utils.arguments",
    use_servers=use_servers,
    problems=problems,
    submit=submit,
    cells="trainer_hooks.hosts.miles_trainer",
    tested=TESTED,
    read=read,
)

if __name__ == "__main__":
    launch(HOST, sys.argv[1:])
