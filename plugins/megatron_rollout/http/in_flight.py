"""The generation calls of a server from their arrival to their end: what aborts reach, and what ends a wait.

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

#: Seconds between two checks for a failed update and for the time limit.
_WATCH_S = 0.25


@dataclass(frozen=True)
class Abort:
    """Selects the samples that have the name `rid`, or with `prefix` a name that begins with it."""

    rid: str = ""
    prefix: bool = True


EVERYTHING = Abort()


class Call:
    """One generation call.

    Attributes:
        futures: The result of each sample, by request id, from the call's submission on.
        aborts: The aborts since its arrival, until its samples have names.
        fail: Ends its wait with an error.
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
        """Take the fields that all routes share. Raises RequestError 400 unless `lora_path` names one adapter or none."""
        self._rid = body.get("rid")
        wanted = body.get("lora_path")
        names = [name or "" for name in (wanted if isinstance(wanted, list) and wanted else [wanted])]
        if not all(isinstance(name, str) and name == names[0] for name in names):
            raise bad_field("lora_path", f"must name the same adapter for all prompts, got {short_repr(wanted)}")
        self.adapter = str(names[0])

    def name(self, call_id: str, requests: Sequence[GenerationRequest]) -> None:
        """Give each sample its names: its own id, its prompt's, the call's, and the client's `rid`."""
        prompts: dict[str | None, int] = {}
        for request in requests:
            position = prompts.setdefault(request.group, len(prompts))
            rids = self._rid[position : position + 1] if isinstance(self._rid, list) else [self._rid]
            for name in (request.request_id, request.group, call_id, *rids):
                if isinstance(name, str):
                    self._samples_named.setdefault(name, []).append(request.request_id)

    def selected(self, abort: Abort) -> set[str]:
        """Return the request ids of the samples that `abort` selects."""
        if not abort.prefix:
            return set(self._samples_named.get(abort.rid, ()))
        return {one for name, samples in self._samples_named.items() if name.startswith(abort.rid) for one in samples}

    @property
    def unfinished(self) -> list[str]:
        return [name for name, future in self.futures.items() if not future.done()]


class InFlight:
    """The calls of one server. Any thread may call `abort`, and the event loop everything else."""

    def __init__(self, client: LeaderClient) -> None:
        self._client = client
        self._arriving: set[Call] = set()
        self._submitted: set[Call] = set()
        self._lock = threading.Lock()  # An abort finds each call either arriving or with all its samples submitted.
        self._watcher: asyncio.Task[None] | None = None

    @property
    def arriving(self) -> int:
        """The number of calls that the engine does not know yet."""
        return len(self._arriving)

    @contextlib.contextmanager
    def arrival(self) -> Iterator[Call]:
        """Register a new call, until it is submitted or the block ends."""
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
        """Submit the samples of a named call, each with its streaming callback, and abort the unfinished ones on exit."""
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
        """Abort the unfinished samples of a submitted call."""
        for name in call.unfinished:
            self._client.abort(name)

    def abort(self, abort: Abort) -> None:
        """Abort the selected samples of all calls that have arrived, and those that the Python API submitted."""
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
        """Fail the calls that wait in vain.

        After a failed update, those that no step has touched get a 503, so that a router tries another server. The others
        may have tokens, and keep them until an update succeeds.
        """
        while self._submitted:
            await asyncio.sleep(min(_WATCH_S, stall_limit_s))
            status = self._client.status()
            stalled_before = time.monotonic() - stall_limit_s
            if not status.reason and status.stepped_at > stalled_before:
                continue
            for call in self._submitted:
                if status.reason and status.stepped_at < call.submitted_at and call.unfinished:
                    call.fail(RequestError(503, f"{status.state}: {status.reason}"))
                elif max(status.stepped_at, call.submitted_at) < stalled_before and (late := len(call.unfinished)):
                    problem = f"the server, which is {status.state}, has generated nothing for {stall_limit_s:g} s"
                    result = f"{late} of {len(call.futures)} samples were aborted"
                    call.fail(RequestError(504, f"{problem} (--request-timeout); {result}"))
