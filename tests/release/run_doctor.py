"""Run `megatron-rollout doctor --gpu` on a model shape with random weights.

    python tests/release/run_doctor.py SHAPE [SERVER_FLAG ...]

The last line is JSON, with the doctor's verdict and its seconds.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time


def main(shape: str, *flags: str) -> int:
    with tempfile.TemporaryDirectory() as directory:
        # Drawing the weights takes GPU memory, so it has a process of its own.
        subprocess.run([sys.executable, "-m", "benchmarks.shapes", shape, directory], check=True)
        doctor = [sys.executable, "-m", "trainer_hooks.doctor", "--gpu", "--hf-checkpoint", f"{directory}/{shape}"]
        began = time.monotonic()
        done = subprocess.run([*doctor, *flags], stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    verdict = done.stdout.strip("`\n").rpartition("\n")[2]
    print(json.dumps({"verdict": verdict, "seconds": round(time.monotonic() - began)}))
    return done.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[1:] and not sys.argv[1].startswith("-") else __doc__)
