"""Time the launcher's checks of a framework's source: the needs of every feature, and the digests of the training step.

    python -m benchmarks.bench_start_checks PACKAGE ...

Each PACKAGE is the folder `slime` of a tested slime, or `miles` of Miles v0.1.0. `added_start_seconds` is the longest time.
A run checks only what its options use, so this is an upper bound.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

from benchmarks.result_file import commit, machine, write_json
from trainer_hooks.frameworks.releases.installed import Installed
from trainer_hooks.frameworks.releases.needs import Feature, Layout
from trainer_hooks.frameworks.releases.source import Source

LAYOUTS = {"slime": Layout.SLIME, "miles": Layout.MILES_0_1}


def seconds_of(package: Path) -> float:
    began = time.perf_counter()
    installed = Installed(package.name, "", LAYOUTS[package.name], Source(package))
    installed.require(*Feature)
    assert not installed.unread_files, f"the training step of {package} is unknown"
    return round(time.perf_counter() - began, 3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("packages", nargs="+", type=Path, metavar="PACKAGE")
    parser.add_argument("--output", type=Path, help="write the JSON object to this file too")
    options = parser.parse_args()
    seconds = {package.name: seconds_of(package) for package in options.packages}
    figures = {
        "added_start_seconds": max(seconds.values()),
        "seconds": seconds,
        "machine": machine(),
        "commit": commit(),
    }
    if options.output:
        write_json(options.output, figures)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
