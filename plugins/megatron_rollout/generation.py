"""The driver's handle on all rollout cells: `Generation`.

What an engine is in its ranks know, and they do nothing twice (`rollout_rank`), so every call may be repeated. The
driver keeps only what no rank can know: what was asked of all cells, and which of them hold the run's weights.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from enum import Enum
from typing import Any, NamedTuple

from megatron_rollout.config import RolloutConfig, rollout_spec
from megatron_rollout.distributed.ports import FrontendSettings
from megatron_rollout.driver.cell import MakeActors, RolloutCell
from megatron_rollout.driver.dispatch import Dispatcher, Router, StaticRouter
from megatron_rollout.ray_utils import get
from megatron_rollout.threads import Threads
from megatron_rollout.types import GenerationOutput, GenerationRequest, check_version

#: What can be brought back by name, as in SGLang's memory tags. ["weights"] alone never wakes an engine.
TAGS = ("weights", "kv_cache", "cuda_graph")
#: Seconds between two calls of `while_waiting`.
_TURN_S = 0.5


class State(Enum):
    """What a rollout cell is in, and what would help who wants it to generate."""

    AWAKE = "nothing is wrong"
    CREATED = "a refit has to bring its weights first"
    PAUSED = "call continue_generation first"
    SUSPENDED = "call resume_after_refit first"
    ASLEEP = "call prepare_for_generation first"
    STALE = "a refit has to succeed first"
    DEAD = "it has to be replaced first"
    SHUT_DOWN = "make another Generation"


class CellState(NamedTuple):
    """version: of the weights that the cell holds; None if it lacks the run's, for `reason`."""

    state: State
    version: int | None = None
    reason: str = ""

    def __str__(self) -> str:
        return f"{self.state.name} ({self.reason})" if self.reason else self.state.name


class IllegalState(RuntimeError):
    """The call makes no sense now. The message names a cell, what it is in, and what would help."""


class GenerationFailed(RuntimeError):
    """More samples failed than `max_failed_fraction` allows; the message names the first: its index, cell and cause."""


class Generation:
    """Generation on rollout cells, each one TP·PP replica with one megatron-core engine and one leader.

    make_actors(cell): its actors, one a rank, rank 0 the leader. They are `RolloutWorker`s (or of a class that also trains)
    which are started here; with `config.colocate` those of the trainer cell, which generate already.
    seed: of the run. ports: {cell: what was reserved for its leader}. keep_partial: see `Dispatcher`.

    No call waits longer than `config.timeouts` say. A cell that fails in one is dead, and the call goes on with the
    others; it raises the first failure if no cell is left and none is replaced. The constructor raises what the first
    cell raised that did not start.
    """

    def __init__(
        self,
        config: RolloutConfig,
        make_actors: MakeActors,
        *,
        hf_checkpoint: str,
        seed: int = 1,
        ports: Mapping[int, int] | None = None,
        keep_partial: bool = False,
    ) -> None:
        self.config, self.spec = config, rollout_spec(config, hf_checkpoint)
        self.seed = seed
        self.newest_version = 0  # of the run's weights, whoever brings them; it only grows
        #: called about twice a second by the thread that waits in `run`: what replaces dead cells hooks in here
        self.while_waiting: Callable[[], None] = lambda: None
        self._ports = dict(ports or {})
        self._asked = State.CREATED  # of all cells
        self._paused = False
        self.cells = {index: RolloutCell(index, make_actors(index)) for index in range(config.num_cells)}
        try:
            if not config.colocate:
                self._start_cells()
            self.dispatcher = Dispatcher(self.cells.values(), self._router(), keep_partial=keep_partial)
            if self.spec.load_weights:
                for cell in self.cells.values():
                    cell.version, cell.reason = 0, ""
                self.prepare_for_generation()
            else:
                self.dispatcher.router.up.clear()
        except BaseException:
            self.shutdown()
            raise

    def _start_cells(self) -> None:
        """Side by side. Raises the first failure after every start has ended."""
        limit = self.config.timeouts.start_s
        with Threads(len(self.cells)) as pool:
            list(pool.map(lambda cell: cell.start(self.spec, timeout_s=limit, seed=self.seed), self.cells.values()))

    def _router(self) -> Router | StaticRouter:
        engine = self.spec.engine
        if engine.deterministic:
            return StaticRouter(self.cells)
        return Router(
            self.cells,
            # a quarter more than an engine runs at once, so that none waits for the driver between two steps
            max_in_flight=max(1, engine.max_requests * 5 // 4),
            # without a prefix cache nothing is gained where a prompt has been before
            max_imbalance_tokens=8192 if engine.enable_prefix_caching else 0,
        )

    # -- samples --------------------------------------------------------------------------------------------------

    def run(self, requests: Sequence[GenerationRequest]) -> list[GenerationOutput]:
        """Outputs of `requests`, in their order. Failed ones are among them (finish_reason "error").

        Raises TimeoutError after `config.timeouts.generate_s`; the samples that are left are aborted.
        """
        if not requests:
            return []
        self.check_generate()
        outputs = self.dispatcher.submit(requests)
        limit = self.config.timeouts.generate_s
        end = time.monotonic() + limit
        try:
            while left := wait(outputs, max(0.0, min(_TURN_S, end - time.monotonic()))).not_done:
                if time.monotonic() >= end:
                    raise TimeoutError(f"{len(left)} of {len(requests)} samples not done in {limit:g} s")
                self.while_waiting()
        except BaseException:
            self.dispatcher.abort(request.request_id for request in requests)
            raise
        return [output.result() for output in outputs]

    def check_failures(self, outputs: Sequence[GenerationOutput]) -> None:
        """Raise GenerationFailed if more than `max_failed_fraction` of `outputs` are errors."""
        failed = [(i, o) for i, o in enumerate(outputs) if o.finish_reason == "error"]
        allowed = self.config.max_failed_fraction
        if len(failed) > allowed * len(outputs):
            raise GenerationFailed(
                f"{len(failed)} of {len(outputs)} samples failed (--max-failed-fraction {allowed}); "
                f"the first: {describe_failure(*failed[0])}"
            )

    def check_generate(self) -> None:
        """Raises IllegalState if no cell would answer a request and none is being replaced."""
        serves = any(state.state is State.AWAKE for state in self.states.values())
        if not serves and not self.dispatcher.may_recover():
            self._refuse("generate")

    # -- life cycle -----------------------------------------------------------------------------------------------

    def prepare_for_generation(self, tags: Sequence[str] | None = None) -> bool:
        """Start or wake the engines. tags ["weights"] only brings the weights' memory back, for a refit to fill."""
        if unknown := set(tags or ()) - set(TAGS):
            raise ValueError(f"unknown tags {sorted(unknown)}; choose among {list(TAGS)}")
        if tags and set(tags) == {"weights"}:
            if self._asked is State.ASLEEP:
                self._everywhere("resume_memory", tags=("weights",))
            return True
        if self._asked is State.CREATED and all(cell.version is None for cell in self._living.values()):
            self._refuse("prepare_for_generation")
        self._serve()
        if self._paused:
            self.continue_generation()
        return True

    def finish_generation(self, release_gpu: bool = True) -> bool:
        """Colocated: sleep, so that training has the memory (or go on serving without `release_gpu`). Otherwise only
        caches that no request uses are dropped."""
        if not self.config.colocate:
            self._everywhere("drop_prefix_cache")
        elif release_gpu:
            self._asked = State.ASLEEP
            self._everywhere("release_memory")
        return True

    def pause_generation(self) -> None:
        """Take no engine step until `continue_generation`; requests wait."""
        self._paused = True
        self._everywhere("pause")

    def continue_generation(self) -> None:
        self._everywhere("resume")
        self._paused = False

    def suspend_for_refit(self) -> None:
        """Stop the engines between two steps; requests in flight wait, their KV cache as its mode says."""
        if self._asked is State.AWAKE:
            self._asked = State.SUSPENDED
            self._everywhere("suspend")

    def resume_after_refit(self) -> None:
        """Serve again; requests in flight go on. Cells that got their first weights start their engines now."""
        if self._asked is not State.ASLEEP:
            self._serve()

    def shutdown(self) -> bool:
        """End all cells, and return when their processes are gone (those of a trainer are left alone). Idempotent."""
        if (dispatcher := getattr(self, "dispatcher", None)) is not None:
            dispatcher.close()
            dispatcher.fail_all("the generation was shut down")
            self._asked = State.SHUT_DOWN
        cells, self.cells = self.cells, {}
        if not self.config.colocate:
            for cell in cells.values():
                cell.kill(self.config.timeouts.shutdown_s)
        return True

    def __del__(self) -> None:
        """What was forgotten is ended with the object."""
        if getattr(self, "cells", None):
            self.shutdown()

    # -- weights --------------------------------------------------------------------------------------------------

    def next_version(self, version: int | None = None) -> int:
        """The version of weights that are about to come: `version`, by default the next one. Raises ValueError if it is
        below the newest."""
        if version is None:
            version = self.newest_version + 1
        check_version(version, self.newest_version)
        self.newest_version = version
        return version

    def refitted(self, cell: RolloutCell, version: int) -> None:
        """The ranks of `cell` hold `version`. It serves from now on, or as soon as all cells are to serve.

        `cell` is the one that was refitted: its replacement has other processes, and this says nothing of them.
        """
        if not self._lives(cell):
            return
        self.newest_version = max(self.newest_version, version)
        cell.version, cell.reason = version, ""
        if self._asked is State.CREATED:
            self._asked = State.AWAKE
        if self._asked is State.AWAKE:
            self._each(self._take_requests, [cell])

    def refit_failed(self, cell: RolloutCell, cause: str, *, version: int) -> None:
        """`cell` lacks the run's weights, `version`: it gets no request until a later refit. Does not wait for the cell."""
        if not self._lives(cell):
            return
        cell.version, cell.reason = None, cause
        self.dispatcher.cell_down(cell.index, f"refit failed: {cause}")
        if self.config.expose_http:
            cell.leader.expect_version.remote(version)

    # -- cells ----------------------------------------------------------------------------------------------------

    @property
    def live_cells(self) -> list[int]:
        """Those that get requests."""
        return sorted(self.dispatcher.router.up)

    @property
    def states(self) -> dict[int, CellState]:
        """What each cell is in."""
        return {cell.index: self._state(cell) for cell in list(self.cells.values())}

    def _state(self, cell: RolloutCell) -> CellState:
        if not self._lives(cell):
            return CellState(State.DEAD)
        state = State.PAUSED if self._paused and self._asked is State.AWAKE else self._asked
        if cell.version is None and state not in (State.CREATED, State.ASLEEP):
            state = State.STALE
        return CellState(state, cell.version, cell.reason)

    @property
    def dp_openai_server_base_urls(self) -> list[str]:
        """`http://host:port/v1` of every cell's server, in the order of the cells; empty before there are any."""
        return [cell.url for _, cell in sorted(self._living.items()) if cell.url]

    def call_all(
        self, command: str, /, *, cells: Sequence[int] | None = None, deadline_s: float | None = None, **kw: Any
    ) -> dict[int, Any]:
        """Execute a command on several cells at once: {cell: result or the exception it raised}."""
        chosen = self.live_cells if cells is None else list(cells)
        limit = deadline_s or self.config.timeouts.lifecycle_s
        return _side_by_side(lambda index: self.cells[index].call(command, deadline_s=limit, **kw), chosen)

    def replace(self, index: int, actors: Sequence[Any], *, pids: Sequence[int] = ()) -> RolloutCell:
        """Take in started processes as cell `index`. It gets requests once a refit has brought it the weights."""
        self.cells[index] = cell = RolloutCell(index, actors)
        cell.pids = list(pids)
        self.dispatcher.attach(cell)
        return cell

    def remove(self, index: int) -> None:
        """Forget a dead cell, whose processes somebody else ends."""
        self.cells.pop(index, None)

    def _lives(self, cell: RolloutCell) -> bool:
        return self.dispatcher.cells.get(cell.index) is cell

    @property
    def _living(self) -> dict[int, RolloutCell]:
        return {cell.index: cell for cell in list(self.cells.values()) if self._lives(cell)}

    def _refuse(self, operation: str) -> None:
        """Raises IllegalState, unless all cells are dead: what that means is the dispatcher's to say."""
        if self._asked is State.SHUT_DOWN:
            raise IllegalState(f"the rollout cells are SHUT_DOWN: {operation} is refused")
        for index, state in self.states.items():
            if state.state is not State.DEAD:
                raise IllegalState(f"rollout cell {index} is {state}: {operation} is refused; {state.state.value}")

    def _serve(self) -> None:
        """Every engine runs, and cells that hold the run's weights take requests."""
        self._everywhere("resume_memory", deadline_s=self.config.timeouts.start_s)  # it may capture CUDA graphs
        self._each(self._take_requests, [cell for cell in self._living.values() if cell.version is not None])
        self._asked = State.AWAKE

    def _everywhere(self, command: str, *, deadline_s: float | None = None, **arguments: Any) -> None:
        limit = deadline_s or self.config.timeouts.lifecycle_s
        self._each(lambda cell: cell.call(command, deadline_s=limit, **arguments), list(self._living.values()))

    def _each(self, action: Callable[[RolloutCell], Any], cells: Sequence[RolloutCell]) -> None:
        """`action` on `cells`, side by side. One that fails is dead: whatever it was, its ranks may disagree now."""
        if self._asked is State.SHUT_DOWN:
            self._refuse("the call")
        outcomes = _side_by_side(action, cells)
        failures = [(cell, outcome) for cell, outcome in outcomes.items() if isinstance(outcome, Exception)]
        for cell, error in failures:
            self.dispatcher.cell_died(cell, f"{type(error).__name__}: {error}")
        if failures and not self._living and not self.dispatcher.may_recover():
            raise failures[0][1]

    def _take_requests(self, cell: RolloutCell) -> None:
        if self.config.expose_http and not cell.url:
            # on the port that was reserved for the cell, its replacement too
            settings = FrontendSettings(host=self.config.host, token=self.config.token)
            call = cell.leader.serve_http.remote(settings, port=self._ports.get(cell.index, 0))
            cell.url = f"{get([call], self.config.timeouts.lifecycle_s)[0]}/v1"
        self.dispatcher.cell_up(cell.index)


def describe_failure(index: int, output: GenerationOutput) -> str:
    where = f" on cell {output.cell}" if output.cell is not None else ""
    return f"sample {index} ({output.request_id}){where}: {output.error}"


def _side_by_side[T](action: Callable[[T], Any], items: Sequence[T]) -> dict[T, Any]:
    """What `action` returned for each of `items`, or the exception that it raised."""
    with Threads(max(1, len(items))) as pool:
        futures = {item: pool.submit(action, item) for item in items}
        return {item: future.exception() or future.result() for item, future in futures.items()}
