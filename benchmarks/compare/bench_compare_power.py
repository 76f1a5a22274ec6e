"""How often `megatron-rollout compare` names a winner, in a simulation of its default rounds and its verdict.

    python -m benchmarks.compare.bench_compare_power [--trials N] [--seed S] [--output FILE]

Each rollout's time has 3 % of noise. Each start of an engine has noise of its own, which all its rollouts share, and the
rollouts of a round differ in length. `winner_share_at_1_1` is the lowest share of right winners with up to 2 % of noise
between starts. `winner_share_of_equal_engines` is the highest share of winners with up to 20 %.

`false_vetoes` is the highest share of right replays that are refused as not the recorded load, over the kinds of runs in
`simulated_run.py`, which wait for up to 80 % of their time. The exit status is 1 if the first figure is below 0.9, the
second above 0.05 or the third above 0.02. The last line is JSON.

An engine that is 1.1 times as fast wins in 99 % of trials with 1 % of noise between starts. With three more variants, equal
engines get a winner in 5.1 %. Without waits, at least 99 % of the replays with half or twice the load are refused. With
waits, that falls to as few as 22 % of the doubled loads, and without slime's traces to none of the halved ones.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
from pathlib import Path
from typing import Any

from benchmarks import RESULTS
from benchmarks.compare.simulated_run import ROLLOUT_NOISE, Run, is_refused
from benchmarks.result_file import commit, write_json
from trainer_hooks.compare.budget import ROLLOUTS_PER_START, ROUNDS
from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.engines import MEGATRON, SGLANG, Engine
from trainer_hooks.compare.rounds import Round, times_of
from trainer_hooks.compare.verdict import choose_winner

_START_NOISES = (0.0, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2)
_USUAL_START_NOISE = 0.02
_MOST_WAITING = 0.8
RUNS = [Run(*kind) for kind in itertools.product(("none", "tools", "judge"), (False, True), (1, 4))]


def winner_share(
    rng: random.Random,
    trials: int,
    ratio: float,
    start_noise: float,
    *,
    rounds: int = ROUNDS,
    rollouts: int = ROLLOUTS_PER_START,
    variants: int = 0,
) -> float:
    """Return the share of trials in which an engine that is `ratio` times as fast wins. At 1, any winner counts."""
    engines = [Engine(SGLANG, SGLANG), *(Engine(f"{MEGATRON} {number}", MEGATRON) for number in range(1 + variants))]

    def turn(engine: Engine, lengths: list[float]) -> list[Replay]:
        pace = rng.lognormvariate(0, start_noise) * (ratio if engine.kind == SGLANG else 1.0)
        return [Replay(seconds=pace * length * rng.lognormvariate(0, ROLLOUT_NOISE)) for length in lengths]

    def one_round() -> Round:
        lengths = [rng.lognormvariate(0, 0.1) for _ in range(rollouts)]
        return Round(1, {engine.name: turn(engine, lengths) for engine in engines})

    winners = (choose_winner(engines, times_of([one_round() for _ in range(rounds)])).winner for _ in range(trials))
    return sum(winner is not None and (ratio == 1 or winner.kind == MEGATRON) for winner in winners) / trials


def refused_share(rng: random.Random, trials: int, run: Run, load: float = 1.0) -> float:
    return sum(is_refused(rng, run, _MOST_WAITING, load) for _ in range(trials)) / trials


def vetoes(trials: int, seed: int) -> dict[str, Any]:
    rng = random.Random(seed)
    names = {run: f"waits={run.waits} traces={run.has_traces} nodes={run.nodes}" for run in RUNS}
    shares = {
        key: {name: refused_share(rng, trials, run, load) for run, name in names.items()}
        for key, load in (("right_load_refused", 1.0), ("half_load_refused", 0.5), ("twice_the_load_refused", 2.0))
    }
    return {"false_vetoes": max(shares["right_load_refused"].values()), **shares, "veto_trials": trials}


def measure(trials: int, seed: int) -> dict[str, Any]:
    rng = random.Random(seed)
    faster = {noise: winner_share(rng, trials, 1.1, noise) for noise in _START_NOISES}
    equal = {noise: winner_share(rng, trials, 1.0, noise) for noise in _START_NOISES}
    usual = rng, trials, 1.1, _USUAL_START_NOISE
    return {
        "winner_share_at_1_1": min(share for noise, share in faster.items() if noise <= _USUAL_START_NOISE),
        "winner_share_of_equal_engines": max(equal.values()),
        "at_1_1_by_start_noise": faster,
        "equal_by_start_noise": equal,
        "at_1_1_with_one_rollout_per_start": winner_share(*usual, rollouts=1),
        "at_1_1_with_three_rounds_of_one_rollout": winner_share(*usual, rounds=3, rollouts=1),
        "equal_with_three_variants_by_start_noise": {
            noise: winner_share(rng, trials, 1.0, noise, variants=3) for noise in (_USUAL_START_NOISE, 0.2)
        },
        **vetoes(max(1, trials // 20), seed),
        "rounds": ROUNDS,
        "rollouts_per_start": ROLLOUTS_PER_START,
        "rollout_noise": ROLLOUT_NOISE,
        "trials": trials,
        "seed": seed,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=4000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=RESULTS / "compare-power.json")
    args = parser.parse_args()
    result = measure(args.trials, args.seed)
    write_json(args.output, result | {"commit": commit()})
    print(json.dumps(result))
    decides_well = result["winner_share_at_1_1"] >= 0.9 and result["winner_share_of_equal_engines"] <= 0.05
    return int(not decides_well or result["false_vetoes"] > 0.02)


if __name__ == "__main__":
    sys.exit(main())
