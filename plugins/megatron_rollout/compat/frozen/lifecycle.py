"""b584427's state machine for one rollout cell. It performs no I/O, and `Generation` no longer uses it.

Each call returns a `Transition` with the steps that the caller must run on the cell's ranks. Calls are idempotent, and
an illegal one raises `IllegalState`. A STALE cell serves again only after `start_refit` and `mark_refitted`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import TracebackType

from megatron_rollout.compat.frozen.lifecycle_states import (
    HINTS,
    TAGS,
    Asleep,
    Awake,
    Created,
    Dead,
    Paused,
    Refitting,
    Resting,
    ShutDown,
    Stale,
    State,
    Step,
    Suspended,
    describe,
)
from megatron_rollout.config import Timeouts
from megatron_rollout.generation import IllegalState
from megatron_rollout.types import check_version


class Transition:
    """Steps to run before `deadline`. A `with` block commits the new state, or marks the cell dead if it raises."""

    def __init__(
        self, owner: CellLifecycle, operation: str, steps: Sequence[Step], target: State, *, version: int | None = None
    ) -> None:
        self._owner = owner
        self.operation = operation
        self.steps = tuple(steps)
        self.target = target
        self.version = version
        self.deadline = owner.now() + owner.time_for(self.steps)
        self.done = False

    def __bool__(self) -> bool:
        return bool(self.steps)

    def remaining_s(self) -> float:
        return max(0.0, self.deadline - self._owner.now())

    def commit(self) -> None:
        """Enter the target state, unless the cell has died or was shut down meanwhile."""
        if not self.done:
            self.done = True
            self._owner._committed(self)

    def cancel(self) -> None:
        """Keep the previous state. No step may have started."""
        if not self.done:
            self.done = True
            if self._owner._pending is self:
                self._owner._pending = None

    def fail(self, reason: str) -> None:
        """Mark the cell as dead because a step failed."""
        if not self.done:
            self.done = True
            self._owner._failed(self, reason)

    def __enter__(self) -> Transition:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        if error is None:
            self.commit()
        else:
            self.fail(f"{type(error).__name__}: {error}")


class CellLifecycle:
    """The state of one rollout cell. It is not thread-safe.

    Args:
        version: The version of the checkpoint's weights, or None if they are not loaded.
        release: What sleeping does with the weights: "offload", "discard", or "shared" if the trainer owns them.
        keep_prefix_cache: Keep the prefix cache across refits.
    """

    def __init__(
        self,
        cell: int,
        *,
        version: int | None = 0,
        colocated: bool = False,
        release: str = "offload",
        recomputes_kv_cache: bool = False,
        keep_prefix_cache: bool = False,
        timeouts: Timeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if release not in ("offload", "discard", "shared"):
            raise ValueError(f"release must be offload, discard or shared, got {release!r}")
        self.cell = cell
        self.colocated = colocated
        self.recomputes_kv_cache = recomputes_kv_cache
        self._release = release
        self._keep_prefix_cache = keep_prefix_cache
        self._timeouts = timeouts or Timeouts()
        self._clock = clock
        self._state: State = Created(version)
        self._pending: Transition | None = None
        self._newest = -1 if version is None else version

    @property
    def state(self) -> State:
        """The current state, after applying expired deadlines."""
        self._expire()
        return self._state

    @property
    def version(self) -> int | None:
        return getattr(self.state, "version", None)

    @property
    def takes_requests(self) -> bool:
        return isinstance(self.state, Awake) and self._pending is None

    def check_generate(self) -> None:
        """Raise IllegalState unless the cell accepts requests."""
        self._begin("generate")
        if not isinstance(self._state, Awake):
            raise self._illegal("generate")

    def now(self) -> float:
        return self._clock()

    def time_for(self, steps: Sequence[Step]) -> float:
        limits = {Step.INITIALISE: self._timeouts.start_s, Step.STOP: self._timeouts.shutdown_s}
        return sum(limits.get(step, self._timeouts.lifecycle_s) for step in steps)

    def prepare_for_generation(self, tags: Sequence[str] | None = None) -> Transition:
        """Start or wake the engine. The tags ["weights"] only reallocate the weights."""
        operation = "prepare_for_generation"
        if unknown := set(tags or ()) - set(TAGS):
            raise ValueError(f"unknown tags {sorted(unknown)}; choose among {list(TAGS)}")
        state = self._begin(operation)
        weights_only = bool(tags) and set(tags or ()) == {"weights"}
        if isinstance(state, Stale):
            return self._start(
                operation, self._weights_back(state.origin), replace(state, origin=_resident(state.origin))
            )
        if weights_only:
            return self._start(operation, self._weights_back(state), _resident(state))
        match state:
            case Awake():
                return self._start(operation, (), state)
            case Created(int(version)):
                return self._start(operation, (Step.INITIALISE,), Awake(version))
            case Paused(version):
                return self._start(operation, (Step.UNPAUSE,), Awake(version))
            case Suspended(int(version)):
                return self._start(operation, (Step.RESUME, Step.UNPAUSE), Awake(version))
            case Asleep(None, _):
                stale = Stale("the weights were discarded at the last sleep", Asleep(None, resident=True))
                return self._start(operation, (*self._weights_back(state), *self._abort(state)), stale)
            case Asleep(int(version), _):
                return self._start(operation, (*self._weights_back(state), Step.RESUME, Step.UNPAUSE), Awake(version))
        raise self._illegal(operation, "a refit has to bring weights first" if isinstance(state, Created) else None)

    def finish_generation(self, release_gpu: bool = True) -> Transition:
        """Put a colocated cell to sleep, or clear the caches of a dedicated one."""
        operation = "finish_generation"
        state = self._begin(operation)
        if isinstance(state, Refitting):
            raise self._illegal(operation)
        if not self.colocated:
            has_engine = isinstance(state, Awake | Paused | Suspended)
            return self._start(operation, (Step.CLEAR_CACHES,) if has_engine else (), state)
        if not release_gpu:
            return self._start(operation, (), state)
        stale = state if isinstance(state, Stale) else None
        engine = stale.origin if stale else state
        if not isinstance(engine, Awake | Paused | Suspended):
            return self._start(operation, (), state)
        steps = [*self._quiet(engine), Step.RELEASE_CACHE]
        kept = None if self._release == "discard" else engine.version
        if self._release != "shared":
            steps.append(Step.DISCARD_WEIGHTS if kept is None else Step.OFFLOAD_WEIGHTS)
        steps.append(Step.EMPTY_DEVICE_CACHE)
        asleep = Asleep(kept, resident=self._release == "shared")
        return self._start(operation, steps, replace(stale, origin=asleep) if stale else asleep)

    def pause_generation(self) -> Transition:
        state = self._begin("pause_generation")
        match state:
            case Awake(version):
                return self._start("pause_generation", (Step.PAUSE,), Paused(version))
            case Suspended():
                return self._start("pause_generation", (), replace(state, paused=True))
            case Paused() | Stale():
                return self._start("pause_generation", (), state)
        raise self._illegal("pause_generation")

    def continue_generation(self) -> Transition:
        state = self._begin("continue_generation")
        match state:
            case Paused(version):
                return self._start("continue_generation", (Step.UNPAUSE,), Awake(version))
            case Suspended():
                return self._start("continue_generation", (), replace(state, paused=False))
            case Awake() | Stale():
                return self._start("continue_generation", (), state)
        raise self._illegal("continue_generation")

    def invalidate_kv_cache(self) -> Transition:
        state = self._begin("invalidate_kv_cache")
        has_engine = isinstance(state, Awake | Paused | Suspended)
        return self._start("invalidate_kv_cache", (Step.CLEAR_CACHES,) if has_engine else (), state)

    def suspend_for_refit(self) -> Transition:
        """Stop the engine between two steps. Running requests wait."""
        state = self._begin("suspend_for_refit")
        match state:
            case Awake(version) | Paused(version):
                target = Suspended(version, paused=isinstance(state, Paused))
                return self._start("suspend_for_refit", self._quiet(state), target)
            case Created() | Suspended() | Asleep() | Stale():
                return self._start("suspend_for_refit", (), state)
        raise self._illegal("suspend_for_refit")

    def start_refit(self) -> Transition:
        """Begin a transfer. The cell becomes STALE unless `mark_refitted` follows within `Timeouts.refit_s`."""
        state = self._begin("start_refit")
        origin = state.origin if isinstance(state, Stale) else state
        if isinstance(origin, Asleep) and not origin.resident:
            raise self._illegal("start_refit", 'call prepare_for_generation(tags=["weights"]) first')
        if not isinstance(origin, Created | Suspended | Asleep):
            hint = "call suspend_for_refit first" if isinstance(origin, Awake | Paused) else None
            raise self._illegal("start_refit", hint)
        late = isinstance(state, Stale) and not state.aborted
        target = Refitting(origin, self.now() + self._timeouts.refit_s)
        return self._start("start_refit", self._abort(origin) if late else (), target)

    def mark_refitted(self, version: int) -> Transition:
        """Complete the transfer. Raises ValueError if `version` is older than an earlier one."""
        state = self._begin("mark_refitted")
        check_version(version, self._newest)
        if isinstance(state, Created | Suspended | Asleep) and state.version == version:
            return self._start("mark_refitted", (), state)
        if not isinstance(state, Refitting):
            raise self._illegal("mark_refitted", "start_refit has to come before")
        target = replace(state.origin, version=version)
        if isinstance(target, Created):
            return self._start("mark_refitted", (), target)
        caches = () if self._keep_prefix_cache else (Step.CLEAR_CACHES,)
        return self._start("mark_refitted", (*caches, Step.STAMP_VERSION), target, version=version)

    def resume_after_refit(self) -> Transition:
        """Serve again, unless the cell is asleep or stale."""
        state = self._begin("resume_after_refit")
        match state:
            case Suspended(int(version), paused):
                steps = (Step.RESUME,) if paused else (Step.RESUME, Step.UNPAUSE)
                return self._start("resume_after_refit", steps, Paused(version) if paused else Awake(version))
            case Created(int(version)):
                return self._start("resume_after_refit", (Step.INITIALISE,), Awake(version))
            case Awake() | Paused() | Asleep() | Stale() | Created():
                return self._start("resume_after_refit", (), state)
        raise self._illegal("resume_after_refit")

    def landed(self, version: int) -> None:
        """Record a whole refit that the ranks have performed by themselves."""
        check_version(version, self._newest)
        if not isinstance(self.state, Refitting):
            self.suspend_for_refit().commit()
            if isinstance(self.state, Asleep | Stale):
                self.prepare_for_generation(["weights"]).commit()
            self.start_refit().commit()
        self.mark_refitted(version).commit()

    def mark_stale(self, reason: str) -> Transition:
        """Become STALE at once. The caller must still run the returned steps."""
        state = self._begin("mark_stale", interrupts=True)
        match state:
            case Stale():
                abort = () if state.aborted else self._abort(state.origin)
                return self._start_now("mark_stale", abort, replace(state, aborted=True))
            case Refitting(origin):
                return self._start_now("mark_stale", self._abort(origin), Stale(reason, _torn(origin)))
            case Created() | Asleep():
                return self._start_now("mark_stale", self._abort(state), Stale(reason, state))
            case Awake(version) | Paused(version) | Suspended(version):
                steps = (*self._abort(state), *self._quiet(state))
                return self._start_now("mark_stale", steps, Stale(reason, Suspended(version)))
        raise self._illegal("mark_stale")

    def mark_dead(self, reason: str) -> None:
        self._pending = None
        if not isinstance(self._state, Dead | ShutDown):
            self._state = Dead(reason)

    def restarted(self, *, has_engine: bool = False) -> None:
        """Move a dead cell to STALE after its processes were replaced."""
        if not isinstance(self.state, Dead):
            raise self._illegal("restarted", "only a dead cell is restarted")
        self._state = Stale("restarted, waits for a refit", Suspended(None) if has_engine else Created(None))

    def shutdown(self) -> Transition:
        """Become SHUT_DOWN at once. The caller must still run the returned steps."""
        self._expire()
        if isinstance(self._state, ShutDown):
            return Transition(self, "shutdown", (), self._state)
        self._pending = None
        steps = () if isinstance(self._state, Dead) else (*self._abort(self._state), Step.STOP)
        return self._start_now("shutdown", steps, ShutDown())

    def _begin(self, operation: str, *, interrupts: bool = False) -> State:
        self._expire()
        if isinstance(self._state, Dead | ShutDown):
            raise self._illegal(operation)
        if self._pending is not None:
            if not interrupts:
                busy = self._pending.operation
                raise IllegalState(
                    f"rollout cell {self.cell} is {describe(self._state)} and in the middle of {busy} (up to "
                    f"{self._pending.remaining_s():.1f} s more): {operation} has to wait for it"
                )
            self._pending = None
        return self._state

    def _start(self, operation: str, steps: Sequence[Step], target: State, *, version: int | None = None) -> Transition:
        transition = Transition(self, operation, steps, target, version=version)
        self._pending = transition
        if not steps:
            transition.commit()
        return transition

    def _start_now(self, operation: str, steps: Sequence[Step], target: State) -> Transition:
        self._state = target
        return self._start(operation, steps, target)

    def _committed(self, transition: Transition) -> None:
        if self._pending is not transition:
            return
        self._pending = None
        self._state = transition.target
        version = getattr(transition.target, "version", None)
        if version is not None:
            self._newest = max(self._newest, version)

    def _failed(self, transition: Transition, reason: str) -> None:
        if self._pending is transition:
            self.mark_dead(f"{transition.operation} failed: {reason}")

    def _expire(self) -> None:
        pending = self._pending
        if pending is not None and self.now() > pending.deadline:
            seconds = self.time_for(pending.steps)
            steps = ", ".join(step.value for step in pending.steps)
            pending.fail(f"{steps} not done by all ranks within {seconds:g} s")
        if isinstance(self._state, Refitting) and self._pending is None and self.now() > self._state.deadline:
            reason = f"its refit was not complete within {self._timeouts.refit_s:g} s"
            self._state = Stale(reason, _torn(self._state.origin), aborted=False)

    def _abort(self, state: State) -> tuple[Step, ...]:
        engine = state.origin if isinstance(state, Stale | Refitting) else state
        return () if isinstance(engine, Created) else (Step.ABORT_REQUESTS,)

    def _quiet(self, state: State) -> tuple[Step, ...]:
        if isinstance(state, Awake):
            return (Step.PAUSE, Step.SUSPEND)
        return (Step.SUSPEND,) if isinstance(state, Paused) else ()

    def _weights_back(self, state: State) -> tuple[Step, ...]:
        if not isinstance(state, Asleep) or state.resident:
            return ()
        return (Step.ALLOCATE_WEIGHTS,) if state.version is None else (Step.ONLOAD_WEIGHTS,)

    def _illegal(self, operation: str, hint: str | None = None) -> IllegalState:
        help_ = hint or HINTS.get(type(self._state), "")
        return IllegalState(f"rollout cell {self.cell} is {describe(self._state)}: {operation} is refused; {help_}")


def _resident[S](state: S) -> S:
    return replace(state, resident=True) if isinstance(state, Asleep) else state


def _torn(origin: Resting) -> Resting:
    return replace(origin, version=None)


class CapturedVersion:
    """The weight version that the driver has declared for captured tokens."""

    def __init__(self, *, expose_http: bool) -> None:
        self._expose_http = expose_http
        self._ready = False
        self.version: int | None = None

    def setup_token_capture(self) -> None:
        if not self._expose_http:
            raise ValueError("setup_token_capture needs the HTTP servers, but expose_http is False")
        self._ready = True

    def set_rollout_weight_version(self, version: int) -> None:
        if not self._ready:
            raise RuntimeError("set_rollout_weight_version before setup_token_capture")
        check_version(version, -1 if self.version is None else self.version)
        self.version = version
