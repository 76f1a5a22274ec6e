"""A fake rollout cell for tests of the driver."""

from __future__ import annotations

import queue
import threading
from typing import Any

from megatron_rollout.driver.cell import CellDead
from megatron_rollout.types import CellFailed, GenerationOutput, GenerationRequest


class FakeCell:
    """Finish one request every `seconds` (None: never) until `dead`. `failure` simulates an engine error."""

    url = ""

    def __init__(self, index: int, seconds: float | None = 0.0) -> None:
        self.index = index
        self.seconds = seconds
        self.got: list[str] = []
        self.dead = threading.Event()
        self.death: Exception = CellDead(f"server {index} died: killed by the test")
        self.failure: str | None = None
        self._work: queue.Queue[GenerationRequest] = queue.Queue()
        self._done: queue.Queue[Any] = queue.Queue()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while not self.dead.is_set():
            try:
                request = self._work.get(timeout=0.01)
            except queue.Empty:
                continue
            self.dead.wait(self.seconds)
            if self.failure is not None:
                self._done.put(CellFailed(self.failure))
                return
            if not self.dead.is_set():
                self._done.put(answer(request))

    def submit(self, requests: list[GenerationRequest], *, stream: bool = False) -> None:
        self.got += [r.request_id for r in requests]
        for request in requests:
            self._work.put(request)

    def collect(self, max_wait_s: float, timeout_s: float) -> list[Any]:
        if self.dead.is_set():
            raise self.death
        try:
            items = [self._done.get(timeout=0.01)]
        except queue.Empty:
            return []
        while not self._done.empty():
            items.append(self._done.get_nowait())
        return items

    def abort(self, request_ids: list[str] | None = None) -> None: ...

    def call(self, command: str, **_: Any) -> None: ...


def answer(request: GenerationRequest) -> GenerationOutput:
    return GenerationOutput(request.request_id, request.prompt_ids, output_ids=(7,), logprobs=(-1.0,))
