"""Check that the servers' interpreter can run the engine, and has this release. An older one keeps its faults."""

import contextlib
import functools
import importlib
import logging
import os
import subprocess
import sys
from argparse import Namespace

from megatron_rollout import __version__
from megatron_rollout.config.flags import ConfigError, raise_if
from trainer_hooks.frameworks.seam.option_view import view

logger = logging.getLogger(__name__)

_TIMEOUT_S = 300


@functools.cache  # A node has many servers.
def compare_version(place: str, version: str) -> None:
    """Raise ConfigError if the environment or server that `place` names has another release than this process.

    Another build of the same release gets a warning, because a checkout that is edited during a run changes its build.
    """
    remedy = "Run install.py again on every node"
    problem = f"The launcher has megatron-rollout {__version__}, but {place} has {version}. {remedy}"
    if version.split(".")[:3] != __version__.split(".")[:3]:
        raise ConfigError([problem])
    if version != __version__:
        logger.warning("%s.", problem)


def _run_python(python: str, code: str, *arguments: str) -> list[str]:
    # As for a server, the framework's paths are removed, and those that a wrapper of the interpreter sets still apply.
    variables = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    command = [python, "-P", "-c", code, *arguments]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=_TIMEOUT_S, check=True)
    return done.stdout.split()


def _cause(error: OSError | subprocess.SubprocessError) -> str:
    """Return in one line why an interpreter has failed."""
    output = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else ""
    return str(output.rpartition("\n")[2] or getattr(error, "strerror", None) or error)


def ask_python(python: str, code: str, *arguments: str) -> list[str]:
    """Run `code` in the servers' environment on this node. Return the words that it prints, or none if it fails."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):  # It may exist only on the servers' nodes.
        return _run_python(python, code, *arguments)
    return []


def interpreter_problems(python: str | None) -> list[str]:
    """Return an error message if --rollout-python names a directory, which cannot be right on any node."""
    if python and os.path.isdir(python):
        return [f"--rollout-python {python} is a directory; give its interpreter, {os.path.join(python, 'bin/python')}"]
    return []


def import_engine() -> None:
    """Import what a server imports. This patches torch and megatron-core, so call it in a process of its own."""
    from megatron_rollout.runtime import device

    device.setup_process()
    for name in ("engine.engine", "http.app", "rank.rollout_rank", "serve.cli"):
        importlib.import_module(f"megatron_rollout.{name}")


@functools.cache
def engine_import_error() -> str:
    """Return why a server that inherits this interpreter and its PYTHONPATH cannot start, or "". It takes seconds.

    Version numbers cannot answer that, because the frameworks' Megatron is a checkout without a reliable one.
    """
    command = [sys.executable, "-c", f"from {__name__} import import_engine; import_engine()"]
    try:
        subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=True)
    except subprocess.SubprocessError as error:
        return _cause(error)
    return ""


def check_interpreter(args: Namespace) -> None:
    """Raise ConfigError if the servers that this run starts could not work in their interpreter."""
    if view(args).rollout_python:
        check_version(args)
    elif not view(args).rollout_external and (cause := engine_import_error()):
        problem = f"--rollout-backend megatron: the job's Python, {sys.executable}, cannot import the engine ({cause})"
        remedy = "On every node, run `python3 install.py DIR`, and add --rollout-python DIR/bin/python"
        raise ConfigError([f"{problem}. {remedy}"])


def check_version(args: Namespace) -> None:
    """Run `--rollout-python` on this node before any server starts, and compare its version of the plugin.

    An interpreter that fails here gets only a warning, because the servers may run on other nodes.

    Raises:
        ConfigError: The option names a directory, or an environment with another release.
    """
    if not (python := view(args).rollout_python):
        return
    raise_if(interpreter_problems(python))
    try:
        words = _run_python(python, "from megatron_rollout import __version__; print(__version__)")
    except (OSError, subprocess.SubprocessError) as error:
        logger.warning(
            "--rollout-python %s does not work on this node (%s), so no server can start here. On every node with "
            "servers, run `python3 install.py DIR`, and give --rollout-python DIR/bin/python.",
            python,
            _cause(error),
        )
        return
    if words:
        compare_version(f"--rollout-python {python}", words[-1])
