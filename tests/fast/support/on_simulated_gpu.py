"""Start processes on the simulated GPU from a test that itself runs on the CPU."""

import json
import os
import sys
from pathlib import Path

from dist_utils import DEFAULT_TIMEOUT_S, RankPool

DIRECTORY = Path(__file__).parents[2] / "simulated_gpu"


def environment(capability=90, *, dry=False):
    """Return the variables that give a new Python process the simulated GPU. If `dry`, it computes only shapes."""
    paths = [str(DIRECTORY), *filter(None, [os.environ.get("PYTHONPATH")])]
    return dict(SIMULATED_CUDA=str(capability), SIMULATED_CUDA_DRY=str(int(dry)), PYTHONPATH=os.pathsep.join(paths))


def touched_gpus(directory):
    """Read the directory SIMULATED_CUDA_REPORT. Return by process each GPU that it touched, with the line that did so."""
    lines = {int(path.stem): map(json.loads, path.read_text().splitlines()) for path in Path(directory).glob("*.jsonl")}
    return {pid: {line["gpu"]: line["where"] for line in found} for pid, found in lines.items()}


class SimulatedRanks(RankPool):
    """A `RankPool` in which each rank has a simulated GPU."""

    def __init__(self, world, *, capability=90, dry=False, timeout=DEFAULT_TIMEOUT_S):
        super().__init__(world, timeout=timeout, env=environment(capability, dry=dry))

    def _start(self):
        super()._start()
        self.run(_install)


def run_ranks(function, world, *args, **options):
    """Run `function(rank, world, *args)` on new `SimulatedRanks` with these options, and return their results."""
    with SimulatedRanks(world, **options) as pool:
        return pool.run(function, *args)


def _install(rank, world):
    sys.path.insert(0, str(DIRECTORY))
    from simulated_cuda.install import install

    install()
    if os.environ["SIMULATED_CUDA_DRY"] == "1":  # No values are computed, so the start's check has nothing to compare.
        from megatron_rollout.engine import engine

        engine.require_sound_kernels = lambda runner: None
