"""The memory and the speed of `megatron-rollout compare`'s client, against a stand-in that answers at once.

    python -m benchmarks.compare.bench_compare_client [--quick]

A process reads a dump of 4,096 samples of 32,768 tokens, each with four turns, and replays all samples at once.
`peak_gb` is its peak resident memory, which includes the samples, and `dump_gb` the size of the file. The target is 2 GB
beyond the dump. The target for `tokens_per_s` is 200,000, also for `short_tokens_per_s`, whose answers have 256 tokens.
The stand-in takes a part of those times. The last line is JSON. --quick uses 64 samples, and stores no result.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import json
import pickle
import re
import resource
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path

import numpy as np
from aiohttp import web

from benchmarks import RESULTS
from trainer_hooks.compare.client import Client
from trainer_hooks.compare.recording import read_recording

_VOCABULARY, _GROUP = 150_000, 8
_PROMPT, _TURNS, _ANSWER, _TOOL = 3268, 4, 2500, 6500


def write_dump(path: Path, samples: int) -> None:
    """Write the pickle that `torch.save` would, one sample at a time. As lists, they would take over 10 GB."""
    rng = np.random.default_rng(0)
    mask = (([1] * _ANSWER + [0] * _TOOL) * _TURNS)[:-_TOOL]
    with zipfile.ZipFile(path, "w") as archive, archive.open("0/data.pkl", "w", force_zip64=True) as file:
        file.write(pickle.dumps({"samples": []}, 2).removesuffix(pickle.SETITEM + pickle.STOP))
        for group in range(samples // _GROUP):
            sample = {
                "group_index": group,
                "tokens": rng.integers(_VOCABULARY, size=_PROMPT + len(mask)).tolist(),
                "response": "word" * len(mask),
                "response_length": len(mask),
                "loss_mask": mask,
                "rollout_log_probs": (-rng.random(len(mask))).tolist(),
            }
            file.write((pickle.dumps(sample, 2)[2:-1] + pickle.APPEND) * _GROUP)  # The reader shares nothing.
        file.write(pickle.SETITEM + pickle.STOP)


@functools.cache
def _reply(length: int) -> bytes:
    rng = np.random.default_rng(0)
    ids = rng.integers(_VOCABULARY, size=length).tolist()
    entries = [[-rng.random(), token, None] for token in ids]
    return json.dumps(
        {"text": "word" * length, "output_ids": ids, "meta_info": {"output_token_logprobs": entries}}
    ).encode()


async def stand_in() -> None:
    """Print the URL, and serve until the standard input closes."""

    async def answer(request: web.BaseRequest) -> web.Response:
        tail = b""
        async for chunk in request.content.iter_any():
            tail = (tail + chunk)[-200:]
        return web.Response(body=_reply(int(re.search(rb'"max_new_tokens":(\d+)', tail)[1])))

    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    runner = web.ServerRunner(web.Server(answer, access_log=None))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, backlog=4096).start()
    print(f"http://127.0.0.1:{runner.addresses[0][1]}", flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def measure(path: Path, url: str) -> dict[str, float]:
    began = time.monotonic()
    episodes = read_recording(path).episodes
    read_s = time.monotonic() - began
    async with Client(url) as client:
        short = await client.replay([episode.shortened(1, 256) for episode in episodes], {})
        # As for running servers, the prompts are marked, which copies all samples.
        whole = await client.replay([episode.marked(np.array([5, 6])) for episode in episodes], {})
    peak_kib = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    return {
        "samples": len(episodes),
        "tokens_per_sample": len(episodes[0].tokens),
        "dump_gb": round(path.stat().st_size / 1e9, 2),
        "peak_gb": round(int(peak_kib) * 1024 / 1e9, 2),
        "read_s": round(read_s, 1),
        "tokens_per_s": round(whole.tokens / whole.seconds),
        "short_tokens_per_s": round(short.tokens / short.seconds),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--output", type=Path, default=RESULTS / "compare-client-cpu.json")
    parser.add_argument("--stand-in", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.stand_in:
        asyncio.run(stand_in())
        return
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with tempfile.TemporaryDirectory(prefix="bench-compare-") as directory:
        write_dump(Path(directory, "0.pt"), 64 if args.quick else 4096)
        with subprocess.Popen(
            [sys.executable, "-m", "benchmarks.compare.bench_compare_client", "--stand-in"], **pipes
        ) as server:
            result = asyncio.run(measure(Path(directory, "0.pt"), server.stdout.readline().strip()))
    if not args.quick:
        from benchmarks.result_file import commit, machine  # This imports torch, which the client does not.

        args.output.write_text(json.dumps(result | {"machine": machine(), "commit": commit()}, indent=1) + "\n")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
