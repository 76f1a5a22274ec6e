"""Break the network under slime and the built-in trainer, and time each recovery.

    python tests/release/bench_network.py --only 'silent-in-update/*' 'proxy/*'

The runs are on hosts with their own addresses, which need root and nftables. They have the default limits, and take
about six minutes each. A trial passes as in `python -m tests.chaos --network`.

Only the trials that pass are added to --output, whose other trials stay. The exit status is 0 if all of this call pass
and the file's figures are within their bounds.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.result_file import commit, machine, update_json
from tests.chaos import network
from tests.chaos.network_faults import Stack, network_run
from tests.chaos.slime import Slime, SlimeChaos
from tests.chaos.testbed.hosts import NoTestNetwork, check_machine
from tests.chaos.trials import Chaos, SessionFailed, Trial

BOUNDS = {"silent_host_s": 120.0, "cut_pair_s": 600.0}
_PROXY = "proxy/colocated/network"
#: A port of the second host on which nothing listens.
_CLOSED_PORT = "http://10.209.0.2:9"
_DEADLINE_S = 1200.0

#: By trial, why it has failed or "", and its seconds.
type Outcomes = Mapping[str, tuple[str, float | None]]
#: Takes its output directory.
type Run = Callable[[Path], Outcomes]


def chaos_run(chaos: Chaos, stack: Stack, trials: Sequence[Trial], output: Path) -> Outcomes:
    return {one.trial.name: (one.why, one.seconds) for one in network.network_session(chaos, stack, trials, output)}


def proxy_run(chaos: SlimeChaos, stack: Stack, output: Path) -> Outcomes:
    """The run must work, or end with a message that names the variable."""
    program = [*network.slime_program(chaos, network.COLOCATED, output), "--num-rollout", "2"]
    stack = replace(stack, variables={**stack.variables, "http_proxy": _CLOSED_PORT})
    try:
        with network_run(stack, network.COLOCATED, program, output) as run:
            run.finish()
    except SessionFailed as error:
        print(f"{output.name}: {error}", flush=True)
        return {_PROXY: ("" if "$http_proxy" in str(error) else str(error), None)}
    return {_PROXY: ("", None)}


def planned(options: argparse.Namespace, directory: Path, held: ExitStack) -> list[Run]:
    """Return the requested runs in the order of --only."""

    def is_wanted(name: str) -> bool:
        return any(fnmatch(name, pattern) for pattern in options.only)

    @cache
    def prepared(in_slime: bool) -> tuple[Any, Stack]:
        chaos = Chaos(directory, 1, [], _DEADLINE_S)
        if in_slime:
            slime = Slime.find(options.host_root, options.host_python)
            chaos = SlimeChaos(slime, directory, 1, [], _DEADLINE_S, longest=network.LAST_ROLLOUT)
            chaos.baseline()
        return chaos, held.enter_context(network.stack_of(chaos))

    def run_in(in_slime: bool, work: Callable[..., Outcomes], *more: Any) -> Run:
        return lambda output: work(*prepared(in_slime), *more, output)

    runs = {_PROXY: run_in(True, proxy_run)} if is_wanted(_PROXY) else {}
    for in_slime in (True, False):
        wanted = [trial for trial in network.network_trials(in_slime) if is_wanted(trial.name)]
        for _, trials in network.network_sessions(wanted):
            runs[trials[0].name] = run_in(in_slime, chaos_run, trials)
    if not runs:
        raise SystemExit(f"error: no trial is named {' or '.join(options.only)}")
    return [runs[name] for name in dict.fromkeys(name for one in options.only for name in runs if fnmatch(name, one))]


def figures(trials: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the longest time until the next rollout for each kind of fault, and the deaths in a short cut."""
    seconds = {name: trial["seconds"] for name, trial in trials.items()}
    found = {
        "silent_host_s": [s for name, s in seconds.items() if name.startswith("silent")],
        "cut_pair_s": [s for name, s in seconds.items() if name.startswith("cell")],
        "deaths_in_a_cut_of_20_s": [0 for name in seconds if name.startswith("short-cut")],  # Otherwise it fails.
    }
    return {key: max(values) for key, values in found.items() if values}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=["*"], metavar="PATTERN", help="Run the trials with such names")
    parser.add_argument("--host-root", help="slime's checkout (default: $SLIME_ROOT)")
    parser.add_argument("--host-python", help="slime's interpreter (default: $SLIME_PYTHON)")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="Keep the runs' output here")
    parser.add_argument("--output", type=Path, default=network.ROOT / "benchmarks/results/network-cpu.json")
    options = parser.parse_args()
    try:
        check_machine()
    except NoTestNetwork as error:
        raise SystemExit(f"error: {error}") from None
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    failures: list[str] = []

    def stored() -> dict[str, Any]:
        return json.loads(options.output.read_text())["trials"] if options.output.exists() else {}

    with ExitStack() as held:
        directory = (options.keep or Path(held.enter_context(tempfile.TemporaryDirectory(prefix="network")))).resolve()
        for run in planned(options, directory, held):
            output = directory / time.strftime("%H%M%S")
            for name, (why, seconds) in run(output).items():
                print(f"{name}: {f'FAILED, see {output}: {why}' if why else 'passed'}", flush=True)
                if why:
                    failures.append(name)
                    continue
                trials = stored() | {name: {"seconds": seconds and round(seconds), "commit": commit()}}
                update_json(options.output, {"machine": machine(), **figures(trials), "trials": trials})
    failures += [f"{key} is {s:g}" for key, s in figures(stored()).items() if s > BOUNDS.get(key, float("inf"))]
    print(f"failed: {', '.join(failures)}" if failures else json.dumps(figures(stored())))
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
