"""The Ray node of a module's runs of Miles, and the undisturbed runs with which all modules compare theirs."""

import pytest
from experiment import SYNTHETIC, Experiment
from framework_runs import forks

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.nodes import local_nodes

SCRIPT = "--num-rollout 6 --lr-decay-style cosine"
_saves_alone = {}


@pytest.fixture(scope="session")
def job(tmp_path_factory):
    return make_job(tmp_path_factory.mktemp("job"), rollouts=6)


@pytest.fixture(scope="module")
def nodes():
    with pytest.MonkeyPatch.context() as patch:
        for name, value in forks().variables.items():
            patch.setenv(name, value)
        with local_nodes(gpus=4) as nodes:
            yield nodes


@pytest.fixture(scope="module")
def experiment(job, nodes, tmp_path_factory):
    """Return a function that makes an `Experiment`."""

    def make(*options, gpus=1, job=job, **variables):
        folder = tmp_path_factory.mktemp("experiment")
        return Experiment(
            job, folder, nodes.environment | {"RAY_DEDUP_LOGS": "0"} | variables, " ".join((SCRIPT, *options)), gpus
        )

    return make


@pytest.fixture(scope="module")
def alone(experiment):
    """Return a function that gives the --save of Miles' own script, without the launcher."""

    def saves(*options, **variables):
        if (key := (*options, *variables.items())) not in _saves_alone:
            run = experiment(SYNTHETIC, "--debug-train-only", *options, **variables)
            del run._command[1:3]
            with run.launched("", diff=f"--save {run.saves} --save-interval 100"):
                pass
            _saves_alone[key] = run.saves
        return _saves_alone[key]

    return saves
