"""The options that this framework's parser leaves in `args` are those that tests/fast/frameworks/test_rules.py relies on.

With WRITE_OPTIONS=1, the test records them instead.
"""

import os
import sys

from conftest import HERE
from framework_modules import framework_module
from names import TESTED

from tests.chaos.testbed.job import options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.frameworks.options.args import add_launcher_arguments


def test_the_recorded_options_exist(dense, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", *options(dense, *live_options(dense), generates=True)])
    found = vars(framework_module("utils.arguments").parse_args(add_launcher_arguments))
    path = HERE / f"stored/options_{TESTED[FRAMEWORK]}.txt"
    if os.environ.get("WRITE_OPTIONS"):
        path.write_text("\n".join(sorted(found)) + "\n")
    assert set(path.read_text().split()) - found.keys() == set()
