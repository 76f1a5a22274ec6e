"""The command that starts `megatron-rollout-server` in place of SGLang, and the check of what it has started."""

from __future__ import annotations

import logging
import shlex
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import httpx

from megatron_rollout.config.engine import ENGINE_FLAGS
from megatron_rollout.config.flags import server_words
from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.serve.ignored_flags import NO_WARNINGS
from megatron_rollout.serve.speculation_flags import BY_DEFAULT
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.frameworks.security.admin_token import admin_token
from trainer_hooks.frameworks.security.auth import token_of
from trainer_hooks.frameworks.servers.interpreter import compare_version
from trainer_hooks.frameworks.servers.nccl import BACKEND_REMEDY, always_broadcasts, backend_mismatch

logger = logging.getLogger(__name__)

SERVER_MODULE = "megatron_rollout.serve"
#: With any of these options, a server may wake up without getting a full weight update, because its model is frozen or
#: it gets only an adapter.
_NEED_A_COPY = (
    "sglang_enable_weights_cpu_backup",
    "sglang_config",
    "eval_num_gpus",
    "lora_rank",
    "lora_adapter_path",
    "debug_rollout_only",
    "debug_skip_weight_update",
)


def token_variables(args: Namespace) -> dict[str, str]:
    """Return the environment variables that give a server its tokens. Every user could read them on a command line."""
    tokens = {TOKEN_VARIABLE: token_of(args), ADMIN_TOKEN_VARIABLE: admin_token()}
    return {name: token for name, token in tokens.items() if token}


def server_command(args: Namespace) -> list[str]:
    """Return the part of the server's command line before SGLang's flags: environment, interpreter and our own flags."""
    python = view(args).rollout_python
    unset = [name for name in (TOKEN_VARIABLE, ADMIN_TOKEN_VARIABLE) if name not in token_variables(args)]
    unset += ["PYTHONPATH", "PYTHONHOME"] if python else []  # They point to the framework's packages.
    command = ["env", *(word for name in unset for word in ("-u", name))]
    command += [python or sys.executable, "-m", SERVER_MODULE, "--end-with-parent", NO_WARNINGS, BY_DEFAULT]
    command += server_words(ENGINE_FLAGS, args)
    if (stages := args.rollout_pipeline_model_parallel_size) is not None:
        command += ["--rollout-pipeline-model-parallel-size", str(stages)]
    if timeout := view(args).rollout_request_timeout:
        command += ["--request-timeout", str(timeout)]
    if Settings(args).server_awaits_weights:  # The supervisor sets this.
        command += ["--await-weights"]
    return [*command, "--discard-weights-on-sleep"] if _updates_all_after_sleep(args) else command


def _updates_all_after_sleep(args: Namespace) -> bool:
    """Return whether the framework sends all weights to every server after each offload, so servers need not keep them."""
    return bool(view(args).offload_rollout) and not any(view(args)[name] for name in _NEED_A_COPY)


def replace_sglang(launch_command: Callable[..., str], command: Sequence[str], *given: object, **named: object) -> str:
    """Build the framework's shell command for an engine, with `command` in place of SGLang's launcher.

    Raises:
        ValueError: The framework does not start `sglang.launch_server`.
    """
    words = shlex.split(launch_command(*given, **named))
    if "sglang.launch_server" not in words:
        raise ValueError(
            f"--rollout-backend megatron: the framework starts no sglang.launch_server but {shlex.join(words)}"
        )
    return shlex.join([*command, *words[words.index("sglang.launch_server") + 1 :]])


def check_backend(url: str, api_key: str | None = None, args: Namespace | None = None) -> None:
    """Raise RuntimeError unless the engine at `url` is a Megatron server that can receive the trainer's weights.

    Different versions or backends of NCCL cannot connect. That is an error if the framework's options `args` broadcast
    every weight update, and otherwise a warning.
    """
    from megatron_rollout.runtime.device import nccl_backend, nccl_version  # The framework must import torch first.

    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    answer = httpx.get(f"{url}/server_info", headers=headers, timeout=30.0, trust_env=False)
    backend = answer.json().get("backend", "sglang")
    if backend != "megatron":
        raise RuntimeError(
            f"--rollout-backend megatron, but the engine at {url} is {backend}: this framework version is not supported"
        )
    check_release(url, answer.json())
    if fingerprint := answer.json().get("true_on_policy"):
        compare_in_job(f"the server at {url}", fingerprint)
    trainer = nccl_version()
    server = answer.json().get("nccl_version")
    problem, remedy = backend_mismatch(nccl_backend(), answer.json().get("nccl_backend")), BACKEND_REMEDY
    if not problem and trainer and server and trainer != server:
        problem = f"the trainer has NCCL {trainer}, the server at {url} has {server}, so weights cannot be broadcast"
        remedy = "Install the trainer's NCCL version in the environment of --rollout-python."
    if problem:
        if args is not None and always_broadcasts(args):
            raise RuntimeError(f"{problem}. {remedy}")
        if args is not None and view(args).num_trainer_cells and view(args).update_weight_transport in (None, "nccl"):
            problem += ", and the run will end if a trainer cell has to update the servers of a dead cell"
        logger.warning("%s. %s", problem, remedy)


def check_release(url: str, server_info: Mapping[str, Any]) -> None:
    """Raise ConfigError if a server's reply to /server_info shows another release of the plugin."""
    compare_version(f"a server on {httpx.URL(url).host}", server_info.get("plugin_version", "an unknown release"))
