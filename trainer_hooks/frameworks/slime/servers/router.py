"""Control sglang-router for the supervisor, and hold its clients' requests during an outage."""

from __future__ import annotations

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

from megatron_rollout.patches import Original, wrapper_of
from megatron_rollout.runtime.threads import Background
from trainer_hooks.frameworks.security.auth import token_of

_REQUEST_S = 5.0


@dataclass
class RouterProcess:
    """A router that is a child of this process, with the function and the options that it runs."""

    process: BaseProcess
    run: Callable[[Namespace], object]
    options: Namespace


def hold_requests(wait: Callable[[Any], Awaitable[None]]) -> None:
    """Make the asynchronous HTTP clients of this process await `wait(url)` before each request."""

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
            routers[int(options.port)] = RouterProcess(process, named["target"], options)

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
        return self._background(lambda: self._change_workers(add, remove))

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
        workers = self._http.get("/workers").raise_for_status().json()["workers"]
        return [(worker["url"].partition("@")[0], worker["id"]) for worker in workers]

    def _registration(self, url: str) -> dict[str, object]:
        worker: dict[str, object] = {"url": url, "worker_type": self._worker_types[url]}
        if self._token:
            worker["api_key"] = self._token
        if worker["worker_type"] == "prefill":
            options = self._http.get(f"{url}/server_info").raise_for_status().json()
            worker["bootstrap_port"] = options["disaggregation_bootstrap_port"]
        return worker
