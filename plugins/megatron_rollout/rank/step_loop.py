"""The thread that steps one rank's engine in lockstep with the other ranks of its cell.

In each iteration, the leader broadcasts its queued commands, every rank executes them in order, and every rank takes
one engine step. New requests therefore join the next step (continuous batching). Before a step, each follower checks
that its engine is in the leader's state.

A failure on any rank ends the cell. A follower writes its error to the cell's store and exits, and the leader fails all
pending requests with that error.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from megatron_rollout.distributed.parallel import from_all_ranks
from megatron_rollout.rank.prefill_log import PrefillLog
from megatron_rollout.rank.probe import NonFiniteLogits, Probe, Probes
from megatron_rollout.rank.progress import HEARTBEAT_S, Activity, Progress
from megatron_rollout.runtime.device import device, enter_thread
from megatron_rollout.runtime.stacks import is_compiling
from megatron_rollout.runtime.threads import take_all
from megatron_rollout.runtime.tracing import add_span, span
from megatron_rollout.types import (
    CommandError,
    EngineFailed,
    GenerationOutput,
    GenerationRequest,
    OtherRankFailed,
    TokenDelta,
)

if TYPE_CHECKING:
    from megatron_rollout.rank.rollout_rank import RolloutRank

logger = logging.getLogger(__name__)

#: These commands are instant and change no weights. They come so often that the watchdog must not pause for them, as it
#: does for other commands.
_QUICK = ("ping", "partial_responses")
#: Each sample of an HTTP call is a command. Taking only so many at a time keeps a large call from stalling the others.
_COMMANDS_PER_STEP = 32
#: No further command is taken once their prompts have this many tokens, whose hashing takes about 0.1 s.
_PROMPT_TOKENS_PER_STEP = 1 << 19


@dataclass
class _Command:
    name: str
    arguments: dict[str, Any]
    future: Future[Any] | None = None


class _WrongAdapter(ValueError):
    """A request names another adapter than the loaded one."""

    param = "lora_path"


class StepLoop(threading.Thread):
    """The step loop of one rank. Only the leader's public methods may be called.

    Args:
        rank: Its `do_*` methods are the commands. A command that returns a future completes in the background.
        store: The cell's store, through which followers report errors.
        probes: Whether the cell fails if even probe prompts give non-finite logits. See `rank.probe`.
    """

    def __init__(self, rank: RolloutRank, store: dist.Store, *, name: str = "cell", probes: bool = False) -> None:
        super().__init__(name=f"step-loop-{name}", daemon=True)
        self.rank = rank
        self.group = rank.cell_group
        self.store = store
        self.is_leader = self.group.rank() == 0
        self._alone = self.group.size() == 1
        self._device = device()  # This is the device of the thread that built the engine.
        self.turns = self.steps = 0
        self.stepped_at = -math.inf  # The `time.monotonic()` of the last step.
        self._adapters: dict[str, str] = {}  # The adapter of each unfinished request that names one, or "" for none.
        self._common_adapter: str | None = None  # The adapter that all those requests name, if that is known.
        #: The current busy period: (start time, end of the last step, number of steps).
        self._busy: tuple[float, float, int] | None = None
        self.error: EngineFailed | None = None
        self._commands: SimpleQueue[_Command] = SimpleQueue()
        self._taken: deque[_Command] = deque()  # These commands are dequeued but have not run yet.
        #: On the leader, the future and the streaming callback of each pending request.
        self._samples: dict[str, tuple[Future[GenerationOutput], Callable[[TokenDelta], None] | None]] = {}
        self._lock = threading.Lock()
        self._prefill_log = PrefillLog(time.monotonic())
        self._activity = Activity.IDLE
        self._probe: Probe | None = None
        if probes and self.is_leader:
            self._probe = Probe(rank.fixed_prompts(), rank.spec.attention_dp, self._submit_probes)

    # -- called from any thread of the leader's process ---------------------------------------------------------

    def submit(
        self,
        requests: Sequence[GenerationRequest],
        on_delta: Callable[[TokenDelta], None] | None = None,
        *,
        adapter: str | None = None,
    ) -> list[Future[GenerationOutput]]:
        """Queue requests to be added before the same engine step, and return one future per request.

        A future fails immediately with ValueError if its request is invalid, or with EngineFailed after a failure.

        With `adapter`, the requests run only with the LoRA adapter of that name, or only without an adapter for "". If
        another adapter is loaded at a step, requests that have tokens are aborted, and the others fail with ValueError.
        """
        futures: list[Future[GenerationOutput]] = [Future() for _ in requests]
        admitted = []
        _, weights_expected = self.rank.updates.outlook(self.rank.paused)
        for request, future in zip(requests, futures, strict=True):
            try:
                self.rank.engine.check(request, weights_expected=weights_expected)
                with self._lock:
                    if self.error is not None:
                        raise self.error
                    if request.request_id in self._samples:
                        raise ValueError(f"request id {request.request_id!r} is in flight already")
                    self._samples[request.request_id] = future, on_delta
                admitted.append(_seeded(request))
            except (ValueError, EngineFailed) as error:
                future.set_exception(error)
        if admitted:
            arguments = {"requests": admitted, "streams": on_delta is not None, "adapter": adapter}
            self._commands.put(_Command("add", arguments))
        return futures

    def abort(self, request_ids: list[str] | None) -> None:
        """Abort the given requests, or all if None, keeping their partial output. Unknown ids are ignored."""
        self._commands.put(_Command("abort", {"request_ids": request_ids}))

    def call(self, command: str, /, **arguments: Any) -> Future[Any]:
        """Queue a command for every rank; the future has the leader's result."""
        future: Future[Any] = Future()
        with self._lock:
            if self.error is not None:
                future.set_exception(self.error)
                return future
            self._commands.put(_Command(command, arguments, future))  # Under the lock, so that `_resolve_all` sees it.
        return future

    def outstanding(self) -> int:
        """Return the number of requests that have been submitted and have not finished."""
        return len(self._samples)

    def progress(self) -> Progress:
        """Return the step loop's iteration count and current activity. This also works on follower ranks."""
        progress = Progress(self.turns, self._activity)
        if progress.activity is Activity.STEP and is_compiling(self.ident):
            return Progress(progress.turns, Activity.COMPILING)
        return progress

    # -- the loop -----------------------------------------------------------------------------------------------

    def run(self) -> None:
        enter_thread(self._device)
        try:
            while True:
                if not self._has_step():
                    self._activity = Activity.IDLE
                    self._note_idle()
                if self.is_leader:  # An idle leader blocks until a command arrives.
                    self._taken.extend(_take_for_a_step(self._commands, 0.0 if self._has_step() else HEARTBEAT_S))
                if self._alone:
                    self._set_clock(time.monotonic_ns())
                else:
                    self._share()
                had_commands = bool(self._taken)
                while self._taken:
                    self._execute(self._taken[0])
                    self._taken.popleft()
                if had_commands and not self._alone:  # A command may have had different effects on the ranks.
                    self._follow_leader()
                if self._has_step() and self._common_adapter != self.rank.adapter.name:
                    self._end_requests_for_other_adapters()
                # Commands may have paused or emptied the engine. All ranks get the same answer here.
                if self._has_step():
                    self._step()
                self.turns += 1
        except Exception as error:  # Any error ends the cell.
            self._fail(error)

    def _share(self) -> None:
        """Broadcast the leader's dequeued commands to the followers."""
        if self._follow_leader():
            shared = [[(c.name, c.arguments) for c in self._taken]]
            dist.broadcast_object_list(shared, group=self.group, group_src=0)
            if not self.is_leader:
                self._taken.extend(_Command(name, arguments) for name, arguments in shared[0])

    def _follow_leader(self) -> int:
        """Adopt the leader's clock, and return how many commands the leader has dequeued. Collective over the cell.

        Raises RuntimeError if this rank's engine state has diverged from the leader's.
        """
        state = {"readiness to step": int(self._has_step()), **self.rank.engine.lockstep_state}
        message = torch.tensor([len(self._taken), time.monotonic_ns(), *state.values()])
        dist.broadcast(message, group=self.group, group_src=0)
        count, now_ns, *leader_values = message.tolist()
        self._set_clock(now_ns)
        for (name, local_value), leader_value in zip(state.items(), leader_values, strict=True):
            if local_value != leader_value:
                raise RuntimeError(
                    f"the ranks have diverged after {self.steps} steps: the {name} is {local_value} here, but "
                    f"{leader_value} on rank 0; check that all nodes have the same GPUs, libraries and tokenizer"
                )
        return count

    def _set_clock(self, now_ns: int) -> None:
        if self.rank.engine.built:
            self.rank.engine.scheduler.now = now_ns / 1e9

    def _has_step(self) -> bool:
        engine = self.rank.engine
        if engine.suspended:
            return False
        return engine.has_work and (not self.rank.paused or engine.only_aborted_left)

    def _note_idle(self) -> None:
        if self._busy is not None:
            (begin, end, steps), self._busy = self._busy, None
            add_span("engine", "generate", begin, end, steps=steps)

    def _step(self) -> None:
        begin, _, steps = self._busy or (time.time(), 0.0, 0)
        self._activity = Activity.STEP
        result = self.rank.engine.step()
        self.steps += 1
        self.stepped_at = time.monotonic()
        self._busy = begin, time.time(), steps + 1
        if self.is_leader and self._prefill_log.is_due(self.stepped_at):
            self._prefill_log.note(self.rank.engine.counters.prefill, self.stepped_at)
        for delta in result.deltas:
            _, on_delta = self._samples.get(delta.request_id, (None, None))
            if on_delta is not None:
                on_delta(delta)
        for output in result.finished:
            self._finish(output)

    def _end_requests_for_other_adapters(self) -> None:
        """End the requests that ask for another LoRA adapter than the loaded one.

        This runs only before a step, because a trainer may unload an adapter and load it again within one pause.
        """
        loaded = self._common_adapter = self.rank.adapter.name
        mismatched = {name: wanted for name, wanted in self._adapters.items() if wanted != loaded}
        for output in self.rank.engine.abort(list(mismatched)):
            wanted = mismatched[output.request_id] or None
            problem = f"lora_path: this server generates with {loaded or 'no adapter'}, not with {wanted!r:.80}"
            self._resolve(replace(output, error=problem), None if output.output_ids else _WrongAdapter(problem))

    def _add(self, requests: list[GenerationRequest], streams: bool, adapter: str | None) -> None:
        for request in requests:
            self.rank.engine.add(request, streams=streams)
            if adapter is not None:
                self._adapters[request.request_id] = adapter
        if adapter not in (None, self._common_adapter):
            self._common_adapter = None

    def _execute(self, command: _Command) -> None:
        if command.name == "add":
            self._add(**command.arguments)
        elif command.name == "abort":
            self._abort(**command.arguments)
        elif command.name == "probe":
            self.rank.add_probes(**command.arguments)
        elif command.name == "probe_base_weights":
            self._probe_base_weights(**command.arguments)
        elif command.name in _QUICK:
            self._call(command)
        else:
            self._activity = Activity.COMMAND
            if self._probe is not None:
                for output in self._probe.forget():
                    self._resolve(output)
            self._call(command)
            self._activity = Activity.STEP

    def _abort(self, request_ids: list[str] | None) -> None:
        for output in self.rank.engine.abort(request_ids):
            self._finish(output)
        if self._probe is not None:
            for output in self._probe.release(request_ids):
                self._resolve(output)

    def _submit_probes(self, probes: Probes) -> None:
        self._commands.put(_Command("probe", {"probes": probes}))

    def _probe_base_weights(self, cause: str) -> None:
        """After the probes failed with a LoRA adapter, rerun them without it, and fail the cell if they still fail.

        If only the adapter is at fault, just the held-back samples fail.
        """
        base_weights_fail = self.rank.fails_without_adapter()
        if self._probe is None:
            return
        if base_weights_fail:
            raise NonFiniteLogits(cause)
        for output in self._probe.forget():
            self._resolve(replace(output, error=f"{output.error}; the model works without the LoRA adapter"))

    def _call(self, command: _Command) -> None:
        result, error = None, None
        try:
            with span("commands", command.name):
                if (method := getattr(self.rank, f"do_{command.name}", None)) is None:
                    raise ValueError(f"unknown command {command.name!r}")
                result = method(**command.arguments)
        except Exception as caught:  # The error is reported to the command's caller and to the other ranks.
            error = caught
        if not self._alone:
            error = self._cause(command.name, error)
        if command.future is not None:
            _settle(command.future, error or result)

    def _cause(self, name: str, error: Exception | None) -> Exception | None:
        """Gather all ranks' errors from the command `name`, and return the one to report, or None.

        This rank's own error takes precedence. The errors of other ranks are combined into a ValueError if each is a
        ValueError, and otherwise into a CommandError.
        """
        local_cause = None
        if error is not None and not isinstance(error, OtherRankFailed):
            local_cause = f"{type(error).__name__}: {error}", isinstance(error, ValueError)
        causes_by_rank = from_all_ranks(local_cause, self.group)
        causes = {rank: cause for rank, cause in enumerate(causes_by_rank) if cause is not None}
        if local_cause is not None or not causes:
            return error
        summary = "; ".join(f"rank {rank}: {message}" for rank, (message, _) in causes.items())
        if all(wrong_input for _, wrong_input in causes.values()):
            return ValueError(summary)
        return CommandError(f"{name}: {summary}")

    # -- completion and failure ----------------------------------------------------------------------------------------

    def _finish(self, output: GenerationOutput) -> None:
        """Deliver an engine output to its caller, unless it has non-finite logits and must wait for the probe prompts."""
        try:
            outputs = [output] if self._probe is None else self._probe.sift(output)
        except NonFiniteLogits as error:
            if not self.rank.adapter.name:
                raise
            self._commands.put(_Command("probe_base_weights", {"cause": str(error)}))
            return
        for released in outputs:
            self._resolve(released)

    def _resolve(self, output: GenerationOutput, error: Exception | None = None) -> None:
        self._adapters.pop(output.request_id, None)
        with self._lock:
            future, _ = self._samples.pop(output.request_id, (None, None))
        if future is not None:  # Only the leader has a future.
            _settle(future, error or output)

    def _resolve_all(self, error: EngineFailed) -> None:
        with self._lock:
            self.error = error
            samples, self._samples = self._samples, {}
        for future, _ in samples.values():
            future.set_exception(error)
        self._taken.extend(take_all(self._commands, 0.0))
        for command in self._taken:
            if command.future is not None:
                command.future.set_exception(error)

    def _fail(self, error: BaseException) -> None:
        cause = f"{type(error).__name__}: {error}"
        logger.error("engine of %s failed:", self.name, exc_info=error)
        if not self.is_leader:
            try:
                self.store.set("engine-error", f"rank {self.group.rank()}: {cause}")
                time.sleep(0.1)  # Let the message reach the store before the connection closes.
            finally:  # This must run even if the store died with the leader.
                os._exit(1)
        if not self._alone:  # A follower's error is more informative than the leader's failed collective.
            with contextlib.suppress(RuntimeError):  # No follower has reported an error.
                self.store.wait(["engine-error"], timedelta(seconds=1))
                cause = f"{self.store.get('engine-error').decode()} (the leader saw {cause})"
        self._resolve_all(EngineFailed(cause))


def _take_for_a_step(commands: SimpleQueue[_Command], wait_s: float) -> list[_Command]:
    """Dequeue as many commands as may run between two steps. Wait up to `wait_s` for the first."""
    taken: list[_Command] = []
    tokens = 0
    with contextlib.suppress(Empty):
        while len(taken) < _COMMANDS_PER_STEP and tokens < _PROMPT_TOKENS_PER_STEP:
            taken.append(command := commands.get(timeout=0.0 if taken else wait_s))
            if command.name == "add":
                tokens += sum(len(request.prompt_ids) for request in command.arguments["requests"])
    return taken


def _seeded(request: GenerationRequest) -> GenerationRequest:
    """Give a request without a seed a random one. The leader chooses it, because all ranks must sample alike."""
    if request.sampling.seed is not None:
        return request
    return replace(request, sampling=request.sampling.with_seed(secrets.randbits(63)))


def _settle(future: Future[Any], outcome: object) -> None:
    """Complete `future` with a result, with an error, or with the outcome of another future once it has one."""
    if isinstance(outcome, Future):
        outcome.add_done_callback(lambda done: _settle(future, done.exception() or done.result()))
    elif isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
