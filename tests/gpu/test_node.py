"""The built-in trainer fills a node of eight GPUs, and each of its processes stays on its own."""

import pytest
from job_support import DEADLINE_S, run
from on_simulated_gpu import touched_gpus
from sizes import SIMULATED

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

OPTIONS = """
    --num-trainer-cells 2 --tensor-model-parallel-size 2 --num-rollout-cells 2 --rollout-tensor-model-parallel-size 2
    --warmup-steps 1 --warmup-batch-size 8 --num-rollout 3 --rollout-batch-size 4 --n-samples-per-prompt 4 --check-weights
    --rollout-kv-cache-gb 0.01 --rollout-max-requests 16 --chunked-prefill-size 64 --no-warm-spares
    --use-fault-tolerance --on-cell-failure wait --enable-fault-injection --inject-fault backward:SIGKILL:trainer:1@1
"""


@pytest.mark.gpus(8)
@pytest.mark.timeout(DEADLINE_S + 60)
def test_two_cells_and_two_servers_of_tp_2_survive_a_kill(tmp_path, gpu_reports):
    before = touched_gpus(gpu_reports)
    rollouts = [row for row in run(tmp_path / "run", *OPTIONS.split()) if "rollout/reward" in row]
    assert [row["cells/trainer"] for row in rollouts] == [2, 2, 2]
    assert max(row["train/train_rollout_logprob_abs_diff"] for row in rollouts) <= 0.05  # This allows for bfloat16.
    found = audit(read_events(tmp_path / "run" / "events.jsonl"))
    assert (found.problems, found.counts["cell_dead"], found.counts["heals"]) == ([], 1, 1)
    if SIMULATED:
        places = sorted(list(gpus) for pid, gpus in touched_gpus(gpu_reports).items() if pid not in before)
        print("the GPUs of each process:", places)
        assert len(places) == 10 and {tuple(gpus) for gpus in places} == {(gpu,) for gpu in range(8)}
