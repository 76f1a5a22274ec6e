"""Runs that release 0.8.0 has written with slime v0.3.1 (see write_stored_run.py) continue in today's train.py."""

import tarfile

import pytest
import torch
from experiment import Experiment
from framework_runs import LIMIT_S, forks
from stored_framework_runs import ASYNC_IN_CELLS, ASYNC_WITHOUT_CELLS, STORED, WITHOUT_DATASET

from tests.chaos.testbed.job import ANSWERS, PROMPTS
from tests.chaos.testbed.nodes import local_nodes
from tests.chaos.testbed.train_host import WORDS
from trainer_hooks.audit import audit
from trainer_hooks.frameworks.checkpoints.directories import position_file
from trainer_hooks.runs.folders import tracked

pytestmark = [pytest.mark.only("slime-v0.4.0"), pytest.mark.timeout(2 * LIMIT_S)]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """Return a function that makes the `Experiment` of a stored run. Each has the checkpoint of rollout 1."""
    root = tmp_path_factory.mktemp("stored")
    with tarfile.open(STORED / "942d9ab8-slime-0.3-runs.tar.xz") as tar:
        tar.extractall(root, filter="data")
    with pytest.MonkeyPatch.context() as patches:
        for variable, value in forks().variables.items():
            patches.setenv(variable, value)
        with local_nodes(gpus=2) as nodes:
            yield lambda name, options: Experiment(root / "job", root / name, nodes.environment, options)


def drawn_groups(run, rollout):
    return torch.load(position_file(run.saves, rollout), weights_only=False)["sample_group_index"]


def check_resumed(run, last_rollout):
    assert [event["rollout_id"] for event in run.events("loaded")][-1] == 1
    assert tracked(run.saves) == last_rollout and audit(run.events()).problems == []


def test_train_async_with_removed_options_continues_with_the_next_prompts(stored):
    """It had --keep-old-actor, --update-weights-interval and --profile-target, and had trained rollout 2 too."""
    run = stored("in-cells", ASYNC_IN_CELLS)
    run.launch(f"--save-debug-rollout-data {run.folder}/{{rollout_id}}.pt")
    check_resumed(run, 3)
    dumps = (torch.load(run.folder / f"{rollout}.pt", weights_only=False) for rollout in (2, 3))
    samples = sorted((sample["index"], sample["prompt"]) for dump in dumps for sample in dump["samples"])
    indices = range(2 * PROMPTS * ANSWERS, 4 * PROMPTS * ANSWERS)
    assert samples == [(index, WORDS[index // ANSWERS % len(WORDS)]) for index in indices]


def test_train_async_without_cells_gets_back_the_prompts_that_it_had_drawn_ahead(stored):
    """The rollout function fails unless it draws its own rollout's samples."""
    run = stored("without-cells", ASYNC_WITHOUT_CELLS)
    assert drawn_groups(run, 1) == 3 * PROMPTS
    before = position_file(run.saves, 1).read_bytes()
    with run.launched("", diff=f"--load {run.saves} --save {run.saves}"):
        pass
    position = torch.load(position_file(run.saves, 3), weights_only=False)
    assert position["epoch_id"] * len(WORDS) + position["sample_offset"] == drawn_groups(run, 3) == 4 * PROMPTS
    assert tracked(run.saves) == 3 and position_file(run.saves, 1).read_bytes() == before


def test_a_run_that_had_no_dataset_needs_no_position(stored):
    """It had --disable-rollout-global-dataset."""
    run = stored("without-dataset", WITHOUT_DATASET)
    assert not (run.saves / "rollout").exists()
    run.launch("")
    check_resumed(run, 2)
