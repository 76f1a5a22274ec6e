"""Compare the plugin with the framework alone, in whichever tree of the framework comes first on PYTHONPATH.

    python tests/hosts/support/tree_cases.py CASES.json

The file maps each case's name to the framework's options and to ours. With two cells, one is killed in the second of four
rollouts. With the engine, a whole job checks its logprobs against the trainer's. The last output line has each case's
result: {"refused": the launcher's message}, {"failed": the error}, or {"difference": ..., "omits": ...}. The difference
is the largest of any weight. In a Miles without cells or with a worker manager, it is the largest relative one of a
step's gradient norm.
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

from tests.chaos.testbed.no_gpu import FRAMEWORK  # noqa: E402  # isort: skip

import launched  # noqa: E402
from framework_runs import LIMIT_S, running  # noqa: E402
from installed_framework import installed, start, use_omissions  # noqa: E402
from scripts import alone  # noqa: E402

from tests.chaos.testbed.job import ANSWERS, NO_PROMPTS, PROMPTS, make_job, options  # noqa: E402
from tests.chaos.testbed.train_host import live_options  # noqa: E402
from trainer_hooks.audit import audit  # noqa: E402
from trainer_hooks.events.log import read_events  # noqa: E402
from trainer_hooks.frameworks.options.args import add_launcher_arguments  # noqa: E402
from trainer_hooks.frameworks.rank.step_lines import STEPS_FOLDER  # noqa: E402

ROLLOUTS = 4
KILL = "before_vote:SIGKILL:trainer:1@1"
#: Only these trees' train actors can run outside Ray.
HAS_HARNESS = FRAMEWORK == "slime" or installed().adapter.release == "Miles v0.1.0"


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


def seeded_start(job):
    """Older trees of slime need megatron-bridge for a Hugging Face checkpoint, so all start from seeded weights."""
    return f"--load {job}/iter_0000000 --ref-load {job}/iter_0000000" * (FRAMEWORK == "slime")


def stock_options(job, more):
    reference = "--use-kl-loss --kl-loss-coef 0 --kl-loss-type low_var_kl"
    return f"--global-batch-size 16 {reference} --num-rollout {ROLLOUTS} {seeded_start(job)} {more}".split()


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


def in_a_job(job, theirs, ours):
    """Return the gradient norms of a whole job."""
    directory = Path(tempfile.mkdtemp(dir=job))
    kill = f"--inject-fault {KILL}" * (cells_in(ours) > 1)
    unused = f"--rollout-num-gpus 1 {NO_PROMPTS}"  # Miles wants both also for recorded samples.
    words = stock_options(job, f"{theirs} {ours} {kill} {unused} --scratch-dir {directory}/run")
    with running(job, directory / "log", *words) as run:
        assert run.wait(LIMIT_S) == 0, (directory / "log").read_text()[-3000:]
    logged = "".join(file.read_text() for file in directory.glob(f"run/{STEPS_FOLDER}/*"))
    steps = re.findall(r"step (\d+): \{.*'train/grad_norm': ([\d.e-]+)", logged)
    assert len(dict(steps)) == ROLLOUTS, steps
    return [float(norm) for _, norm in sorted(dict(steps).items())]


@functools.cache
def framework_alone(job, theirs):
    return (in_harness if HAS_HARNESS else in_a_job)(job, theirs, "")


def difference(job, theirs, ours):
    if "--rollout-backend megatron" in ours:
        directory = Path(tempfile.mkdtemp(dir=job))
        return launched.train(directory, f"{theirs} {ours} --rollout-num-gpus 1 {seeded_start(directory / 'job')}", 2)
    expected = framework_alone(job, theirs)
    if not HAS_HARNESS:
        return max(abs(norm / right - 1) for norm, right in zip(in_a_job(job, theirs, ours), expected, strict=True))
    from worlds import distance

    return max(distance(expected[0], weights) for weights in in_harness(job, theirs, ours))


def result_of(job, theirs, ours):
    generates = "--rollout-backend megatron" in ours
    words = (
        *live_options(job) * generates,
        *stock_options(job, f"{theirs} {ours} --output-dir {tempfile.mkdtemp(dir=job)}"),
    )
    started = alone(start, options(job, *words, gpus=max(1, cells_in(ours)), generates=generates))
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
    if HAS_HARNESS:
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
