"""A real server behind the real router, on which slime's example functions run.

The router's two workers are taps in front of that server. A tap adds a `regex` to each generation, so that the random model
writes scripted turns. It dies as a killed server does: its connections are reset, and its port refuses new ones.
"""

import argparse
import asyncio
import contextlib
import json
import re
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import aiohttp
import httpx
import transformers
from aiohttp import web
from dist_utils import find_free_port
from framework_modules import framework_module
from framework_runs import PYTHON

from megatron_rollout.types import FIELDS_PROBE
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.slime.servers.router import HttpRouter

#: Seconds after which a dead worker leaves sglang-router. The supervisor takes up to 2 s.
NOTICED_S = 1.0


def wait_for(condition, limit_s=60):
    deadline = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Script:
    """What the model writes, and when a worker dies.

    Attributes:
        turns: The texts, or functions of the request's body. Each is used until it is delivered, and the last one repeats.
        death: "between" kills the worker that has delivered turn number `at`, and "within" the one that generates the next.
        calls: The tool calls that the examples' stand-ins have seen.
    """

    def __init__(self, death=None, at=1):
        self.turns, self.calls, self.bodies = [], [], []
        self.death, self.at, self.delivered = death, at, 0
        self.experts = False

    def applied_to(self, body, is_chat):
        self.bodies.append(body)
        body = json.loads(json.dumps(body))
        params = body if is_chat else body.setdefault("sampling_params", {})
        if self.turns and params.get("max_new_tokens") != 0:
            text = self.turns[0](body) if callable(self.turns[0]) else self.turns[0]
            params["regex"] = re.sub(r"([\\.^$*+?{}\[\]|()])", r"\\\1", text).replace("\n", r"\n")
        if is_chat:
            body["separate_reasoning"] = False
        return body if self.experts else body | {"return_routed_experts": False}

    def note_delivery(self):
        self.delivered += 1
        del self.turns[: len(self.turns) > 1]

    def kills(self, moment):
        if (self.death, self.delivered) != (moment, self.at):
            return False
        self.death = None
        return True


class Tap:
    """One worker. It runs in the stack's background loop."""

    def __init__(self, stack):
        self.stack, self.port, self.alive = stack, find_free_port(), False
        self.url = f"http://127.0.0.1:{self.port}"

    async def start(self):
        self.server = web.Server(self.forward, handler_cancellation=True, access_log=None, logger=mock.Mock())
        self.listener = await asyncio.get_running_loop().create_server(self.server, "127.0.0.1", self.port)
        self.alive = True

    def die(self):
        self.alive = False
        self.listener.close()
        for connection in self.server.connections:
            if connection.transport is not None:
                connection.transport.abort()
        self.stack.on_death(self.url)

    async def forward(self, request):
        script, data = self.stack.script, await request.content.read()
        generates = request.path in ("/generate", "/v1/chat/completions") and FIELDS_PROBE.encode() not in data
        if generates:
            data = json.dumps(script.applied_to(json.loads(data), request.path != "/generate")).encode()
        options = dict(data=data, headers={"content-type": "application/json"}) if data else {}
        async with aiohttp.request(request.method, self.stack.server + request.path_qs, **options) as reply:
            response = web.StreamResponse(status=reply.status, headers={"content-type": reply.content_type})
            is_stream = reply.content_type == "text/event-stream"
            first = await (reply.content.readuntil(b"\n\n") if is_stream else reply.read())
            if is_stream:
                await response.prepare(request)
                await response.write(first)
            if generates and script.kills("within"):
                await asyncio.sleep(0.1)
                self.die()
                return response
            if generates:  # The client may send its next request as soon as it has this answer.
                script.note_delivery()
            dies = generates and script.kills("between")
            await response.prepare(request)
            async for chunk in reply.content.iter_any():
                await response.write(chunk)
            await response.write_eof(b"" if is_stream else first)
        if dies:
            self.die()
        return response


class Stack:
    """The server, its taps and the router, which listens on `port`."""

    def __init__(self, directory, exits):
        self.directory, self.exits, self.script = directory, exits, Script()
        server = self._start(PYTHON, Path(__file__).with_name("example_server.py"), directory)
        parser = argparse.ArgumentParser()
        with mock.patch.object(sys, "argv", ["train.py", "--rollout-batch-size", "2"]):
            framework_module("utils.arguments").get_slime_extra_args_provider()(parser)
            self.defaults = vars(add_launcher_arguments(parser).parse_args())
        self.server = server.stdout.readline().strip()
        assert self.server, "the server did not start"
        transformers.Qwen3VLVideoProcessor().save_pretrained(directory / "vlm")  # The project lacks torchvision.
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        exits.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        self.taps, self.port, self.removal = [Tap(self), Tap(self)], find_free_port(), None
        self._start_sglang_router()

    def _start(self, *command):
        process = subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, text=True)
        self.exits.callback(process.wait)
        self.exits.callback(process.terminate)
        return process

    def _start_sglang_router(self):
        """Start it with the launcher's retries, and as slime does without any means to notice a death."""
        extend_retries(args := SimpleNamespace(router_retry_max_retries=5, router_retry_max_backoff_ms=30_000))
        flags = f"""--host 127.0.0.1 --port {self.port} --prometheus-host 127.0.0.1 --prometheus-port {find_free_port()}
            --retry-max-retries {args.router_retry_max_retries} --retry-max-backoff-ms {args.router_retry_max_backoff_ms}
            --disable-circuit-breaker --health-check-interval-secs 3600
            --worker-startup-check-interval 1 --log-level error"""
        process = self._start(PYTHON, "-m", "sglang_router", "launch", *flags.split())
        self.exits.callback(process.kill)
        threading.Thread(target=process.stdout.read, daemon=True).start()
        roles = {tap.url: "regular" for tap in self.taps}
        self.control = HttpRouter(self.args(), f"http://127.0.0.1:{self.port}", None, roles, lambda work: work())

    def begin(self, script):
        """Bring both workers back, and let the model write `script`."""
        if self.removal:
            self.removal.join()
        for tap in self.taps:
            if not tap.alive:
                asyncio.run_coroutine_threadsafe(tap.start(), self.loop).result(60)
        self.script, urls = script, {tap.url for tap in self.taps}
        wait_for(lambda: self._listed([]) is not None)
        self._listed(urls - self._listed([]))
        wait_for(lambda: self._listed([]) == urls)

    def _listed(self, add):
        with contextlib.suppress(httpx.TransportError):
            return self.control.change(sorted(add), [])

    def on_death(self, url):
        def remove():
            self.control.change([], [url])
            wait_for(lambda: url not in self._listed([]))

        self.removal = threading.Timer(NOTICED_S, remove)
        self.removal.start()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def args(self, model="text", **options):
        """Return the framework's default options, with those for this stack."""
        framework_module("utils.misc").SingletonMeta._instances.clear()
        own = dict(
            hf_checkpoint=str(self.directory / model), sglang_router_ip="127.0.0.1", sglang_router_port=self.port
        )
        own |= dict(rollout_num_gpus=1, rollout_num_gpus_per_engine=1, sglang_server_concurrency=16, sglang_dp_size=1)
        own |= dict(rollout_max_response_len=200, rollout_max_context_len=8000, num_layers=2, moe_router_topk=2)
        own |= dict(
            sglang_speculative_algorithm=None, sglang_router_policy=None, n_samples_per_prompt=2, rm_type="math"
        )
        own |= dict(sglang_incremental_streaming_output=False, rollout_external=False)
        args = argparse.Namespace(**self.defaults | own | options)
        self.script.experts = args.use_rollout_routing_replay
        return args
