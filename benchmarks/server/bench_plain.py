"""Compare what plain requests cost the host in this checkout and in an earlier release.

    python -m benchmarks.server.bench_plain --before CHECKOUT

Each source runs its own server of `host_workloads.py` in a process of its own, and the two take turns, so that a busy
machine slows both. A turn is 256 calls of `/generate` at once, each for 200 tokens with their logprobs. `ratio` is the
median ratio of the turns' CPU times, and `quartiles` shows its noise. The target is 1.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median, quantiles

from benchmarks import RESULTS, ROOT
from benchmarks.result_file import Results

REQUESTS, PROMPT_TOKENS, ANSWER_TOKENS, TURNS = 256, 200, 200, 15


def serve() -> None:
    """Print the port of a server, and then the process's CPU time for each line of the standard input."""
    import torch

    from benchmarks.server import host_workloads as host  # This is the one of the checkout on the path.

    host.parallel.init_world(torch.distributed.HashStore(), rank=0, world_size=1)
    host.parallel.init_megatron()
    rank = host.build_rank(2**20, tokenizer=True)
    rank.engine.runner.step_s = host.STEP_S
    with host.serving(rank) as (_, port):
        print(port, flush=True)
        for _line in sys.stdin:
            print(time.process_time(), flush=True)
        os._exit(0)  # The step loop never ends.


class Server:
    def __init__(self, checkout: Path, stack: contextlib.ExitStack) -> None:
        environment = os.environ | {"PYTHONPATH": f"{checkout}/plugins:{checkout}", "TOKENIZERS_PARALLELISM": "false"}
        command = [sys.executable, "-P", __file__, "--serve"]
        self._process = stack.enter_context(
            subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        self._port = int(self._read())

    def _read(self) -> float:
        assert self._process.stdout is not None
        return float(self._process.stdout.readline())

    def _cpu_s(self) -> float:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        return self._read()

    def _generate(self, number: int) -> None:
        sampling = {"max_new_tokens": ANSWER_TOKENS, "ignore_eos": True}
        body = {"input_ids": [300 + number] * PROMPT_TOKENS, "return_logprob": True, "sampling_params": sampling}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=600)) as connection:
            connection.request("POST", "/generate", json.dumps(body), {"content-type": "application/json"})
            if (response := connection.getresponse()).status != 200:
                raise RuntimeError(f"/generate answered {response.status}: {response.read(300)!r}")
            response.read()

    def turn_s(self, turn: int) -> float:
        began = self._cpu_s()
        with ThreadPoolExecutor(REQUESTS) as clients:
            list(clients.map(self._generate, range(turn * REQUESTS, (turn + 1) * REQUESTS)))
        return self._cpu_s() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, required=True, help="A checkout of commit 62857068 or later.")
    parser.add_argument("--output", type=Path, default=RESULTS / "host-options-cpu.json")
    args = parser.parse_args()
    if not (args.before / "benchmarks/server/host_workloads.py").exists():
        parser.error(f"--before {args.before} has no benchmarks/server; make a checkout with `git worktree add`")
    results = Results(args.output)
    with contextlib.ExitStack() as stack:
        servers = [Server(checkout, stack) for checkout in (ROOT, args.before.resolve())]
        _warm_up, *turns = ([server.turn_s(turn) for server in servers] for turn in range(TURNS + 1))
    low, middle, high = (round(ratio, 2) for ratio in quantiles(now / before for now, before in turns))
    now_s, before_s = (round(median(times), 3) for times in zip(*turns, strict=True))
    head = subprocess.run(["git", "-C", args.before, "rev-parse", "--short", "HEAD"], capture_output=True, text=True)
    figures = dict(ratio=middle, quartiles=[low, high], turn_s=now_s, before_s=before_s, before=head.stdout.strip())
    results.add("plain", figures)
    print(figures)


if __name__ == "__main__":
    serve() if sys.argv[1:] == ["--serve"] else main()
