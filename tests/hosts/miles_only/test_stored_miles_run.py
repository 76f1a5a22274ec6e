"""A run that 0.7.0 has stopped goes on in the release of Miles that it had begun with."""

import tarfile

import pytest
import torch
from experiment import Experiment, weights
from framework_runs import LIMIT_S, forks
from stored_framework_runs import STOPPED_RUN, STORED

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes

pytestmark = [pytest.mark.slow, pytest.mark.only("miles-v0.1.0"), pytest.mark.timeout(LIMIT_S)]


def test_it_resumes_with_its_next_prompts_and_trains_the_weights_of_an_uninterrupted_run(tmp_path, monkeypatch):
    """The rollout function asserts the dataset position."""
    with tarfile.open(STORED / "51cce94c-miles-run.tar.xz") as tar:
        tar.extractall(tmp_path / "stored", filter="data")
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    job = make_job(tmp_path / "job", rollouts=6)
    with local_nodes(gpus=1) as nodes:
        stored, calm = (Experiment(job, tmp_path / name, nodes.environment, STOPPED_RUN) for name in ("stored", "calm"))
        stored.check_nothing_is_lost(2)
        stored.launch("")
        calm.launch("")
    stored.check_nothing_is_lost(5)
    assert stored.metrics("train/grad_norm") == calm.metrics("train/grad_norm")
    got, expected = weights(stored.saves, 5), weights(calm.saves, 5)
    assert expected and all(torch.equal(got[name], expected[name]) for name in expected)
