"""Ask about this environment's framework as the launcher does, without starting a job."""

import contextlib
import functools
import importlib
import io
import logging
import sys
import tempfile
import traceback
from typing import NamedTuple

from megatron_rollout.config.flags import ConfigError
from tests.chaos.testbed.no_gpu import FRAMEWORK
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.launcher.step_gate import gate_omissions
from trainer_hooks.frameworks.options.lean_steps import use_lean_steps
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.seam.adapter import installed_adapter, use_adapter


@functools.cache
def installed():
    return Installed(use_adapter(installed_adapter(FRAMEWORK)))


class Start(NamedTuple):
    """What the launcher makes of a command line: its refusal or traceback, its messages, and the switches that result."""

    error: str
    messages: str
    options: dict


def start(argv):
    """Take a command line through the launcher's parsing and patches. Call this in a process of its own."""
    sys.argv, error, options = ["train.py", *argv], "", {}
    with tempfile.TemporaryFile("w+") as messages:  # Megatron needs a stderr with a file descriptor.
        logging.getLogger("trainer_hooks").addHandler(logging.StreamHandler(messages))
        try:
            with contextlib.redirect_stderr(messages), contextlib.redirect_stdout(io.StringIO()):
                install(installed_adapter(FRAMEWORK))
                options = vars(importlib.import_module(f"{FRAMEWORK}.utils.arguments").parse_args())
        except ConfigError as refusal:
            error = str(refusal)
        except BaseException:  # argparse exits.
            error = traceback.format_exc()
        messages.seek(0)
        return Start(
            error, messages.read(), {name: value for name, value in options.items() if isinstance(value, bool)}
        )


def use_omissions(args):
    """Apply --lean-steps and --skip-zero-advantages, if the launcher would in this tree."""
    if gate_omissions(installed(), args):
        use_lean_steps(args)
