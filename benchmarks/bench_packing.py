"""Deprecated name of bench_training.py, which compares packed and padded training."""

import runpy
import warnings

if __name__ == "__main__":
    warnings.warn("bench_packing.py is now bench_training.py", DeprecationWarning, stacklevel=1)
    runpy.run_module("bench_training", run_name="__main__", alter_sys=True)
