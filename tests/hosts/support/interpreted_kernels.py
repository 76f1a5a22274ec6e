"""Run the kernels of --true-on-policy in Triton's interpreter, in the train actors and in the servers."""

import contextlib
import os
import runpy
import tempfile
from pathlib import Path

from environment import ROOT
from framework_runs import PLAIN_PYTHON

from tests.chaos.random_trials import _SERVER_MODULES
from tests.chaos.testbed import forks
from tests.chaos.testbed.fork_servers import fork_servers

SUPPORT = ROOT / "tests/fast/support"
SITE = """
from tests.chaos.testbed.forks import hand_over
hand_over()
from true_on_policy import use_interpreter
use_interpreter()
import os
from megatron_rollout.config.engine import EngineConfig
for_device = EngineConfig.for_device
dtype = lambda: {"dtype": "bfloat16"} if os.environ.get("TESTBED_BFLOAT16") else {}
EngineConfig.for_device = lambda kind, **given: for_device(kind, **given | dtype())
"""


def use_interpreter():
    """Call this in a train actor."""
    runpy.run_path(str(SUPPORT / "true_on_policy.py"))["use_interpreter"]()


@contextlib.contextmanager
def servers_python(*more_modules):
    """Yield a Python for the servers, whose fork server has set up the interpreter, and has imported `more_modules`."""
    with tempfile.TemporaryDirectory(prefix="interpreted") as directory:
        Path(directory, "sitecustomize.py").write_text(SITE)
        paths = os.pathsep.join(map(str, (directory, SUPPORT, ROOT / "plugins", ROOT)))
        with fork_servers({PLAIN_PYTHON: [*_SERVER_MODULES, *more_modules]}, {"PYTHONPATH": paths}) as servers:
            python, variables = Path(directory, "python"), f"PYTHONPATH={paths} {forks.VARIABLE}={servers.directory}"
            python.write_text(f'#!/bin/sh\nexport {variables}\nexec {PLAIN_PYTHON} "$@"\n')
            python.chmod(0o755)
            yield python
