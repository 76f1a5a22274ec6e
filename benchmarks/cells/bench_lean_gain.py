"""Compare the saving that a run with --lean-steps reports with the one measured against the same run without it.

    SLIME_ENVIRONMENT/bin/python -m benchmarks.cells.bench_lean_gain [--rollouts N] [--output FILE]

Three runs of slime's `train.py`, each with one cell on the CPU, take turns on the same rollouts, in which half of the groups
have equal rewards. Each saves a checkpoint and then pauses before every complete rollout, as after a slow save.

    reported_over_measured: The reported seconds over the difference between the runs' `perf/train_time`, from rollout 3 on.
    idle_saved_share: The seconds that a run which omits nothing reports, as a fraction of its `perf/train_time`.

Here, that timer counts the actor's CPU time, because other load on the machine can move the wall clock's first figure
by more than a third. The other keys of --output are kept.
"""

from __future__ import annotations

import argparse
import functools
import json
import random
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from environment import use_testbed

use_testbed()

from benchmarks.result_file import commit, machine, update_json
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.report.run_report import rollout_rows
from trainer_hooks.samples.zero_advantages import LEAN, SAVED_TIME

SHAPE = dict(layers=2, hidden=256, heads=4, kv_heads=4, head_dim=64, ffn=1024)
#: The further options of each run, in the order of their turns. An entropy loss needs every sample.
RUNS = {"complete": "--use-kl-loss", "lean": f"--use-kl-loss {LEAN}", "idle": f"--entropy-coef 0.01 {LEAN}"}
GROUPS, ANSWERS = 4, 4
_SLOW_SAVE_S, _TURN_S = 2.0, 600.0
_TIMES = "train_times.txt"


def take_turn(args: argparse.Namespace, rollout_id: int, source: object, evaluation: bool = False) -> list[list[Any]]:
    """The rollout function. It returns once the run before this one has trained, which then asks for its next rollout."""
    from slime.utils.types import Sample

    run, names = Path(args.output_dir), list(RUNS)
    (run / f"asked-{rollout_id}").touch()
    turn = names.index(run.name)
    before, awaited = run.with_name(names[turn - 1]), rollout_id + (turn > 0)
    if not wait_until(lambda: (before / f"asked-{awaited}").exists() or (before / "ended").exists(), _TURN_S, 0.05):
        raise TimeoutError(f"the run {before.name} has not reached rollout {awaited} within {_TURN_S:g} s")
    time.sleep(_SLOW_SAVE_S * (rollout_id % 10 == 0))
    rng, groups = random.Random(rollout_id), []
    for group in range(GROUPS):
        groups.append([])
        for answer in range(ANSWERS):
            length = rng.randint(40, 120)
            sample = Sample(index=(rollout_id * GROUPS + group) * ANSWERS + answer, group_index=group)
            sample.tokens = [rng.randrange(3, 38) for _ in range(20 + length)]
            sample.response_length, sample.rollout_log_probs = length, [-3.6] * length
            sample.reward, sample.status = float(group % 2 or answer == 0), Sample.Status.COMPLETED
            groups[-1].append(sample)
    return groups


def spec(args: argparse.Namespace, *rest: Any) -> Any:
    """Return the testbed's layers. This runs in the train actor, where an init hook would keep every pass."""
    from tests.chaos.testbed import layers

    _count_cpu_time(Path(args.output_dir, _TIMES))
    return layers.spec(args, *rest)


@functools.cache
def _count_cpu_time(path: Path) -> None:
    """Make slime's timer `train` count CPU time, and append its values to `path`."""
    from slime.backends.megatron_utils.actor import Timer

    began: dict[str, float] = {}

    @wrapper_of(Timer, "start")
    def start(original: Original, timer: object, name: str) -> None:
        """Other processes on the cores must not change the time."""
        began[name] = time.process_time()
        original(timer, name)

    @wrapper_of(Timer, "add")
    def add(original: Original, timer: object, name: str, seconds: float) -> None:
        """Other processes on the cores must not change the time."""
        if name == "train":
            seconds = time.process_time() - began[name]
            with path.open("a") as file:
                print(seconds, file=file)
        original(timer, name, seconds)


def train(scratch: Path, rollouts: int) -> None:
    """Run all `RUNS`, each in the folder of its name."""
    from framework_runs import running

    from tests.chaos.testbed.job import make_job

    job = make_job(scratch / "job", rollouts=0, **SHAPE)
    with ExitStack() as stack:
        processes = {}
        for name, more in RUNS.items():
            options = f"""{more} --num-trainer-cells 1 --output-dir {scratch / name} --num-rollout {rollouts}
                --global-batch-size {GROUPS * ANSWERS} --data-pad-size-multiplier 8 --ref-load {job}/hf --kl-loss-coef 0
                --save {scratch / name}/saved --save-interval 10 --heartbeat-misses 120
                --load-debug-rollout-data= --rollout-function-path benchmarks.cells.bench_lean_gain.take_turn
                --spec benchmarks.cells.bench_lean_gain spec"""
            processes[name] = stack.enter_context(running(job, scratch / f"{name}.log", *options.split()))
        deadline = time.monotonic() + _TURN_S + 20 * rollouts
        while None in (statuses := {name: process.poll() for name, process in processes.items()}).values():
            if any(statuses.values()) or time.monotonic() > deadline:
                break
            for name in (name for name, status in statuses.items() if status == 0):
                (scratch / name / "ended").touch()
            time.sleep(0.2)
        if set(statuses.values()) != {0}:  # `running` adds the end of each log.
            raise RuntimeError(f"the runs have failed or timed out; their statuses are {statuses}")


def training_seconds(run: Path) -> list[float]:
    """Return each rollout's `perf/train_time`."""
    return [round(float(line), 3) for line in (run / _TIMES).read_text().splitlines()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rollouts", type=int, default=31, help="at least 11 (default: 31)")
    parser.add_argument("--output", type=Path, help="a JSON file to update")
    given = parser.parse_args()
    if given.rollouts < 11:
        parser.error(f"--rollouts must be at least 11, got {given.rollouts}")
    with tempfile.TemporaryDirectory() as directory:
        train(Path(directory), given.rollouts)
        seconds = {name: training_seconds(Path(directory, name)) for name in RUNS}
        reported_s = {name: rollout_rows(Path(directory, name))[-1][SAVED_TIME] for name in ("lean", "idle")}
    trained_s = {name: sum(of_run[3:]) for name, of_run in seconds.items()}  # The estimate leaves out those three too.
    figures = {
        "reported_over_measured": round(reported_s["lean"] / (trained_s["complete"] - trained_s["lean"]), 3),
        "idle_saved_share": round(reported_s["idle"] / trained_s["idle"], 3),
        "rollouts": given.rollouts,
        "trained_s": {name: round(total, 2) for name, total in trained_s.items()},
        "reported_s": {name: round(total, 2) for name, total in reported_s.items()},
    }
    print(json.dumps(figures))
    if given.output:
        update_json(given.output, figures | {"machine": machine(), "commit": commit(), "seconds": seconds})


if __name__ == "__main__":
    main()
