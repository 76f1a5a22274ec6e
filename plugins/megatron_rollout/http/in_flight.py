"""Track a server's HTTP generation calls from arrival to completion, so that they can be aborted or timed out.

A call is *arriving* while its body is read, its text tokenized and its images decoded. It then goes to the engine, which
queues it while the server is paused, asleep or being updated.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from megatron_rollout.http.errors import RequestError, bad_field, short_repr
from megatron_rollout.http.leader import LeaderClient
from megatron_rollout.types import GenerationOutput, GenerationRequest, TokenDelta

#: Seconds between two checks for a failed weight update and for the request timeout.
_WATCH_S = 0.25


@dataclass(frozen=True)
class Abort:
    """An abort request. It selects the samples whose id is `rid` or, with `prefix`, begins with `rid`."""

    rid: str = ""
    prefix: bool = True


EVERYTHING = Abort()


class Call:
    """The state of one HTTP generation call, which may have many samples.

    Attributes:
        futures: The result of each sample, by request id, from the call's submission on.
        aborts: The aborts that came before the call's submission. They are applied when it is submitted.
        fail: Makes the call's handler stop waiting and raise the given error.
    """

    def __init__(self) -> None:
        self.futures: dict[str, Future[GenerationOutput]] = {}
        self.aborts: list[Abort] = []
        self.fail: Callable[[RequestError], None] = lambda error: None
        self.arrived_at = time.monotonic()
        self.submitted_at = 0.0
        self.adapter = ""
        self._rid: Any = None
        self._samples_named: dict[str, list[str]] = {}

    def read(self, body: dict[str, Any]) -> None:
        """Read `rid` and `lora_path` from the body. Raises RequestError 400 if the prompts name different adapters."""
        self._rid = body.get("rid")
        lora_path = body.get("lora_path")
        names = [name or "" for name in (lora_path if isinstance(lora_path, list) and lora_path else [lora_path])]
        if not all(isinstance(name, str) and name == names[0] for name in names):
            raise bad_field("lora_path", f"must name the same adapter for all prompts, got {short_repr(lora_path)}")
        self.adapter = str(names[0])

    def read_model(self, model: str, served_name: str) -> None:
        """Read the adapter from a `model` of the form `base:adapter`. Raises RequestError 400 if `lora_path` differs."""
        adapter = model.removeprefix(served_name).partition(":")[2].strip()
        if adapter and self.adapter not in ("", adapter):
            raise bad_field("model", f"{short_repr(model)} names another adapter than lora_path; leave one of them out")
        self.adapter = adapter or self.adapter

    def name(self, call_id: str, requests: Sequence[GenerationRequest]) -> None:
        """Record the ids by which each sample can be aborted: its own, its prompt's, the call's and the client's `rid`."""
        prompts: dict[str | None, int] = {}
        for request in requests:
            position = prompts.setdefault(request.group, len(prompts))
            rids = self._rid[position : position + 1] if isinstance(self._rid, list) else [self._rid]
            for name in (request.request_id, request.group, call_id, *rids):
                if isinstance(name, str):
                    self._samples_named.setdefault(name, []).append(request.request_id)

    def selected(self, abort: Abort) -> set[str]:
        if not abort.prefix:
            return set(self._samples_named.get(abort.rid, ()))
        return {
            request_id
            for name, samples in self._samples_named.items()
            if name.startswith(abort.rid)
            for request_id in samples
        }

    @property
    def unfinished(self) -> list[str]:
        return [name for name, future in self.futures.items() if not future.done()]


class InFlight:
    """The registry of a server's unfinished HTTP calls.

    Any thread may call `abort`. The other methods are only for the event loop.
    """

    def __init__(self, client: LeaderClient) -> None:
        self._client = client
        self._arriving: set[Call] = set()
        self._submitted: set[Call] = set()
        self._lock = threading.Lock()  # An abort finds each call either arriving or with all its samples submitted.
        self._watcher: asyncio.Task[None] | None = None

    @property
    def arriving(self) -> int:
        return len(self._arriving)

    @contextlib.contextmanager
    def arrival(self) -> Iterator[Call]:
        """Track a new HTTP call as arriving, until it is submitted to the engine or the `with` block ends."""
        call = Call()
        with self._lock:
            self._arriving.add(call)
        try:
            yield call
        finally:
            with self._lock:
                self._arriving.discard(call)

    @contextlib.contextmanager
    def submitted(
        self,
        call: Call,
        requests: Sequence[tuple[GenerationRequest, Callable[[TokenDelta], None] | None]],
        stall_limit_s: float,
    ) -> Iterator[None]:
        """Submit a call's samples to the engine, each with its streaming callback, and abort unfinished ones on exit.

        `Call.name` must have been called first.
        """
        try:
            with self._lock:
                self._arriving.discard(call)
                self._submitted.add(call)
                call.submitted_at = time.monotonic()
                aborted = {name for abort in call.aborts for name in call.selected(abort)}
                for request, on_delta in requests:
                    if request.request_id in aborted:
                        future: Future[GenerationOutput] = Future()
                        future.set_result(request.ended("abort"))
                    else:
                        future = self._client.submit(request, on_delta, adapter=call.adapter)
                    call.futures[request.request_id] = future
            if self._watcher is None or self._watcher.done():
                self._watcher = asyncio.create_task(self._watch(stall_limit_s))
            yield
        finally:
            with self._lock:
                self._submitted.discard(call)
            self.abort_call(call)

    def abort_call(self, call: Call) -> None:
        for name in call.unfinished:
            self._client.abort(name)

    def abort(self, abort: Abort) -> None:
        """Abort the samples that `abort` selects, in arriving and submitted calls and among the Python API's requests."""
        with self._lock:
            for call in self._arriving:
                call.aborts.append(abort)
            if abort == EVERYTHING:
                self._client.abort(None)
                return
            names = [name for call in self._submitted for name in call.selected(abort) if not call.futures[name].done()]
            for name in names or ([] if abort.prefix else [abort.rid]):
                self._client.abort(name)

    async def _watch(self, stall_limit_s: float) -> None:
        """Fail waiting calls while the server cannot serve (503), or once it has stalled for `stall_limit_s` (504).

        After a failed weight update, calls submitted since the last engine step get the 503, so that a router tries
        another server. Older calls may have tokens already, and keep them until an update succeeds. A server
        that is stopping still finishes every call that it has accepted.
        """
        while self._submitted:
            await asyncio.sleep(min(_WATCH_S, stall_limit_s))
            status = self._client.status()
            stalled_before = time.monotonic() - stall_limit_s
            cannot_serve = bool(status.reason) and status.state != "stopping"
            if not cannot_serve and status.stepped_at > stalled_before:
                continue
            for call in self._submitted:
                if cannot_serve and status.stepped_at < call.submitted_at and call.unfinished:
                    call.fail(RequestError(503, f"{status.state}: {status.reason}"))
                elif max(status.stepped_at, call.submitted_at) < stalled_before and (late := len(call.unfinished)):
                    problem = f"the server, which is {status.state}, has generated nothing for {stall_limit_s:g} s"
                    result = f"{late} of {len(call.futures)} samples were aborted"
                    call.fail(RequestError(504, f"{problem} (--request-timeout); {result}"))
