"""PPO in the built-in trainer learns on one GPU, and takes the same steps with TP, SP, PP and CP.

Only the run on one GPU goes on until it has learned. Where ranks share a GPU, each collective waits for the GPU to switch
between their processes, so the 800 steps of a whole run would take many minutes.
"""

import pytest
from job_support import DEADLINE_S, learned, run

#: One cell trains the policy and generates, and one is the critic. The KV cache is freed and allocated in every rollout.
PPO = "--advantage-estimator ppo --colocate --num-trainer-cells 1 --fp32 --rollout-kv-cache-gb 0.1"
ONE_GPU = "--num-gpus-per-actor 0.5"
SHORT = "--warmup-steps 10 --num-rollout 3 --num-steps-per-rollout 2"
COMPARED = ("train/grad_norm", "train/critic-grad_norm", "train/critic-value_loss", "rollout/response_length")

pytestmark = pytest.mark.timeout(2 * DEADLINE_S)


def rollouts_of(metrics):
    return [row for row in metrics if "rollout/reward" in row]


@pytest.mark.real_gpu("speed", "learning takes too many steps")
def test_ppo_learns(tmp_path):
    metrics = run(tmp_path, *f"{PPO} {ONE_GPU}".split())
    assert learned(metrics)
    explained = [row["rollout/explained_variance"] for row in rollouts_of(metrics)]
    assert sum(explained[-5:]) / 5 > 0.3


@pytest.fixture(scope="module")
def one_rank(tmp_path_factory):
    return rollouts_of(run(tmp_path_factory.mktemp("one-rank"), *f"{PPO} {SHORT} {ONE_GPU}".split()))


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param(
            "--tensor-model-parallel-size 2 --sequence-parallel --use-dynamic-batch-size --max-tokens-per-gpu 512",
            marks=pytest.mark.gpus(4),
            id="TP2+SP, dynamic batches",
        ),
        pytest.param(
            "--pipeline-model-parallel-size 2 --context-parallel-size 2 --rollout-tensor-model-parallel-size 2",
            marks=pytest.mark.gpus(8),
            id="PP2·CP2, packed",
        ),
    ],
)
def test_a_parallel_layout_takes_the_steps_of_one_rank(tmp_path, one_rank, layout):
    rollouts = rollouts_of(run(tmp_path, *f"{PPO} {SHORT} {layout}".split()))
    assert len(rollouts) == 3
    for found, expected in zip(rollouts, one_rank, strict=True):
        assert found["train/train_rollout_logprob_abs_diff"] < 1e-3
        for name in COMPARED:
            assert expected[name] > 0
            assert found[name] == pytest.approx(expected[name], rel=0.02), name
