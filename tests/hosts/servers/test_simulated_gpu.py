"""slime's `train.py` trains on the CPU against servers that run their CUDA path on the simulated GPU."""

import json
from pathlib import Path

import pytest
import torch
from framework_runs import LIMIT_S, PLAIN_PYTHON, running, versions

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = pytest.mark.only("slime")

ROOT = Path(__file__).parents[3]
ROLLOUTS = 3
SERVERS_PYTHON = f"""#!/bin/sh
export PYTHONPATH={ROOT}/plugins:{ROOT} SIMULATED_CUDA_REPORT="$(dirname "$0")/gpus"
exec {ROOT}/tests/simulated_gpu/run {PLAIN_PYTHON} "$@"
"""


@pytest.mark.timeout(LIMIT_S + 60)
def test_three_rollouts_with_cuda_graphs_and_weight_updates(tmp_path):
    """The trainer has the node's first four GPUs, and two servers of TP 2 have the others."""
    (tmp_path / "gpus").mkdir()
    python = tmp_path / "python"
    python.write_text(SERVERS_PYTHON)
    python.chmod(0o755)
    log = tmp_path / "log"
    options = f"""--num-rollout {ROLLOUTS} --rollout-python {python} --output-dir {tmp_path}/run --num-trainer-cells 1
        --trainer-cell-size 4 --node-gpus 8 --rollout-num-gpus 4 --rollout-num-gpus-per-engine 2
        --lr 1e-2 --sglang-chunked-prefill-size 128 --no-warm-spares --heartbeat-misses 120
        --save-debug-rollout-data {tmp_path}/generated/{{rollout_id}}.pt
        --save-debug-train-data {tmp_path}/trained/{{rollout_id}}.pt"""
    with running(make_job(tmp_path / "job", rollouts=0), log, *options.split()) as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    assert audit(read_events(tmp_path / "run" / "events.jsonl")).problems == []
    reports = [list(map(json.loads, path.read_text().splitlines())) for path in (tmp_path / "gpus").iterdir()]
    assert sorted([line["gpu"] for line in report] for report in reports) == [[4], [5], [6], [7]], reports
    seen = set()
    for rollout in range(ROLLOUTS):
        generated = torch.load(tmp_path / "generated" / f"{rollout}.pt", weights_only=False)["samples"]
        (version,) = set.union(*map(versions, generated))
        seen.add(version)
        (path,) = (tmp_path / "trained").glob(f"{rollout}*.pt")
        trained = torch.load(path, weights_only=False)["samples"]
        apart = torch.cat([sample["log_probs"] - sample["rollout_log_probs"] for sample in trained]).abs()
        print(f"rollout {rollout}: logprobs differ by {apart.mean():.1e} on average, and by {apart.max():.1e} at most")
        assert apart.mean() > 1e-4, "only on a GPU do the servers compute in bfloat16"
        assert apart.mean() < 0.01, f"rollout {rollout} was not generated with the trainer's weights"
    assert len(seen) == ROLLOUTS
