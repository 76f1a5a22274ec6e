"""Count how the released sglang-router divides a rollout of the stock scripts among four servers.

    python -m benchmarks.server.router_shares    # in a framework's environment

The servers are stubs on this machine, which hold every request until the whole rollout has arrived. A rollout has 32
prompts with 8 samples each. As in DAPO-Math-17k, all prompts begin with one instruction, here of 43 tokens. The result has
the server of each request, which `benchmarks/image/step_model.py` reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import socket
import subprocess
import sys
from collections.abc import Sequence
from statistics import fmean

import aiohttp
from aiohttp import web

from benchmarks import RESULTS

SERVERS, GROUPS, SAMPLES = 4, 32, 8
_INSTRUCTION_TOKENS, _TIMEOUT_S = 43, 240
#: The frameworks' defaults, and the two choices of --run-dir.
_SETTINGS = {
    "Miles": "--balance-abs-threshold 64 --balance-rel-threshold 1.5",
    "slime": "--balance-abs-threshold 10 --balance-rel-threshold 1.2",
    "round robin": "--policy round_robin",
    "whole groups": f"--cache-threshold 0.99 --balance-abs-threshold {SAMPLES} --balance-rel-threshold 1.0",
}


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def draw_rollouts(count: int) -> list[list[list[int]]]:
    """Return the prompts of `count` rollouts."""
    rng = random.Random(0)

    def tokens(length: int) -> list[int]:
        return [int(rng.paretovariate(0.3) * 10) % 150_000 for _ in range(length)]

    instruction = tokens(_INSTRUCTION_TOKENS)
    return [[instruction + tokens(25 + int(rng.lognormvariate(4.4, 0.5))) for _ in range(GROUPS)] for _ in range(count)]


async def _wait_for_servers(client: aiohttp.ClientSession, router: subprocess.Popen[bytes]) -> None:
    while router.poll() is None:
        with contextlib.suppress(aiohttp.ClientError):
            workers = (await (await client.get("/workers")).json())["workers"]
            if sum(worker["is_healthy"] for worker in workers) == SERVERS:
                return
        await asyncio.sleep(0.3)
    raise RuntimeError(f"the router has exited with status {router.returncode}")


async def _route(flags: Sequence[str], rollouts: Sequence[Sequence[list[int]]]) -> list[list[int]]:
    ports, router_port = [_free_port() for _ in range(SERVERS)], _free_port()
    server_of: dict[int, int] = {}
    has_arrived = asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/generate":  # The length limit is the request's number.
            server_of[(await request.json())["sampling_params"]["max_new_tokens"]] = ports.index(request.url.port or 0)
            if len(server_of) == GROUPS * SAMPLES:
                has_arrived.set()
            await has_arrived.wait()
        return web.json_response({"model_path": "model", "is_generation": True})

    async def send(prompt: list[int], number: int) -> None:
        body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": number}}
        await (await client.post("/generate", json=body)).read()

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    command = f"""-m sglang_router.launch_router --host 127.0.0.1 --port {router_port} --log-level error
        --prometheus-host 127.0.0.1 --prometheus-port {_free_port()} --worker-startup-check-interval 1 --worker-urls"""
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    async with contextlib.AsyncExitStack() as stack:
        await (runner := web.AppRunner(app, logger=logging.Logger("stubs", logging.CRITICAL))).setup()
        stack.push_async_callback(runner.cleanup)
        for port in ports:
            await web.TCPSite(runner, "127.0.0.1", port).start()
        words = [sys.executable, *command.split(), *urls, *flags]
        router = stack.enter_context(subprocess.Popen(words, stdout=subprocess.DEVNULL))
        stack.callback(router.kill)
        session = aiohttp.ClientSession(f"http://127.0.0.1:{router_port}", connector=aiohttp.TCPConnector(limit=0))
        client = await stack.enter_async_context(session)
        await _wait_for_servers(client, router)
        routed = []
        for prompts in rollouts:
            server_of.clear()
            has_arrived.clear()
            await asyncio.gather(*(send(prompts[number // SAMPLES], number) for number in range(GROUPS * SAMPLES)))
            routed.append([server_of[number] for number in range(GROUPS * SAMPLES)])
        return routed


def route(flags: Sequence[str], rollouts: Sequence[Sequence[list[int]]]) -> list[list[int]]:
    """Return the server of each request of each rollout, behind a router with these flags."""
    return asyncio.run(asyncio.wait_for(_route(flags, rollouts), _TIMEOUT_S))


def fullest(servers: Sequence[int]) -> int:
    """Return the requests of a rollout's fullest server."""
    return max(map(servers.count, range(SERVERS)))


def sibling_fraction(servers: Sequence[int]) -> float:
    """Return the mean fraction of a sample's siblings that are on its server."""
    groups = [servers[first : first + SAMPLES] for first in range(0, len(servers), SAMPLES)]
    return fmean((group.count(server) - 1) / (SAMPLES - 1) for group in groups for server in group)


def main() -> None:
    results = {}
    for name, flags in _SETTINGS.items():
        routed = route(flags.split(), draw_rollouts(10))
        figures = {"fullest": list(map(fullest, routed)), "siblings": round(fmean(map(sibling_fraction, routed)), 3)}
        print(name, figures, flush=True)
        results[name] = {"flags": flags, **figures, "servers": ["".join(map(str, servers)) for servers in routed]}
    (RESULTS / "router-shares.json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
