"""Teach SmolLM2-135M-Instruct addition with PPO: a Megatron value model, packed sequences and context parallelism.

    uv run python docs/recipes/sums_ppo.py [OPTION ...]

A sample has 12 tokens, as in "So 47 + 38 -> 85", so that two CPU cores can train both models. Results go to
runs/sums-ppo. Any options are passed to the trainer and override the recipe's.
"""

from __future__ import annotations

import itertools
import random
from pathlib import Path

from sums import HELD_OUT, train, write

OUTPUT = Path("runs/sums-ppo")
# Each prompt gets one response, so the critic is the only baseline. The two ranks of a cell generate as two stages.
LEARNS = """
--advantage-estimator ppo --normalize-advantages --label-key label --custom-rm-path sums.right
--num-trainer-cells 1 --context-parallel-size 2 --use-distributed-optimizer
--qkv-format thd --use-dynamic-batch-size --max-tokens-per-gpu 192
--colocate --rollout-pipeline-model-parallel-size 2 --rollout-max-response-len 3 --rollout-max-context-len 16
--num-rollout 8 --rollout-batch-size 64 --n-samples-per-prompt 1 --global-batch-size 32
--lr 1.5e-5 --critic-lr 5e-5 --lr-decay-style linear
"""


def write_sums() -> dict[str, Path]:
    """Write sums of two numbers from 10 to 49. A held-out pair of numbers is not trained in either order."""
    draw = random.Random(1)
    pairs = list(itertools.combinations_with_replacement(range(10, 50), 2))
    draw.shuffle(pairs)
    sums = [("So {} + {} ->".format(*draw.sample(pair, 2)), str(sum(pair))) for pair in pairs]
    return write(OUTPUT, sums[:HELD_OUT], sums[HELD_OUT:])


if __name__ == "__main__":
    train(OUTPUT, LEARNS, write_sums())
