"""Control a router (sglang-router or Miles' own) for the supervisor, and hold its clients' requests during an outage."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import multiprocessing
import multiprocessing.connection
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from typing import Any

import httpx

from megatron_rollout.distributed.ports import base_url
from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.threads import Background
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.auth import token_of
from trainer_hooks.frameworks.option_view import view

_REQUEST_S = 5.0
_ABORT_POLL_S = 0.5


@dataclass
class RouterProcess:
    """A router that is a child of this process, with the function and the options that it runs."""

    process: BaseProcess
    run: Callable[[Namespace], object]
    options: Namespace


def extend_retries(args: Namespace) -> None:
    """Make sglang-router retry a request for 5 s instead of 0.4 s, unless the user has set its retry options.

    The router may pick the dead server again for a retry, so it needs more of them.
    """
    if (view(args).router_retry_max_retries, view(args).router_retry_max_backoff_ms) == (5, 30_000):
        args.router_retry_max_retries, args.router_retry_max_backoff_ms = 12, 1000


def hold_requests(wait: Callable[[Any], Awaitable[None]], is_dead: Callable[[str], bool] = lambda url: False) -> None:
    """Make the asynchronous HTTP clients of this process await `wait(url)` before each request.

    An /abort_request is answered with success as soon as `is_dead(base URL)` is true. Miles sends one to each server
    after every rollout, and would otherwise make 60 attempts of two minutes each at an unresponsive server.
    """

    @wrapper_of("httpx.AsyncClient", "send")
    async def abort_while_alive(original: Original, client: object, request: httpx.Request, **named: object) -> object:
        """Stop aborting the requests of a dead server."""
        if request.url.path != "/abort_request":
            return await original(client, request, **named)
        server = base_url(request.url.host, request.url.port or 80)
        sending = asyncio.ensure_future(original(client, request, **named))
        try:
            while not is_dead(server):
                if (await asyncio.wait([sending], timeout=_ABORT_POLL_S))[0]:
                    return sending.result()
        finally:
            sending.cancel()
        return httpx.Response(httpx.codes.OK, json={}, request=request)

    def hold(client: str, method: str, url_of: Callable[..., object]) -> None:
        if importlib.util.find_spec(client.partition(".")[0]):

            @wrapper_of(client, method)
            async def send_when_served(original: Original, *given: object, **named: object) -> object:
                """Let a request wait for a new server or router."""
                await wait(url_of(*given, **named))
                return await original(*given, **named)

    for client in ("httpx.AsyncClient", "httpx2.AsyncClient"):
        hold(client, "send", lambda _, request, **options: request.url)
    hold("aiohttp.ClientSession", "_request", lambda session, method, str_or_url, **_: session._build_url(str_or_url))


@contextlib.contextmanager
def recording_routers() -> Iterator[dict[int, RouterProcess]]:
    """Collect the routers that the framework starts in this context, by port."""
    routers: dict[int, RouterProcess] = {}

    def record(construct: Original, process: BaseProcess, *given: object, **named: Any) -> None:
        """Note a router's options, with which it is restarted if it dies."""
        construct(process, *given, **named)
        if getattr(named.get("target"), "__name__", "") == "run_router":
            (options,) = named["args"]
            routers[adapter().router_port(options)] = RouterProcess(process, named["target"], options)

    with contextlib.ExitStack() as patches:
        wrapper_of(BaseProcess, "__init__", until=patches)(record)
        yield routers


class HttpRouter:
    """Restarts a router and edits its worker list over HTTP. It implements `RouterControl`.

    Args:
        child: The router's process, or None if the user runs it.
        worker_types: The role of each server, by URL.
    """

    def __init__(
        self,
        args: Namespace,
        url: str,
        child: RouterProcess | None,
        worker_types: Mapping[str, str],
        background: Background,
    ) -> None:
        self._token = token_of(args)
        self._child = child
        self._worker_types = worker_types
        self._background = background
        self._http = httpx.Client(base_url=url, timeout=_REQUEST_S, trust_env=False)
        self._has_workers_route = not adapter().has_own_router(args)
        self._left_to_health_check: set[str] = set()

    @property
    def restartable(self) -> bool:
        return self._child is not None

    def exited(self) -> bool:
        return self._child is not None and bool(multiprocessing.connection.wait([self._child.process.sentinel], 0))

    def restart(self) -> None:
        assert self._child is not None
        self._child.process.kill()
        # A forked child would keep this process's connections open.
        process = multiprocessing.get_context("spawn").Process(
            target=self._child.run, args=(self._child.options,), daemon=True
        )
        process.start()
        self._child.process = process

    def change(self, add: Sequence[str], remove: Sequence[str]) -> Future[set[str]]:
        change = self._change_workers if self._has_workers_route else self._change_list
        return self._background(lambda: change(add, remove))

    def _change_workers(self, add: Sequence[str], remove: Sequence[str]) -> set[str]:
        """Add and remove workers through `/workers`, and return the URLs that the router then lists.

        A rejected change is not an error here. The returned list reveals it, and the supervisor repeats the change.
        """
        for url, worker_id in self._workers() if remove else ():
            if url in remove:
                self._http.delete(f"/workers/{worker_id}")
        for url in add:
            with contextlib.suppress(httpx.HTTPError):
                self._http.post("/workers", json=self._registration(url))
        return {url for url, _ in self._workers()}

    def _workers(self) -> list[tuple[str, str]]:
        """Return each worker's URL and ID. A router that is aware of attention DP lists one per rank, as URL@RANK."""
        reply = self._http.get("/workers")
        if reply.status_code == httpx.codes.NOT_FOUND:
            self._has_workers_route = False
        return [
            (worker["url"].partition("@")[0], worker["id"]) for worker in reply.raise_for_status().json()["workers"]
        ]

    def _registration(self, url: str) -> dict[str, object]:
        worker: dict[str, object] = {"url": url, "worker_type": self._worker_types[url]}
        if self._token:
            worker["api_key"] = self._token
        if worker["worker_type"] == "prefill":
            options = self._http.get(f"{url}/server_info").raise_for_status().json()
            worker["bootstrap_port"] = options["disaggregation_bootstrap_port"]
        return worker

    def _change_list(self, add: Sequence[str], remove: Sequence[str]) -> set[str]:
        """Add and remove workers through the routes of Miles' router and of old sglang-routers, and return the listed URLs.

        A router that the user runs may be unable to remove workers, so removed ones are left out of the result anyway.
        """
        self._left_to_health_check = (self._left_to_health_check | set(remove)) - set(add)
        for url in remove:
            self._http.post("/remove_worker", params={"url": url})
        for url in add:
            self._http.post("/add_worker", params={"url": url})
        return set(self._http.get("/list_workers").raise_for_status().json()["urls"]) - self._left_to_health_check
