"""NeMo RL's GRPO set-up and loop call `MegatronGeneration`. Needs $NEMO_RL_PYTHON, and $NEMO_RL: a checkout of 7ea279abf."""

import json
import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def results(python_of, checkpoint, tmp_path_factory):
    assert "NEMO_RL" in os.environ, "set NEMO_RL to a checkout of NVIDIA-NeMo/RL"
    output = tmp_path_factory.mktemp("nemo_rl")
    root = Path(__file__).parents[2]
    paths = os.pathsep.join([str(root / "plugins"), str(root), os.environ["NEMO_RL"]])
    variables = {"PYTHONPATH": paths, "RAY_ENABLE_AUTO_CONNECT": "0", "HF_HUB_OFFLINE": "1"}
    script = Path(__file__).with_name("nemo_rl_grpo.py")
    command = [python_of("NEMO_RL_PYTHON"), script, os.environ["NEMO_RL"], checkpoint, output]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=800)
    found = json.loads((output / "results.json").read_text())
    print(json.dumps(found))
    return found


def test_the_configuration_of_every_recipe_is_accepted(results):
    recipes = results["recipes"]
    assert len(recipes) == 9
    assert recipes["grpo-llama3.2-1b-instruct-2n8g-megatron_generation-noncolocated"] == [1, 8]
    assert recipes["grpo-nanov3-30BA3B-4n4g-megatron_sync_colocated"] == [8, 2]
    assert recipes["grpo-nanov3-30BA3B-4n4g-megatron_colocated_reshard"] == [4, 4]


@pytest.mark.parametrize(("placement", "cells"), [("dedicated", 2), ("colocated", 1)])
def test_each_step_trains_on_samples_of_the_current_weights(results, placement, cells):
    run = results[placement]
    assert [step["samples"] for step in run["steps"]] == [8, 8, 8]
    assert max(step["longest"] for step in run["steps"]) == 24, "an episode has reached the context length"
    for step in run["steps"]:
        assert step["tokens"] > 16 and step["difference"] < 1e-4 and step["difference_to_next_weights"] > 1e-2
    assert len(set(run["urls"])) == cells and run["batch"] == "BatchedDataDict"


def test_addresses_are_reserved_in_its_cluster(results):
    assert len(set(results["dedicated"]["reserved"])) == 2
