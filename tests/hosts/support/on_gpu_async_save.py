"""Train during an asynchronous save with the CPU-offloaded optimizer of slime's large scripts, and reload it.

    ENV/bin/python tests/hosts/support/on_gpu_async_save.py OUT

This needs one GPU. The optimizer cannot step on a CPU, and the frameworks' trainers do not start on the simulated GPU. The
exit status is 0 if the reloaded optimizer equals a copy that was taken at the save. The second line reports what Megatron's
own writer makes of that save.
"""

import json
import multiprocessing
import sys
from pathlib import Path

from environment import use_testbed

use_testbed()

from slow_writes import differing, reloaded, save_while_training  # noqa: E402

from tests.chaos.testbed.job import make_job  # noqa: E402
from trainer_hooks.cells.ranks.snapshot import CheckpointDamaged  # noqa: E402

OPTIONS = ["--optimizer-cpu-offload", "--overlap-cpu-optimizer-d2h-h2d", "--use-precision-aware-optimizer"]
OPTIONS += ["--distributed-backend", "nccl"]


def changed(job, directory, isolated):
    """Return the tensors that differ after the load, or why it was refused."""
    directory.mkdir()
    at_save = save_while_training(job, directory, *OPTIONS, shares=False, isolated=isolated)
    try:
        return differing(at_save, reloaded(job, directory, *OPTIONS))
    except CheckpointDamaged as error:
        return [str(error)]


def main():
    out = Path(sys.argv[1])
    job = make_job(out / "job")
    spawn = multiprocessing.get_context("spawn")
    multiprocessing.get_context = lambda method=None: (
        spawn
    )  # A forked rank cannot use CUDA. Its writer is still forked.
    ours = changed(job, out / "isolated", True)
    print(json.dumps({"changed": ours}), flush=True)
    print(json.dumps({"changed_with_megatrons_writer": changed(job, out / "plain", False)}))
    return int(bool(ours))


if __name__ == "__main__":
    sys.exit(main())
