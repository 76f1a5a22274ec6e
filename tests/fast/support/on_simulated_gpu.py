"""Start processes on the simulated GPU from a test that itself runs on the CPU."""

import os
import sys
from pathlib import Path

from dist_utils import RankPool

DIRECTORY = Path(__file__).parents[2] / "simulated_gpu"


def environment(capability=90, *, dry=False):
    """Return the variables that give a new Python process the simulated GPU. If `dry`, it computes only shapes."""
    paths = [str(DIRECTORY), *filter(None, [os.environ.get("PYTHONPATH")])]
    return dict(SIMULATED_CUDA=str(capability), SIMULATED_CUDA_DRY=str(int(dry)), PYTHONPATH=os.pathsep.join(paths))


def run_ranks(function, world, *args, capability=90, dry=False, timeout=280):
    """Run `function(rank, world, *args)` on new ranks, each with a simulated GPU, and return their results."""
    with RankPool(world, timeout=timeout, env=environment(capability, dry=dry)) as pool:
        pool.run(_install)
        return pool.run(function, *args)


def _install(rank, world):
    sys.path.insert(0, str(DIRECTORY))
    from simulated_cuda.install import install

    install()
