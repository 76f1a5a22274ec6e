"""PPO with both roles in trainer cells, in Miles' own script on a real Ray cluster."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, forks

from tests.chaos.slime import DISTANCE, MOVED
from tests.chaos.testbed.job import options
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

#: A cell of each role dies and is healed. Then all cells of the critic die, and the run restarts.
FAULTS = ("after_step:SIGKILL:critic:1@0", "before_vote:SIGKILL:trainer:0@1")
FAULTS += ("before_vote:SIGKILL:critic:0@2", "before_vote:SIGKILL:critic:1@2")


def train(job, output, environment, gpus, *more):
    """Run PPO on the synthetic samples. Both roles save after each rollout."""
    import miles

    script = Path(next(iter(miles.__path__))).with_name("train.py")
    ppo = f"""--advantage-estimator ppo --critic-lr 2e-3 --disable-rollout-global-dataset
        --save {output}/actor --critic-save {output}/critic --save-interval 1"""
    command = [sys.executable, "-m", "trainer_hooks.miles", script, *options(job, *ppo.split(), *more, gpus=gpus)]
    output.mkdir()
    with (output / "log").open("w") as log:
        run = subprocess.run(command, env=environment, stdout=log, stderr=log, timeout=LIMIT_S)
    assert run.returncode == 0, (output / "log").read_text()[-4000:]


def saved(directory, rollout):
    """Return the model's weights in a checkpoint as one vector."""
    from torch.distributed import checkpoint

    reader = checkpoint.FileSystemReader(directory / f"iter_{rollout:07d}")
    entries = reader.read_metadata().state_dict_metadata
    names = sorted(name for name in entries if name.endswith(("weight", "bias")) and not name.startswith("optimizer"))
    tensors = {name: torch.empty(entries[name].size) for name in names}
    checkpoint.load(tensors, storage_reader=reader)
    return torch.cat([tensor.flatten() for tensor in tensors.values()])


@pytest.mark.slow
@pytest.mark.only("miles-v0.1.0")
@pytest.mark.timeout(2 * LIMIT_S)
def test_both_roles_heal_and_resume_to_the_weights_of_miles_alone(dense, tmp_path, monkeypatch):
    for name, value in forks().variables.items():
        monkeypatch.setenv(name, value)
    in_cells = ["--num-trainer-cells", "2", "--no-warm-spares", "--output-dir", tmp_path]
    in_cells += [word for fault in FAULTS for word in ("--inject-fault", fault)]
    with local_nodes(gpus=2) as nodes:
        train(dense, tmp_path / "cells", nodes.environment, 2, *in_cells)
        train(dense, tmp_path / "alone", nodes.environment, 1)
    events = read_events(tmp_path / "events.jsonl")
    assert audit(events).problems == []
    assert {event["role"] for event in events if event.kind == "heal" and event["source"] is not None} == {
        "actor",
        "critic",
    }
    assert [event["lost_rollouts"] for event in events if event.kind == "restored"] == [[2]]
    for role in ("actor", "critic"):
        alone = saved(tmp_path / "alone" / role, 2)
        assert (alone - saved(tmp_path / "alone" / role, 0)).abs().max() > MOVED, "the role trains"
        assert (alone - saved(tmp_path / "cells" / role, 2)).abs().max() < DISTANCE
