"""Prepare the comparisons with SGLang, all at once: weights, compiled kernels, and the tests of kernels that have changed.

    python benchmarks/prepare_gpu.py --weights-dir DIR --logs DIR --models qwen3-4b ... [--sglang COMMAND]
                                     [--sglang-setup COMMAND] [--tests=ARGUMENTS]

Each model's weights are written, and then both servers start with a small KV cache and run the warm-up requests, which fills
their compilers' caches. Nothing is measured, so all of that shares the GPU. A job that fails stops only those that need it,
and a benchmark does for itself what is missing.

The last line is JSON, with each job's exit status and the seconds after which it ended.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
#: More servers than this would not fit into the memory of an H200 beside the tests.
_AT_ONCE = 8


class Jobs:
    """Runs commands side by side, each with a log in the folder `logs`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._began = time.monotonic()
        self._room = asyncio.Semaphore(_AT_ONCE)
        self.tasks: dict[str, asyncio.Task[dict[str, Any]]] = {}

    def add(self, name: str, words: list[Any], after: tuple[str, ...] = ()) -> None:
        """Start a command once the jobs `after` have succeeded."""
        self.tasks[name] = asyncio.create_task(self._run(name, list(map(str, words)), after))

    async def _run(self, name: str, words: list[str], after: tuple[str, ...]) -> dict[str, Any]:
        for needed in after:
            if (await self.tasks[needed])["status"] != 0:
                return {"status": f"it needs {needed}"}
        async with self._room:
            with open(self._logs / f"{name}.log", "w") as log:
                process = await asyncio.create_subprocess_exec(*words, stdout=log, stderr=log)
            found = {"status": await process.wait(), "seconds": round(time.monotonic() - self._began)}
        print(name, found, flush=True)
        return found


async def prepare(args: argparse.Namespace) -> dict[str, dict[str, Any]]:
    jobs = Jobs(args.logs)
    jobs.add("sglang-setup", ["sh", "-c", args.sglang_setup])
    if args.tests:
        jobs.add("tests", [sys.executable, "-m", "pytest", *shlex.split(args.tests)])
    for model in args.models:
        bench = [sys.executable, HERE / "bench_rollouts.py", "--model", model, "--weights-dir", args.weights_dir]
        bench.append("--warm-up-only")
        weights = f"weights-{model}"
        jobs.add(weights, [*bench, "--ours", ""])
        jobs.add(f"ours-{model}", bench, (weights,))
        if args.sglang:
            jobs.add(f"sglang-{model}", [*bench, "--ours", "", "--sglang", args.sglang], (weights, "sglang-setup"))
    return {name: await task for name, task in jobs.tasks.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", required=True, help="as for --model of bench_rollouts.py")
    parser.add_argument("--weights-dir", type=Path, required=True)
    parser.add_argument("--logs", type=Path, required=True, help="an existing folder")
    parser.add_argument("--sglang", help="the command of SGLang's server")
    parser.add_argument("--sglang-setup", default="", help="a shell command that must end first, such as unpacking it")
    parser.add_argument("--tests", help="the arguments of pytest")
    found = asyncio.run(prepare(parser.parse_args()))
    print(json.dumps(found))
    return int(any(job["status"] != 0 for job in found.values()))


if __name__ == "__main__":
    sys.exit(main())
