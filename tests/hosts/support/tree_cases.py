"""Compare the plugin with slime alone, in whichever tree of slime comes first on PYTHONPATH.

    python tests/hosts/support/tree_cases.py CASES.json

The file maps each case's name to the framework's options and to ours. With two cells, one is killed in the second of four
rollouts. The last output line has each case's result: {"refused": the launcher's message}, {"failed": the error}, or
{"difference": ..., "omits": ...}. The difference is the largest of any weight.
"""

import contextlib
import functools
import io
import json
import random
import re
import sys
import tempfile
import traceback
from pathlib import Path

from environment import use_testbed

use_testbed()

import torch  # noqa: E402

import tests.chaos.testbed.no_gpu  # noqa: E402, F401  # isort: skip

from installed_framework import installed, start, use_omissions  # noqa: E402
from scripts import alone  # noqa: E402

from tests.chaos.testbed.job import ANSWERS, PROMPTS, make_job, options  # noqa: E402
from trainer_hooks.audit import audit  # noqa: E402
from trainer_hooks.events.log import read_events  # noqa: E402
from trainer_hooks.frameworks.options.args import add_launcher_arguments  # noqa: E402

ROLLOUTS = 4
KILL = "before_vote:SIGKILL:trainer:1@1"


def write_job(job):
    """Half of the groups have equal rewards."""
    make_job(job, rollouts=ROLLOUTS)
    for rollout in range(ROLLOUTS):
        saved, equal = torch.load(job / f"{rollout}.pt"), random.Random(rollout).sample(range(PROMPTS), PROMPTS // 2)
        for row, sample in enumerate(saved["samples"]):
            if row // ANSWERS in equal:
                sample["reward"] = float(row // ANSWERS % 2)
        torch.save(saved, job / f"{rollout}.pt")
    return job


def stock_options(job, more):
    reference = "--use-kl-loss --kl-loss-coef 0 --kl-loss-type low_var_kl"
    return f"--global-batch-size 16 {reference} --num-rollout {ROLLOUTS} --ref-load {job}/hf {more}".split()


def cells_in(ours):
    return int(match[1]) if (match := re.search(r"--num-trainer-cells (\d+)", ours)) else 0


def in_harness(job, theirs, ours):
    """Return the weights of each cell, or of the framework's one rank."""
    import worlds
    from cells import cells_of, rollout_data

    words = stock_options(job, f"{theirs} {ours}")
    if not (cells := cells_in(ours)):
        with worlds.Harness(job, *words, add=add_launcher_arguments) as host:
            use_omissions(host.args)
            world = host.start()
            for rollout in range(ROLLOUTS):
                worlds.call(world, "train", rollout, host.batch(rollout, dp_size=1))
            return worlds.weights(world)
    output = Path(tempfile.mkdtemp(dir=job))
    with cells_of(job, output, *words, rollouts=ROLLOUTS, cells=cells, faults=[KILL] * (cells > 1)) as (group,):
        for rollout in range(ROLLOUTS):
            group.async_train(rollout, rollout_data(group, rollout))
            group.cells.gather(wait=True)
        weights = group.call_all("weights")
    assert (problems := audit(read_events(output / "events.jsonl")).problems) == [], problems
    return weights


@functools.cache
def framework_alone(job, theirs):
    return in_harness(job, theirs, "")


def difference(job, theirs, ours):
    from worlds import distance

    (expected,) = framework_alone(job, theirs)
    return max(distance(expected, weights) for weights in in_harness(job, theirs, ours))


def result_of(job, theirs, ours):
    words = stock_options(job, f"{theirs} {ours} --output-dir {tempfile.mkdtemp(dir=job)}")
    started = alone(start, options(job, *words, gpus=max(1, cells_in(ours))))
    if started.error:
        return {"failed" if started.error.startswith("Traceback") else "refused": started.error}
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            omits = started.options["lean_steps"] or started.options["skip_zero_advantages"]
            return {"difference": difference(job, theirs, ours), "omits": omits}
    except Exception:
        log = job / "ranks.log"
        return {"failed": traceback.format_exc()[-3000:] + (log.read_text()[-2000:] if log.exists() else "")}


def main(cases):
    import forked

    from trainer_hooks.frameworks.rank.train_actor import FrameworkRank

    FrameworkRank.preload()
    forked.serve_forks_of_this_process()
    installed()  # The forks of this process share its imports.
    with tempfile.TemporaryDirectory() as directory:
        job = write_job(Path(directory, "job"))
        print("\n" + json.dumps({name: result_of(job, *case) for name, case in cases.items()}))


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text()))
