"""Megatron pickles a run's options into each checkpoint of slime or Miles. Earlier releases put our classes among them."""

import base64
import json
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.frameworks.batches.cell_data import CellPlace

#: By release, the pickle of a namespace with that release's `trainer_cell`.
PICKLES = json.loads((Path(__file__).parent / "stored_runs/checkpoint_options.json").read_text())


@pytest.mark.parametrize("release", PICKLES)
def test_the_options_of_an_earlier_checkpoint_still_load(release):
    """Megatron's tools load a checkpoint in a process that has imported nothing of the plugin."""
    reload = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    stored = base64.b64decode(PICKLES[release])
    place = pickle.loads(subprocess.check_output([sys.executable, "-c", reload], input=stored, timeout=60)).trainer_cell
    assert (place.index, place.over_nccl) == (1, False) and place.timeouts.heartbeat_s > 0


def test_the_options_now_have_the_same_attributes_without_our_classes():
    place = CellPlace(1, CellTimeouts(start_s=7), False).plain()
    assert (place.index, place.is_replacement, place.timeouts.start_s) == (1, False, 7)
    assert b"trainer_hooks" not in pickle.dumps(place)
