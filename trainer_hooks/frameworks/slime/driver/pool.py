"""The driver's side of server supervision: it logs the supervisor's events, assigns GPUs and calls the servers."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import ray
from ray.actor import ActorHandle

from megatron_rollout.runtime.threads import Background, wait_until
from trainer_hooks.cells.supervision.calls import failed_calls
from trainer_hooks.cells.supervision.hardware import Slot, SlotTable
from trainer_hooks.cells.supervision.health import first_line
from trainer_hooks.cells.supervision.limits import AdaptiveTimeout
from trainer_hooks.cells.supervision.ray_threads import RayThreads
from trainer_hooks.cells.supervision.relocation import Relocation
from trainer_hooks.events.log import EventLog
from trainer_hooks.frameworks.driver.manager_watch import GenerationWatch, ManagerWatch
from trainer_hooks.frameworks.options.timeouts import command_limit
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.slime.servers.control import LogEntry, RolloutServer, ServerReport
from trainer_hooks.frameworks.slime.servers.service import ServerService
from trainer_hooks.frameworks.slime.servers.states import EXIT_S, START_FAILED
from trainer_hooks.stop.listener import listener

logger = logging.getLogger(__name__)

_POLL_S = 0.25
#: The end of a run waits this long for the supervisor's last events.
_LAST_POLL_S = 5.0


class ServerPool:
    """The driver's handle on the rollout servers that receive the policy's weights.

    Args:
        manager: The rollout manager. Its `server_control` is called once, and the manager must not be generating at
            that time.
        slots: The run's GPUs, or None if the framework decides where servers restart.
        relocation: Keeps the run's ledger, and moves servers.

    Attributes:
        given_up: The numbers of the servers that have used up their restarts.
        on_outage: Called at every poll of `watch` that finds a server out of service.
        threads: The threads that `watch` starts. They end after `close`, once a running emergency weight update has
            finished or its cells are gone.
    """

    def __init__(
        self,
        args: Namespace,
        manager: ActorHandle,
        slots: SlotTable | None,
        log: EventLog,
        relocation: Relocation | None = None,
    ) -> None:
        self._args = args
        self._manager = manager
        self._slots = slots
        self._relocation = relocation or Relocation(log)
        self._log = log
        options = view(args)
        self._first_slot = 0 if options.colocate else options.actor_num_nodes * options.actor_num_gpus_per_node
        self._logging = threading.Lock()
        self._fetching = threading.Lock()
        self._placing = threading.Lock()
        self.given_up: set[object] = set()
        self.on_outage: Callable[[], None] = lambda: None
        self._places: dict[int, list[Slot] | None] = {}
        #: The GPUs of each server's last start that is known, and the fields that name it in the log.
        self._last: dict[int, tuple[Sequence[Slot], dict[str, Any]]] = {}
        self._given_up_on: dict[int, Sequence[Slot]] = {}
        self._received = 0
        self._deaths = 0
        self._deaths_before_try = 0
        self._watcher: threading.Thread | None = None
        self._stopping = threading.Event()
        self._closed = threading.Event()
        self._limits: dict[str, AdaptiveTimeout] = defaultdict(lambda: command_limit(args))
        self.manager_watch = ManagerWatch(args, manager, log)
        self._generations = GenerationWatch(args, _POLL_S)
        self.threads = RayThreads()

    @functools.cached_property
    def control(self) -> ServerService:
        """A `Link` to the rollout manager's service."""
        control: ServerService = ray.get(self._manager.server_control.remote(), timeout=self._args.cell_start_timeout)
        return control

    def engines(self) -> list[RolloutServer]:
        """Return all servers, including the dead ones."""
        return self.control.roster()

    def watch(self, rescue: Callable[[], None], is_trainer_lost: Callable[[], bool] = lambda: False) -> None:
        """Poll the server supervisor in background threads until `close`, and log its events.

        `rescue` is called to send an emergency weight update when no server has the weights. If no trainer cell has
        them either (`is_trainer_lost`), requests stop waiting for a server, so that the run can restart.
        """
        self._watcher = self.threads.start("server-pool", self._watch, rescue, is_trainer_lost)
        self.threads.start("manager-watch", self.manager_watch.run, self._closed)

    def finish(self) -> None:
        """Log the events that the supervisor still holds, such as the last evaluation, and `close`.

        The watching thread polls, because the manager may hang, and no thread can start while Python exits.
        """
        self._stopping.set()
        if self._watcher is not None:
            self._watcher.join(_LAST_POLL_S)
        self.close()

    def close(self) -> None:
        """Stop watching the servers, and write nothing more to the event log."""
        with self._logging:
            self._closed.set()
        self._stopping.set()

    def _watch(self, rescue: Callable[[], None], is_trainer_lost: Callable[[], bool]) -> None:
        rescuer = threading.Thread()
        while not self._stopping.wait(_POLL_S):
            try:
                report = self.log_events()
                if report.incomplete:
                    self.on_outage()
                    self._follow_hardware(force=False)
                    if is_trainer_lost() and all(server.handle is None for server in self.engines()):
                        self.control.end_rescue("all rollout servers and all trainer cells have died")
                # The supervisor limits how long a generation waits for a server.
                if (cause := self._generations.overdue()) and any(server.handle for server in self.engines()):
                    self.manager_watch.end_run(cause)
            except NoLiveEngines:
                continue  # The manager has died, which the training script notices at its next call.
            except Exception:
                logger.exception("Polling the supervisor of the rollout servers failed and will be retried")
                self._stopping.wait(5.0)
                continue
            if report.needs_trainer and not rescuer.is_alive():
                rescuer = self.threads.start("server-rescue", rescue)
        if not self._closed.is_set():
            with contextlib.suppress(NoLiveEngines):
                self.log_events()

    def log_events(self) -> ServerReport:
        """Fetch the server supervisor's report, write its new events to the event log, and return the report."""
        with self._fetching:  # The supervisor drops the events that were acknowledged, so requests must stay in order.
            control = self.control
            with self.manager_watch.asking():
                report = control.report(self._received)
            self._write(report.entries)
        return report

    def _write(self, entries: Iterable[LogEntry]) -> None:
        with self._logging:
            if self._closed.is_set():
                return
            for kind, fields in entries:
                if kind != START_FAILED:
                    self._log.append(kind, **fields)
                self._received += 1
                self._generations.see(kind, fields)
                if kind == "cell_dead":
                    self._deaths += 1
                elif kind == "cell_given_up":
                    self.given_up.add(fields["cell"])
                elif kind == "cell_restarted":
                    self.given_up.discard(fields["cell"])
                if self._places and "cell" in fields:
                    self._note_place(kind, {name: fields[name] for name in ("side", "cell", "incarnation")})

    def _note_place(self, kind: str, named: dict[str, Any]) -> None:
        number = named["cell"]
        place = self._places[number]
        slots = self._last[number][0] if kind in ("cell_dead", "cell_given_up") or place is None else place
        self._last[number] = slots, named
        if kind == "cell_given_up":
            self._given_up_on[number] = slots
            return
        outcome = "serving" if kind == "cell_restarted" else "failed" if slots == place else "stopped"
        self._relocation.note(named, slots, outcome)

    def suspect(self, numbers: Collection[int]) -> None:
        """Log that the nodes of these servers may have caused a failure."""
        self._relocation.suspect(slot.node for number in self._last.keys() & numbers for slot in self._last[number][0])

    def nodes_of(self, number: int) -> Hashable:
        """Return the nodes of a server. If they are unknown, the result differs from that of any other server."""
        return frozenset(slot.node for slot in self._last[number][0]) if number in self._last else number

    def _span_to_move(self, number: int) -> range:
        """Return the indices of the slots that move when a server moves.

        For a colocated server, that is its trainer cell.
        """
        args = self._args
        first, count = self._gpu_spans[number]
        if view(args).colocate and first < (
            trainers := view(args).actor_num_nodes * view(args).actor_num_gpus_per_node
        ):
            count = trainers // args.num_trainer_cells
            first -= first % count
        return range(first, first + count)

    def end_update(self, version: int) -> None:
        """Report that all servers in service hold weight `version`, which counts as useful work for each of them."""
        self.control.end_update(version)
        for server in self.engines() if self._places else ():
            if server.handle is not None:
                slots, named = self._last[server.number]
                wants_spare = server.has_failed or self._relocation.avoids(slots)
                self._relocation.note_useful_work(named, still_wants_spare=wants_spare)

    def _follow_hardware(self, force: bool) -> None:
        if (table := self._slots) is None or view(self._args).rollout_external:
            return
        with self._placing:
            if not self._places:
                places = [table.first_slots[first : first + count] for first, count in self._gpu_spans]
                for number, place in enumerate(places):  # The log's writer reads `_last` once there are places.
                    self._last[number] = place, {"side": "rollout", "cell": number, "incarnation": 0}
                    self._relocation.note(self._last[number][1], place, "serving")
                self._set_places(dict(enumerate(places)))
            for number in self._places:
                if self._args.max_cell_restarts and self._should_move(number, table):
                    slots, named = self._last[number]
                    failed_on = self._given_up_on.get(number, slots) if number in self.given_up else slots
                    self._relocation.replace_lost(named, table, self._span_to_move(number))
                    self._relocation.move(named, table, self._span_to_move(number), failed_on)
            table.refresh(force=force)
            self._set_places({number: table.get(*span) for number, span in enumerate(self._gpu_spans)})

    def _set_places(self, places: dict[int, list[Slot] | None]) -> None:
        if places != self._places:
            self.control.follow_hardware(places)
            self._places = places

    def _should_move(self, number: int, table: SlotTable) -> bool:
        if view(self._args).colocate:  # Unless another server works, an outage would move every trainer cell.
            return number in self.given_up and len(self.given_up) < len(self._gpu_spans)
        first, count = self._gpu_spans[number]
        if number in self.given_up or table.get(first, count) is None:
            return True
        return self._relocation.avoids(table.slots[first : first + count])

    @functools.cached_property
    def _gpu_spans(self) -> list[tuple[int, int]]:
        return [(self._first_slot + server.gpu_offset, server.gpu_count) for server in self.engines()]

    def repair(self, rollout_id: int) -> None:
        """Prepare the servers for a weight update: remove dead ones and add ready replacements.

        See `ServerService.prepare_update`. With `--on-cell-failure wait`, this waits for all replacements.

        Raises:
            KeyboardInterrupt: A stop has ended the wait for a replacement, also in another thread than the main one.
        """
        wait_for_all = self._args.on_cell_failure == "wait"
        self._follow_hardware(force=True)
        self.log_events()
        ended = threading.Event()
        prepared = Background(ended.set)(lambda: self.control.prepare_update(rollout_id, wait_for_all))
        try:
            while not ended.wait(_POLL_S):
                if listener.cause:  # No tensor is under way, so the cells can save at once.
                    raise KeyboardInterrupt
            prepared.result()
        finally:
            self.log_events()
        self._deaths_before_try = self._deaths

    def await_death(self) -> bool:
        """After a failed weight update, wait briefly for a server to exit. Return whether any has died since `repair`."""

        def has_died() -> bool:
            self.control.find_deaths()
            return self.has_lost_a_server()

        return wait_until(has_died, EXIT_S, _POLL_S)

    def has_lost_a_server(self) -> bool:
        """Return whether a server is known to have died since `repair`."""
        self.log_events()
        return self._deaths > self._deaths_before_try

    def call(
        self, engines: Iterable[RolloutServer], start: Callable[[ActorHandle], object], timeout_s: float
    ) -> Exception | None:
        """Run `start(handle)` on the live ones of `engines`. Stop those that fail or hang, and return the first error.

        The failure of an external server is raised, because it cannot be restarted.
        """
        calls = {engine.number: start(engine.handle) for engine in engines if engine.handle is not None}
        return self._drop_all(_failures(calls, timeout_s))

    def command(self, engines: Iterable[RolloutServer], name: str) -> Exception | None:
        """Call the method `name` on the live `engines`, as `call` does, with a timeout adapted to its earlier calls."""
        calls = {
            engine.number: getattr(engine.handle, name).remote() for engine in engines if engine.handle is not None
        }
        return self._drop_all(failed_calls(calls, self._limits[name]))

    def _drop_all(self, failed: Iterable[tuple[int, Exception]]) -> Exception | None:
        first = None
        for number, error in failed:
            self.drop(number, error)
            first = first or error
        return first

    def drop(self, number: int, error: Exception) -> None:
        """Stop a server, so that it is restarted. Raises RuntimeError for an external one."""
        if view(self._args).rollout_external:
            raise RuntimeError(f"external engine {number} failed; restart it: {first_line(error)}") from error
        self.control.drop(number, first_line(error))


def _failures[K](calls: Mapping[K, object], timeout_s: float) -> Iterator[tuple[K, Exception]]:
    """Wait up to `timeout_s` in total for Ray calls, and yield the key and error of each that fails or times out."""
    deadline = time.monotonic() + timeout_s
    for key, call in calls.items():
        try:
            ray.get(call, timeout=max(0.1, deadline - time.monotonic()))
        except ray.exceptions.RayError as error:
            yield key, error
