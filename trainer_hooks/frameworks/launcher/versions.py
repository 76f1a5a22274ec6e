"""Warn if the launcher and its servers have different versions of the plugin. Such a pair may work, but is not tested."""

import contextlib
import functools
import logging
import subprocess
from argparse import Namespace

from megatron_rollout import __version__
from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)


@functools.cache  # A node has many servers.
def compare_version(place: str, version: str) -> None:
    """Warn if `place` has another version than this process."""
    if version != __version__:
        remedy = "If a server refuses a flag or a request, this is the likely cause. Run install.py again on every node"
        logger.warning("The launcher has megatron-rollout %s, but %s has %s. %s.", __version__, place, version, remedy)


def ask_python(python: str, code: str, *arguments: str) -> list[str]:
    """Run `code` in the servers' environment on this node. Return the words that it prints, or none if it fails."""
    command = [python, "-E", "-P", "-c", code, *arguments]
    with contextlib.suppress(OSError, subprocess.SubprocessError):  # It may exist only on the servers' nodes.
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=True).stdout.split()
    return []


def check_version(args: Namespace) -> None:
    """Examine `--rollout-python` on this node before any server starts, since an older one may refuse its flags."""
    python = option(args, "rollout_python")
    if python and (words := ask_python(python, "from megatron_rollout import __version__; print(__version__)")):
        compare_version(f"--rollout-python {python}", words[-1])
