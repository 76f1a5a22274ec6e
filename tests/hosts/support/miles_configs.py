"""Parse a command line of Miles in the test's own process. It must ask for nothing that patches Miles' workers."""

import sys

import pytest
from framework_modules import framework_module

from tests.chaos.testbed.job import options
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.launcher.launch import install
from trainer_hooks.frameworks.seam.adapter import installed_adapter


def configuration(job, more):
    """Return the frozen configuration that the launcher gives to Miles' script."""
    parser = framework_module("utils.arguments")
    script = "train_async.py" if "--fully-async" in more else "train.py"
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sys, "argv", [script, *options(job, *live_options(job), *more.split(), generates=True)])
        patched.setattr(parser, "parse_args", parser.parse_args)
        install(installed_adapter("miles"))
        return parser.parse_args()
