"""Run the tests and benchmarks that need a GPU. `--help` describes it, and tests/release/run_gpu.py has the steps."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    runner = Path(__file__).resolve().parents[1] / "tests/release/run_gpu.py"
    os.execv(sys.executable, [sys.executable, str(runner), *sys.argv[1:]])
