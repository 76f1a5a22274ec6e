"""Measure the host's share of the workload `short` on a CPU, from the first request to the last reply.

    python -m benchmarks.server.bench_burst [--before CHECKOUT ...] [--rounds 7] [--output FILE]

`burst_server.py` is a server whose model computes nothing. One runs for this source and one for each of --before, and they
take turns. The figures are medians of processor milliseconds, for 256 and 512 requests:

| Part | Work | On a GPU |
| --- | --- | --- |
| `requests` | The HTTP thread reads and checks the requests. | It overlaps with the first prefills. |
| `first_steps` | The step loop admits them. | It overlaps with the prefills. |
| `decode_steps` | All steps in between | Each overlaps with the step before. |
| `last_steps`, `replies` | The step loop ends the samples, and the HTTP thread answers. | The GPU is idle. |
| `client` | The client, in its own process | Mostly beside the server |

`host_ms` is the sum of the server's parts, and `exposed_ms` that of `last_steps` and `replies`. Launches are left out.
`tail_ms` is the time on the clock from the last step to the last reply, which needs quiet cores.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import commit, machine, write_json
from benchmarks.server.rollout_workloads import WORKLOADS, measure
from benchmarks.shapes import SHAPES
from trainer_hooks.compare.client import Client

_PARTS = "requests", "first_steps", "decode_steps", "last_steps", "replies"
_FIGURES = "host_ms", "exposed_ms", "tail_ms"


class BurstServer:
    """A `burst_server.py` that has started on the source in `checkout`."""

    def __init__(self, process: subprocess.Popen[str], checkout: Path) -> None:
        self._process = process
        started = self._read()
        if not Path(started["source"]).is_relative_to(checkout):
            raise RuntimeError(f"the server imported {started['source']}, which is not in {checkout}")
        self._url = f"http://127.0.0.1:{started['port']}"

    def _read(self) -> dict[str, Any]:
        return json.loads(self._process.stdout.readline())

    async def burst(self, requests: int, seed: str) -> dict[str, float]:
        """Run the workload with so many requests, and return the seconds of each part."""
        work, began = replace(WORKLOADS["short"], prompts=requests), time.process_time()
        async with Client(self._url) as http:
            await measure(http, work, vocab=SHAPES["qwen3-4b"]["vocab_size"], seed=seed, scale=1.0, limit_s=300)
            client, ended_at = time.process_time() - began, time.monotonic()
        print(file=self._process.stdin, flush=True)
        parts = self._read()
        return parts | {"client": client, "tail_ms": ended_at - parts["last_step_at"]}


@contextlib.contextmanager
def started(checkout: Path) -> Iterator[BurstServer]:
    variables = os.environ | {"PYTHONPATH": str(checkout / "plugins"), "TOKENIZERS_PARALLELISM": "false"}
    command = [sys.executable, "-m", "benchmarks.server.burst_server"]
    pipes: dict[str, Any] = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with subprocess.Popen(command, cwd=ROOT, env=variables, **pipes) as process:
        try:
            yield BurstServer(process, checkout)
        finally:
            process.kill()


def _medians(runs: list[dict[str, float]]) -> dict[str, int]:
    for run in runs:
        run |= {"host_ms": sum(run[part] for part in _PARTS), "exposed_ms": run["last_steps"] + run["replies"]}
    return {part: round(1e3 * median(run[part] for run in runs)) for part in (*_PARTS, "client", *_FIGURES)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--before", type=Path, nargs="+", default=[], help="checkouts, each in a folder named for its commit"
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--output", type=Path, default=RESULTS / "burst-cpu.json")
    args = parser.parse_args()
    checkouts = {"now": ROOT} | {path.name: path.resolve() for path in args.before}
    runs: dict[int, dict[str, list[dict[str, float]]]] = {256: defaultdict(list), 512: defaultdict(list)}
    with contextlib.ExitStack() as stack:
        servers = {name: stack.enter_context(started(checkout)) for name, checkout in checkouts.items()}
        for number in range(-1, args.rounds):  # The first round warms up.
            for requests, found in runs.items():
                for name, server in servers.items():
                    seconds = asyncio.run(server.burst(requests, f"{number} {requests}"))
                    found[name] += [seconds] * (number >= 0)
    parts = {requests: {name: _medians(own) for name, own in found.items()} for requests, found in runs.items()}
    result = {figure: parts[256]["now"][figure] for figure in _FIGURES}
    result |= {"parts": parts, "rounds": args.rounds, "commit": commit(), "machine": machine()}
    write_json(args.output, result)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
