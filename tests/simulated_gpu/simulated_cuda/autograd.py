"""Backward passes. They run in the calling thread, and so on its stream."""

import ctypes
import functools
from pathlib import Path
from types import SimpleNamespace

import torch

from simulated_cuda import native


def install():
    engine = torch.autograd.Variable._execution_engine

    def run_backward(*args, **options):
        _replace_the_driver()
        with torch.autograd.set_multithreading_enabled(False):
            return engine.run_backward(*args, **options)

    torch.autograd.Variable._execution_engine = SimpleNamespace(
        run_backward=run_backward, queue_callback=engine.queue_callback, is_checkpoint_valid=engine.is_checkpoint_valid
    )


@functools.cache
def _replace_the_driver():
    root = Path(torch.__file__).parent
    flags = f"-xc++ -std=c++20 -I{root}/include -L{root}/lib -Wl,--no-as-needed -lc10 -ltorch_cpu -lstdc++"
    source = f"// torch {torch.__version__}\n" + Path(__file__).with_suffix(".cpp").read_text()
    ctypes.CDLL(native.build(source, flags)).install()
