"""Check the servers' interpreter, and warn if it has another version of the plugin. Such a pair is not tested."""

import contextlib
import functools
import logging
import os
import subprocess
from argparse import Namespace

from megatron_rollout import __version__
from megatron_rollout.config.flags import raise_if
from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)


@functools.cache  # A node has many servers.
def compare_version(place: str, version: str) -> None:
    """Warn if the environment or server that `place` names has another version of the plugin than this process."""
    if version != __version__:
        remedy = "If a server refuses a flag or a request, this is the likely cause. Run install.py again on every node"
        logger.warning("The launcher has megatron-rollout %s, but %s has %s. %s.", __version__, place, version, remedy)


def _run_python(python: str, code: str, *arguments: str) -> list[str]:
    command = [python, "-E", "-P", "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=True).stdout.split()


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


def check_version(args: Namespace) -> None:
    """Run `--rollout-python` on this node before any server starts, and compare its version of the plugin.

    An interpreter that fails here gets only a warning, because the servers may run on other nodes.

    Raises:
        ConfigError: The option names a directory.
    """
    if not (python := option(args, "rollout_python")):
        return
    raise_if(interpreter_problems(python))
    try:
        words = _run_python(python, "from megatron_rollout import __version__; print(__version__)")
    except (OSError, subprocess.SubprocessError) as error:
        output = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else ""
        cause = output.rpartition("\n")[2] or getattr(error, "strerror", None) or error
        logger.warning(
            "--rollout-python %s does not work on this node (%s), so no server can start here. On every node with "
            "servers, run `python3 install.py DIR`, and give --rollout-python DIR/bin/python.",
            python,
            cause,
        )
        return
    if words:
        compare_version(f"--rollout-python {python}", words[-1])
