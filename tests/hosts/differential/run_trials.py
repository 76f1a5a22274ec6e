"""Run differential trials with a framework's Python, and append one line of JSON for each to a file.

ENV/bin/python tests/hosts/differential/run_trials.py RESULTS.jsonl SEED... [--keep DIRECTORY]
"""

import argparse
import json
import sys
import tempfile
import time
import traceback
from pathlib import Path


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("results", type=Path)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--keep", type=Path, help="a new directory for the trials' logs and checkpoints")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="begin no trial after this time")
    args = parser.parse_args()
    deadline = time.monotonic() + args.seconds
    sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
    from environment import use_testbed, use_transformer_engine

    use_testbed()
    use_transformer_engine()
    from tests.chaos.testbed.no_gpu import FRAMEWORK  # isort: skip

    from comparison import compare
    from drawn_options import draw
    from trial_runs import Job

    with tempfile.TemporaryDirectory() as temporary:
        root = args.keep or Path(temporary)
        root.mkdir(exist_ok=True)
        for seed in args.seeds:
            began = time.monotonic()
            if began > deadline:
                break
            trial = draw(seed)
            result = {"framework": FRAMEWORK, "seed": seed, "choices": trial.choices}
            try:
                found = compare(Job.make(trial, root, root / str(seed), seed))
                result |= {"differences": found.differences, "closest": found.closest}
            except Exception as error:
                traceback.print_exc()
                result |= {"differences": [f"{type(error).__name__}: {error}"], "closest": (0.0, "")}
            with args.results.open("a") as file:
                print(json.dumps(result | {"seconds": time.monotonic() - began}), file=file)


if __name__ == "__main__":
    main()
