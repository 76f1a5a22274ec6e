"""Every example script that saves keeps the checkpoints and exports with cells that it keeps without.

The options are those that the script submits, and the framework says when it saves. `saving_runs.py` stands in for the
trainer, and `test_kept_checkpoints.py` compares that with real runs.
"""

import argparse
import os
import re
import socket
import tempfile
from pathlib import Path
from unittest import mock

import pytest
import ray
from framework_modules import framework_module
from scripts import alone, starts, submitted
from test_kept_checkpoints import saving_runs  # noqa: F401

pytestmark = pytest.mark.only("slime")

CHECKOUT = Path(framework_module("utils").__path__[0]).parents[1]


def options_of(path, words):
    """Return the options of a script's saves, or None if it does not save or submits no job here."""
    with tempfile.TemporaryDirectory() as directory, open(os.devnull, "w") as nothing:
        for stream in (1, 2):
            os.dup2(nothing.fileno(), stream)
        ray.init = socket.create_connection = mock.Mock(side_effect=RuntimeError("a script may not connect"))
        try:
            command = submitted(path, words, CHECKOUT, Path(directory))
        except (Exception, SystemExit):  # The table of scripts lists these.
            return None
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name in ("save-interval", "save-retain-interval", "num-rollout", "num-epoch"):
        parser.add_argument(f"--{name}", type=int)
    parser.add_argument("--save-hf", type=lambda path: "hf")
    parser.add_argument("--async-save", action="store_true")
    parser.add_argument("--advantage-estimator", dest="use_critic", type=lambda name: name == "ppo", default=False)
    found = vars(parser.parse_known_args(command)[0])
    return found if found["save_interval"] else None


def shortened(options):
    """Let a long run end between two saves after three of them. Intervals of over 25 rollouts shrink in proportion."""
    interval = options["save_interval"]
    short = min(interval, 25)
    retain = options["save_retain_interval"] and options["save_retain_interval"] // interval * short
    rollouts = min(options["num_rollout"] or 10**9, 3 * (retain or short) + 2)
    epochs = None if options["num_rollout"] else min(options["num_epoch"] or 1, 3)
    rollouts -= rollouts % (epochs or 1)
    return options | dict(save_interval=short, save_retain_interval=retain, num_rollout=rollouts, num_epoch=epochs)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_every_script_keeps_its_checkpoints(tmp_path, saving_runs):  # noqa: F811
    framework_module("utils.external_utils.command_utils")
    found = {path: alone(options_of, path, words) for path, words in starts(CHECKOUT)}
    saving = {path: options for path, options in found.items() if options}
    unread = [path.name for path in found.keys() - saving.keys() if re.search("--save-interval", path.read_text())]
    kinds = {tuple(shortened(options).items()): path for path, options in saving.items()}
    print(f"{len(saving)} of {len(found)} scripts save, in {len(kinds)} ways. Not read: {sorted(unread)}")
    assert len(saving) > 3 * len(unread)
    is_due = framework_module("utils.misc").should_run_periodic_action
    for number, (items, path) in enumerate(kinds.items()):
        options = dict(items)
        for name, rollouts in (("whole", options["num_rollout"]), ("stopped", options["num_rollout"] - 1)):
            root = tmp_path / f"{number}-{name}"
            without, cells = saving_runs.leftovers(root / "plain", rollouts, is_due, **options)
            assert cells == without, path
            _, (kept, exports) = saving_runs.leftovers(root, rollouts, is_due, **options, recovery_save_interval=1)
            newest = {rollouts - 1, *[rollouts - 2] * options["async_save"]}
            assert exports == without[1], path
            assert all(set(one) <= set(kept[role]) <= {*one, *newest} for role, one in without[0].items()), path
