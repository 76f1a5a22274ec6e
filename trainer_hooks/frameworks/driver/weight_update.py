"""A weight update from trainer cells to supervised servers, for slime and Miles alike. A `Sender` moves the tensors."""

from __future__ import annotations

import functools
import logging
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import ray

from megatron_rollout.refit.checksums import combined
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.errors import rank_of
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, first_line
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.frameworks.checkpoints.restart import NoLiveEngines
from trainer_hooks.frameworks.driver.pool import ServerPool
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.rank.engine_guard import EngineLost
from trainer_hooks.frameworks.servers.control import RolloutServer
from trainer_hooks.frameworks.settings import option

logger = logging.getLogger(__name__)

#: Failed tries without any death, after which the faulty servers or cells are looked for.
_UNEXPLAINED = 3
#: Seconds within which a server gives up a broadcast whose sender has vanished.
LEAVE_BROADCAST_S = 150.0

#: Each cell's servers, with their GPU offsets within that cell.
type Assignment = Mapping[Cell, Sequence[RolloutServer]]
#: By cell, each rank's checksums of what it has sent, if it computes any, and the errors.
type Sent = tuple[Mapping[int, Sequence[Any]], dict[int, Exception]]


class Pairing(NamedTuple):
    """Decides which cell sends to which servers."""

    cell_size: int
    colocate: bool

    def offset(self, cell: int, count: int, offset: int) -> int:
        """Return a server's GPU offset within a cell, or the cell's size, which marks it as remote for the framework."""
        begin = offset - cell * self.cell_size
        inside = self.colocate and begin >= 0 and begin + count <= self.cell_size
        return begin if inside else self.cell_size

    def pairs(self, live: Sequence[int], counts: Sequence[int], offsets: Sequence[int]) -> dict[int, list[int]]:
        """Assign each server, given by its GPUs, to the live cell on those GPUs, and then the rest round-robin."""
        places = dict(enumerate(zip(counts, offsets, strict=True)))
        own = {cell: [i for i, place in places.items() if self.offset(cell, *place) < self.cell_size] for cell in live}
        for turn, server in enumerate(sorted(set(places).difference(*own.values()))):
            own[live[turn % len(live)]].append(server)
        return own


class Sender:
    """A framework's part of a weight update."""

    #: The name of its process group with the servers. Without colocation, each pipeline stage adds a suffix.
    group_name: str
    #: Whether each cell can update any servers on its own. Otherwise all cells reconnect together, only the first one
    #: sends unless they are colocated, and a colocated server cannot be left out.
    is_independent: bool
    #: Whether an update that has failed can be repeated without a restart of the run.
    can_retry = True

    def send(self, version: int, assigned: Assignment, reconnect: bool) -> Sent:
        """Send the weights as `version + 1` from all these cells in parallel, and leave the servers paused."""
        raise NotImplementedError

    def check_retry(self, cells: Iterable[Cell], error: Exception) -> None:
        """Raise if the update must not be repeated after these cells have failed."""


def repeat_update(
    send: Callable[[bool], Exception | None],
    has_died: Callable[[], bool],
    isolate: Callable[[Exception], bool] = lambda error: False,
    what: str = "the weights",
) -> None:
    """Try an update until it succeeds. Raise RuntimeError if it keeps failing and nothing can be taken out.

    Args:
        send: Tries once and returns the error, if any. It is told whether an earlier try may have left servers paused.
        has_died: Returns whether a death explains the last failure. A restart budget must bound how often one does.
        isolate: Takes out what keeps failing, and returns whether there was anything.
        what: Names the update in messages.
    """
    error = None
    unexplained = 0
    while (error := send(error is not None)) is not None:
        logger.warning("Sending %s failed: %s", what, first_line(error))
        unexplained += not has_died()
        if unexplained == _UNEXPLAINED:
            unexplained = 0
            if not isolate(error):
                raise RuntimeError(f"the servers did not accept {what}: {first_line(error)}") from error


def _is_the_trainers(error: Exception) -> bool:
    """Return whether a trainer rank has raised an error that is about neither a server nor the connection to one."""
    about_a_server = isinstance(error, EngineLost | ConnectionError | ray.exceptions.RayActorError)
    return rank_of(error) is not None and not about_a_server


class WeightUpdate:
    """Assigns servers to cells, reconnects them, counts versions, takes out what keeps failing, and logs each try.

    Attributes:
        version: That of the last complete update.
    """

    def __init__(
        self, args: Namespace, run: Run, cells: TrainGroup, pool: ServerPool, pairing: Pairing, sender: Sender
    ) -> None:
        self.version = max(option(args, "update_weight_start_version") or 0, run.history.version)
        self._args = args
        self._run = run
        self._cells = cells
        self._pool = pool
        self._pairing = pairing
        self._sender = sender
        self._senders: Sequence[Cell] = ()
        #: The cells whose servers have received the current update, and those that failed in the last try.
        self._done: set[Cell] = set()
        self._failing: Assignment = {}
        self._errors: dict[int, Exception] = {}
        #: Each cell's incarnation and servers in its last update, or None if that failed.
        self._connections: dict[int, list[tuple[int, str]] | None] = {}
        self._was_interrupted = False
        if sender.can_retry and not args.rollout_external:
            cells.pace.interrupt_update = self._interrupt

    def _interrupt(self, cell: Cell, why: str) -> None:
        """Make a cell give up its try. The next one stops those of its servers that do not answer."""
        logger.warning("The weight update of trainer cell %d is interrupted: %s.", cell.index, why)
        self._was_interrupted = True
        for actor in cell.actors:
            actor.abort_update.remote(why)

    def send(self, rollout_id: int, *, same_weights: bool = False) -> None:
        """Update all live servers, and retry if that fails. The same weights keep their version.

        Raises:
            NoLiveCells: No trainer cell is left.
            NoLiveEngines: No server is left.
            RuntimeError: The update keeps failing although nothing dies.
        """
        before = self.version
        self.version -= same_weights
        self._done.clear()
        try:
            try_once = functools.partial(self._try, rollout_id)
            repeat_update(try_once, self._has_died, self._isolate, f"weight version {self.version + 1}")
        except BaseException:
            self.version = before
            raise
        self._cells.version = self.version = self.version + 1
        self._pool.end_update(self.version)

    def _try(self, rollout_id: int, paused: bool) -> Exception | None:
        needs_all = self._args.colocate and not self._sender.is_independent
        self._pool.repair(rollout_id, paused, wait_for_all=needs_all)
        if needs_all and self._pool.given_up:
            raise NoLiveEngines(f"colocated rollout servers have used up their restarts: {self._pool.given_up}")
        self._senders = ()
        while not self._senders:
            self._cells.gather(wait=False)
            self._senders = self._cells.live
        self._failing = {}
        servers = self._pool.engines()
        if needs_all and self._pool.has_lost_a_server():
            return RuntimeError("a colocated server has died")
        return self._send_to(self._senders, servers)

    def _send_to(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        """Try once, and return the first error. A retry involves only the cells that failed or have other servers."""
        assigned = self._assign(cells if self._sender.is_independent or self._args.colocate else cells[:1], servers)
        changed = self._note_connections({cell: assigned.get(cell, ()) for cell in cells})
        if changed and (error := self._disconnect(changed, [s for cell in changed for s in assigned.get(cell, ())])):
            self._connections.update(dict.fromkeys(cell.index for cell in changed))
            return error
        due = {cell: own for cell, own in assigned.items() if cell not in self._done}
        self._errors = failed = self._send(due, reconnect=changed is None or bool(changed))
        self._done.update(cell for cell in due if cell.index not in failed)
        numbers = {cell: {one.number for one in own} for cell, own in due.items() if cell.index in failed}
        self._failing = {cell: [one for one in servers if one.number in own] for cell, own in numbers.items()}
        if failed:
            return next(iter(failed.values()))
        return self._pool.command(servers, "continue_generation")

    def _assign(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Assignment:
        """A dead colocated server keeps its place, because the groups that gather weights for it are fixed."""
        kept = [one for one in servers if one.handle is not None or any(self._is_on(cell, one) for cell in cells)]
        indices = [cell.index for cell in cells]
        pairs = self._pairing.pairs(indices, [one.gpu_count for one in kept], [one.gpu_offset for one in kept])
        return {cell: [self._seen_from(cell, kept[i]) for i in pairs[cell.index]] for cell in cells}

    def _seen_from(self, cell: Cell, server: RolloutServer) -> RolloutServer:
        return replace(server, gpu_offset=self._pairing.offset(cell.index, server.gpu_count, server.gpu_offset))

    def _is_on(self, cell: Cell, server: RolloutServer) -> bool:
        return self._seen_from(cell, server).gpu_offset < self._pairing.cell_size

    def _note_connections(self, assigned: Assignment) -> list[Cell] | None:
        """Return the cells whose process groups are out of date, or None in a run's first update."""
        current = {
            cell.index: [(cell.incarnation, one.handle._actor_id.hex()) for one in own if one.handle is not None]
            for cell, own in assigned.items()
        }
        # External servers outlive a driver, and may still be in the previous one's groups.
        is_first = not self._connections and self._run.history.first is None
        changed = [cell for cell in assigned if current[cell.index] != self._connections.get(cell.index)]
        if changed and not self._sender.is_independent:
            changed = list(assigned)
        self._connections.update(current)
        self._done.difference_update(changed)
        return None if is_first else changed

    def _disconnect(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        """Destroy both ends of their process groups, whose names are reused, and stop the servers that do not answer."""
        limit_s = self._args.cross_cell_timeout
        if not self._was_interrupted:  # Otherwise the servers have already waited that long.
            limit_s += LEAVE_BROADCAST_S
        ranks = [actor.leave_engines.remote() for cell in cells for actor in cell.actors]
        name = self._sender.group_name
        stages = range(self._args.pipeline_model_parallel_size)
        names = [name] if self._args.colocate else [f"{name}-pp_{stage}" for stage in stages]
        error = self._pool.call(servers, lambda one: list(map(one.destroy_weights_update_group.remote, names)), limit_s)
        ray.wait(ranks, num_returns=len(ranks), timeout=limit_s)
        return error

    def _send(self, assigned: Assignment, reconnect: bool) -> dict[int, Exception]:
        self._was_interrupted = False
        checksums, failed = self._sender.send(self.version, assigned, reconnect)
        self._connections.update(dict.fromkeys(failed))
        for cell, own in assigned.items():
            self._log(cell.index, own, checksums.get(cell.index), failed.get(cell.index))
        if failed:
            self._sender.check_retry(assigned, next(iter(failed.values())))
        return failed

    def _log(
        self, cell: int, servers: Sequence[RolloutServer], sent: Sequence[Any] | None, error: Exception | None
    ) -> None:
        """Log the outcome of one cell's try and, with --check-weights, the checksums at both ends."""
        log = functools.partial(self._run.log.append, version=self.version + 1)
        live = {server.number: server.handle for server in servers if server.handle is not None}
        if self._args.check_weights and sent and live:
            checksums = {name: checksum for rank in sent for name, checksum in rank.items()}
            log("weights", side="trainer", cell=cell, model="actor", checksum=combined(checksums))
            for number, handle in live.items():
                with suppress(ray.exceptions.RayError):  # The next call to the server reports its death.
                    asked = handle.check_weights.remote(action="checksum")
                    checksums = ray.get(asked, timeout=self._cells.timeouts.progress_s)["checksums"]
                    log("weights", side="rollout", cell=number, model="actor", checksum=combined(checksums))
        cause = {} if error is None else {"cause": first_line(error)}
        for number in live:
            log("refit", trainer_cell=cell, rollout_cell=number, ok=error is None, **cause)

    def _has_died(self) -> bool:
        return not all(cell.alive for cell in self._senders) or self._pool.await_death()

    def _isolate(self, error: Exception) -> bool:
        """Replace the servers that reject the weights, or else the failing cells. Return whether there were any."""
        working = [cell for cell in self._senders if cell not in self._failing]
        suspects = [(cell, one) for cell, own in self._failing.items() for one in own if one.handle is not None]
        errors = {}
        for cell, server in suspects:
            # Cells on one node may fail alike, so the first and the last must both fail before the server is blamed.
            for sender in dict.fromkeys(working[:1] + working[-1:] or [cell]):
                failure = self._send_alone(sender, server)
                if not all(one.alive for one in self._senders) or self._pool.has_lost_a_server():
                    return True
                if failure is None:
                    break
            if failure is not None:
                errors[server.number] = failure
        rejections = {number: failure for number, failure in errors.items() if not _is_the_trainers(failure)}
        if len(errors) == len(self._pool.engines()) or (errors and not rejections and not working):
            if self._cells.version:  # Updates have worked before, so they may do so again with new processes.
                what = "no server accepts" if rejections else "the trainer cannot send"
                raise NoLiveEngines(f"{what} the weights any more ({first_line(error)})") from error
            return False
        for number, failure in rejections.items():
            self._pool.drop(number, failure)
        for cell in self._failing if working and not rejections else ():
            own = self._errors[cell.index]
            self._cells.mark_dead(
                cell, DeathCause(DeathKind.EXCEPTION, f"sending weights: {first_line(own)}", diagnose(own))
            )
        return bool(rejections or (self._failing and working))

    def _send_alone(self, sender: Cell, server: RolloutServer) -> Exception | None:
        """Send the weights to one server, and return the error. The next try connects everything anew."""
        servers = self._pool.engines()
        self._done.clear()
        self._connections = dict.fromkeys(self._connections)
        if error := self._disconnect(self._cells.live, servers):
            return error
        chosen = [one for one in servers if one.number == server.number or self._is_on(sender, one)]
        if self._sender.is_independent:
            chosen = [one if one.number == server.number else replace(one, handle=None) for one in chosen]
        return self._send(self._assign([sender], chosen), reconnect=True).get(sender.index)
