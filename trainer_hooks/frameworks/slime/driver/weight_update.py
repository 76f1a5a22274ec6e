"""A weight update from trainer cells to supervised servers. A `Sender` moves the tensors."""

from __future__ import annotations

import functools
import logging
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import ray

from megatron_rollout.refit.checksums import combined
from trainer_hooks.cells.connectivity import probe_limit_s
from trainer_hooks.cells.recovery_deadline import RecoveryDeadline
from trainer_hooks.cells.supervision.diagnosis import diagnose
from trainer_hooks.cells.supervision.errors import rank_of
from trainer_hooks.cells.supervision.fleet import Cell
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind, first_line, is_interrupted
from trainer_hooks.cells.supervision.restarts import MAX_STALLS
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.frameworks.driver.pairing import Pairing
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.servers.losses import UpdateKeepsFailing
from trainer_hooks.frameworks.slime.driver.pool import ServerPool
from trainer_hooks.frameworks.slime.driver.update_probes import find_misfits, try_alone
from trainer_hooks.frameworks.slime.rank.engine_guard import EngineLost
from trainer_hooks.frameworks.slime.servers.control import RolloutServer

logger = logging.getLogger(__name__)

#: After this many failed attempts in which nothing died, the cell or server at fault is searched for and left out.
_UNEXPLAINED = 2
#: For this many updates after that, the other cells send instead of the one that has failed.
_AVOIDED_UPDATES = 100
#: Seconds within which a server abandons a broadcast whose sender has vanished.
LEAVE_BROADCAST_S = 150.0

#: Each cell's servers, with their GPU offsets within that cell.
type Assignment = Mapping[Cell, Sequence[RolloutServer]]
#: By cell, each rank's checksums of what it has sent, if it computes any, and the errors.
type Sent = tuple[Mapping[int, Sequence[Any]], dict[int, Exception]]
#: `send(version, assigned)` sends the weights as `version + 1` from those cells in parallel, and leaves the servers paused.
#: A cell reconnects by itself if its servers have changed.
type Sender = Callable[[int, Assignment], Sent]
#: The name of a cell's process group with its servers. Without colocation, each pipeline stage adds a suffix.
_GROUP = "slime"


def repeat_update(
    send: Callable[[bool], Exception | None],
    has_died: Callable[[], bool],
    isolate: Callable[[Exception], bool] = lambda error: False,
    what: str = "the weights",
    *,
    tries: int = 3,
) -> None:
    """Retry a weight update until it succeeds. Raise RuntimeError if it keeps failing and no culprit can be removed.

    Args:
        send: Makes one attempt, and returns its error or None. Its argument says whether this is a repetition.
        has_died: Returns whether a death explains the last failure. A restart budget must bound how often that happens.
        isolate: Removes the cell or server that keeps failing, and returns whether it found one.
        what: Names the update in messages.
        tries: The failures without a death after which `isolate` is called. The fault has then proved to last, so each
            further one calls it too.
    """
    error = None
    unexplained = 0
    while (error := send(error is not None)) is not None:
        logger.warning("Sending %s failed: %s", what, first_line(error))
        unexplained += not has_died()
        if unexplained == tries:
            unexplained -= 1
            if not isolate(error):
                raise RuntimeError(f"the servers did not accept {what}: {first_line(error)}") from error


def _is_the_trainers(error: Exception) -> bool:
    """Return whether a trainer rank raised this error itself, and it concerns neither a server nor a connection to one."""
    about_a_server = isinstance(error, EngineLost | ConnectionError | ray.exceptions.RayActorError)
    return rank_of(error) is not None and not about_a_server


def _live_numbers(servers: Iterable[RolloutServer]) -> set[int]:
    return {server.number for server in servers if server.handle is not None}


class WeightUpdate:
    """Sends the trainer cells' weights to the servers, and retries after failures.

    It assigns servers to cells, reconnects them, counts versions, removes cells and servers that keep failing, and logs
    each attempt.

    Attributes:
        version: The weight version of the last complete update.
    """

    def __init__(
        self, args: Namespace, run: Run, cells: TrainGroup, pool: ServerPool, pairing: Pairing, sender: Sender
    ) -> None:
        self.version = max(view(args).update_weight_start_version or 0, run.history.version)
        self._args = args
        self._run = run
        self._cells = cells
        self._pool = pool
        self._pairing = pairing
        self._sender = sender
        self._senders: Sequence[Cell] = ()
        #: The cells whose servers have received the current update, and those that failed in the last attempt.
        self._done: set[Cell] = set()
        self._failing: Assignment = {}
        self._errors: dict[int, Exception] = {}
        #: Each cell's incarnation and servers in its last update, or None if that failed.
        self._connections: dict[int, list[tuple[int, str]] | None] = {}
        #: The attempt that is under way, and for each server the cell from which it has received the current update.
        self._sending: Assignment = {}
        self._updated: dict[int, Cell] = {}
        #: For each cell that has failed, the weight version until which it sends only if no other cell can.
        self._avoided_until: WeakKeyDictionary[Cell, int] = WeakKeyDictionary()
        self._recovery = RecoveryDeadline(cells.timeouts, "the weight update", len(cells.cells), cells.can_restart)
        #: How often each server has been stopped in the current update.
        self._drops: Counter[int] = Counter()
        self._misfit_searches = 0
        #: The cells that have failed to send the current update.
        self._failed_senders: set[Cell] = set()
        self._has_lost_a_sender = False
        self._interrupted: set[Cell] = set()
        pool.on_outage = self._release_senders
        if not view(args).rollout_external:
            cells.pace.interrupt_update = self._interrupt

    def _release_senders(self) -> None:
        """Interrupt the cells that are sending to a dead server. If its node is unreachable, they would not notice.

        This is repeated until their attempt ends, because a rank that has not begun the update ignores the
        interruption.
        """
        if not (sending := self._sending):
            return
        live = {server.handle._actor_id.hex() for server in self._pool.engines() if server.handle is not None}
        for cell, servers in sending.items():
            dead = [
                server.number
                for server in servers
                if server.handle is not None and server.handle._actor_id.hex() not in live
            ]
            if dead and cell.alive and self._sending is sending:
                self._interrupt(cell, f"rollout server {dead[0]} is dead")

    def _interrupt(self, cell: Cell, why: str) -> None:
        """Make a cell abort its attempt at the weight update. The next attempt stops its servers that do not answer."""
        if cell not in self._interrupted:
            logger.warning("The weight update of trainer cell %d is interrupted: %s.", cell.index, why)
        self._interrupted.add(cell)
        for actor in cell.actors:
            actor.abort_update.remote(why)

    def send(self, rollout_id: int, *, same_weights: bool = False) -> None:
        """Send the weights to all live servers, and retry if that fails. With `same_weights`, the version stays the same.

        Raises:
            NoLiveCells: No trainer cell is left, or the update has kept failing for too long (`RecoveryTimeout`).
            NoLiveEngines: No server is left, or none can be updated any more.
            RuntimeError: No server can be updated, and no earlier update has worked.
        """
        before = self.version
        self.version -= same_weights
        self._done.clear()
        self._updated.clear()
        self._drops.clear()
        self._misfit_searches = 0
        self._failed_senders.clear()
        self._recovery.reset()
        try:
            what = f"weight version {self.version + 1}"
            repeat_update(lambda _: self._try(rollout_id), self._has_died, self._isolate, what, tries=_UNEXPLAINED)
        except BaseException:
            self.version = before
            raise
        self._recovery.note_success()
        self._cells.version = self.version = self.version + 1
        self._pool.end_update(self.version)

    def _try(self, rollout_id: int) -> Exception | None:
        with self._recovery.paused():
            self._pool.repair(rollout_id)
        self._senders = ()
        while not self._senders:
            with self._recovery.paused():
                self._cells.gather(wait=False)
            self._senders = self._cells.live
        self._failing = {}
        servers = self._pool.engines()
        self._recovery.begin_attempt()
        if (error := self._send_to(self._senders, servers)) is not None:
            self._recovery.note_failure(first_line(error), has_death=not all(cell.alive for cell in self._senders))
        return error

    def _send_to(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        """Make one attempt, and return its first error. A retry involves only cells that failed or whose servers changed."""
        assigned = self._assign(cells, servers)
        changed = self._note_connections(assigned)
        if changed and (error := self._disconnect(changed, [s for cell in changed for s in assigned[cell]])):
            self._connections.update(dict.fromkeys(cell.index for cell in changed))
            return error
        due = {cell: cell_servers for cell, cell_servers in assigned.items() if cell not in self._done}
        self._errors = failed = self._send(due)
        self._done.update(cell for cell in due if cell.index not in failed)
        numbers = {cell: _live_numbers(cell_servers) for cell, cell_servers in due.items() if cell.index in failed}
        self._failing = {
            cell: [server for server in servers if server.number in failed_numbers]
            for cell, failed_numbers in numbers.items()
        }
        if failed:
            return next(iter(failed.values()))
        return self._pool.command(servers, "continue_generation")

    def _assign(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Assignment:
        """Assign each server to the cell that sends its weights.

        A dead colocated server stays in its cell's list, because the process groups that gather weights for it are
        fixed.
        """
        kept = [
            server
            for server in servers
            if server.handle is not None or any(self._is_on(cell, server) for cell in cells)
        ]
        indices = [cell.index for cell in cells]
        gpus = [server.gpu_count for server in kept], [server.gpu_offset for server in kept]
        pairs = self._pairing.pairs(indices, *gpus, adopters=[cell.index for cell in self._trusted(cells)])
        return {cell: [self._seen_from(cell, kept[i]) for i in pairs[cell.index]] for cell in cells}

    def _avoid(self, cells: Iterable[Cell]) -> None:
        self._avoided_until.update(dict.fromkeys(cells, self.version + _AVOIDED_UPDATES))

    def _trusted(self, cells: Sequence[Cell]) -> Sequence[Cell]:
        return [cell for cell in cells if not self._is_avoided(cell)] or cells

    def _is_avoided(self, cell: Cell) -> bool:
        return self.version < self._avoided_until.get(cell, 0)

    def _seen_from(self, cell: Cell, server: RolloutServer) -> RolloutServer:
        return replace(server, gpu_offset=self._pairing.offset(cell.index, server.gpu_count, server.gpu_offset))

    def _is_on(self, cell: Cell, server: RolloutServer) -> bool:
        return self._seen_from(cell, server).gpu_offset < self._pairing.cell_size

    def _note_connections(self, assigned: Assignment) -> list[Cell]:
        """Record each cell's servers, and return the cells that must first leave their earlier process group."""
        current = {
            cell.index: [
                (cell.incarnation, server.handle._actor_id.hex()) for server in servers if server.handle is not None
            ]
            for cell, servers in assigned.items()
        }
        # External servers outlive a driver, and may still be in the previous one's groups.
        is_first = not self._connections and self._run.is_first_launch
        changed = [cell for cell in assigned if current[cell.index] != self._connections.get(cell.index)]
        self._connections.update(current)
        self._done.difference_update(changed)
        return [] if is_first else changed

    def _disconnect(self, cells: Sequence[Cell], servers: Sequence[RolloutServer]) -> Exception | None:
        """Destroy the cells' and servers' ends of their process groups, and stop the servers that do not answer.

        The groups must be gone before they are formed again, because their names are reused.
        """
        limit_s = self._args.cross_cell_timeout
        if not self._interrupted:  # Otherwise the servers have already waited that long.
            limit_s += LEAVE_BROADCAST_S
        if self._has_lost_a_sender and not (wants_megatron(self._args) or view(self._args).rollout_external):
            limit_s = probe_limit_s(self._args.cross_cell_timeout)  # SGLang never abandons a broadcast.
        ranks = [actor.leave_engines.remote() for cell in cells for actor in cell.actors]
        stages = range(view(self._args).pipeline_model_parallel_size)
        names = [_GROUP] if view(self._args).colocate else [f"{_GROUP}-pp_{stage}" for stage in stages]
        error = self._pool.call(servers, lambda one: list(map(one.destroy_weights_update_group.remote, names)), limit_s)
        ray.wait(ranks, num_returns=len(ranks), timeout=limit_s)
        return error

    def _send(self, assigned: Assignment) -> dict[int, Exception]:
        self._interrupted = set()
        self._sending = assigned
        try:
            checksums, failed = self._sender(self.version, assigned)
        finally:
            self._sending = {}
        # A cell whose connection to the driver has broken goes on sending.
        self._sending = {
            cell: cell_servers for cell, cell_servers in assigned.items() if is_interrupted(failed.get(cell.index))
        }
        self._has_lost_a_sender = not all(cell.alive for cell in assigned)
        self._connections.update(dict.fromkeys(failed))
        for cell, servers in assigned.items():
            if cell.index in failed:
                cell.has_failed_to_send = True
                self._failed_senders.add(cell)
                self._updated = {n: sender for n, sender in self._updated.items() if n not in _live_numbers(servers)}
                self._cells.pace.note_failed_update(cell)
                self._recovery.blame(f"rollout server {number}" for number in sorted(_live_numbers(servers)))
                self._recovery.blame([f"trainer cell {cell.index} ({self._cells.describe(cell)})"])
                self._pool.suspect(_live_numbers(servers))
                self._cells.suspect(cell, rank_of(failed[cell.index]))
            else:
                cell.has_failed_to_send &= not _live_numbers(servers)
                self._updated |= dict.fromkeys(_live_numbers(servers), cell)
            self._log(cell.index, servers, checksums.get(cell.index), failed.get(cell.index))
        return failed

    def _log(
        self, cell: int, servers: Sequence[RolloutServer], sent: Sequence[Any] | None, error: Exception | None
    ) -> None:
        """Log the outcome of one cell's attempt and, with --check-weights, the checksums at both ends."""
        log = functools.partial(self._run.log.append, version=self.version + 1)
        live = {server.number: server.handle for server in servers if server.handle is not None}
        if self._args.check_weights and sent and live:
            checksums = {name: checksum for rank in sent for name, checksum in rank.items()}
            log("weights", side="trainer", cell=cell, model="actor", checksum=combined(checksums))
            for number, handle in live.items():
                with suppress(ray.exceptions.RayError):  # The next call to the server reports its death.
                    asked = handle.check_weights.remote(action="checksum")
                    reply = ray.get(asked, timeout=self._cells.timeouts.progress_s)
                    unsent = set(reply.get("optional", ())) - checksums.keys()  # Such as a frozen vision encoder's.
                    served = {name: value for name, value in reply["checksums"].items() if name not in unsent}
                    log("weights", side="rollout", cell=number, model="actor", checksum=combined(served))
        cause = {} if error is None else {"cause": first_line(error)}
        for number in live:
            log("refit", trainer_cell=cell, rollout_cell=number, ok=error is None, **cause)

    def _has_died(self) -> bool:
        return not all(cell.alive for cell in self._senders) or self._pool.await_death()

    def _isolate(self, error: Exception) -> bool:
        """Find and remove the cell or server behind each failure, and return whether the next attempt may then succeed.

        A cell is killed only for an error of its own. Otherwise the servers that lack the weights are stopped, and
        other cells send from then on. If a cell has several servers, each first gets an attempt alone, so that one bad
        server does not take down the rest.
        """
        has_worked = self._a_server_is_updated()
        trusted = self._trusted(self._senders)
        working = [cell for cell in trusted if cell not in self._failing]
        avoided = [cell for cell in self._senders if cell not in trusted and cell not in self._failing]
        faulty = [cell for cell in self._failing if _is_the_trainers(self._errors[cell.index])]
        lacking: dict[int, Exception] = {}
        for cell, servers in self._failing.items():
            is_local = all(self._is_on(cell, server) for server in servers)
            # Cells on one node may fail alike, so two must fail before a server is blamed.
            senders = [*working[-1:], *working[:1]] or [cell, *avoided[-1:]]
            if has_worked and len(servers) == 1 and not is_local:
                lacking[servers[0].number] = self._errors[cell.index]
            elif refusals := self._try_alone(senders, servers):
                lacking |= refusals
                continue
            elif is_local and working and cell not in faulty:
                faulty.append(cell)  # No network lies between them, and another cell has updated its servers.
            self._avoid([cell])
        if self._has_lost_a_party():
            return True
        if not self._a_server_is_updated() or len(faulty) == len(self._senders):
            return (not faulty and self._find_a_sender(error)) or self._give_up(error)
        for cell in faulty:
            detail = f"sending weights: {first_line(self._errors[cell.index])}"
            self._cells.mark_dead(cell, DeathCause(DeathKind.EXCEPTION, detail, diagnose(self._errors[cell.index])))
        rejections = {number: failure for number, failure in lacking.items() if not _is_the_trainers(failure)}
        for number, failure in rejections.items():
            self._drop(number, failure)
        if not (faulty or rejections):
            self._regroup(error)
        return True

    def _drop(self, number: int, error: Exception) -> None:
        """Stop a server. That is progress until it has used up its restarts, after which it may return without end."""
        self._pool.drop(number, error)
        self._drops[number] += 1
        if self._drops[number] <= MAX_STALLS:
            self._recovery.restart_clock()

    def _regroup(self, error: Exception) -> None:
        """Handle an update that fails although each server accepts the weights alone.

        Prefer the cells whose sending has worked. If there are none left to prefer, stop the servers that fail only in
        a group.
        """
        proven = set(self._updated.values())
        if not all(map(self._is_avoided, proven)):
            self._avoid(cell for cell in self._senders if cell not in proven)
            return
        for cell, group in self._failing.items():
            if len(group) > 1:
                self._drop_misfits(cell, group, error)

    def _drop_misfits(self, cell: Cell, group: Sequence[RolloutServer], error: Exception) -> None:
        def fails(servers: Sequence[RolloutServer]) -> bool:
            return self._has_lost_a_party() or self._probe(cell, servers) is not None

        misfits = find_misfits(group, self._pool.nodes_of, fails, backward=self._misfit_searches % 2 == 1)
        self._misfit_searches += 1
        if not self._has_lost_a_party():
            for server in misfits:
                self._drop(server.number, error)
            self._avoided_until.pop(cell, None)  # The servers take the blame, and this cell reaches the others.

    def _find_a_sender(self, error: Exception) -> bool:
        """Before the run restarts, give each remaining cell one attempt. Return whether the next attempt may succeed.

        A network partition can leave few cells that reach the servers. Raises RecoveryTimeout.
        """
        if not self._cells.version:
            return False
        for cell in self._senders:
            if cell in self._failed_senders:
                continue
            self._recovery.check_total_time(first_line(error))
            if self._probe(cell, self._pool.engines()) is None:
                self._avoid(other for other in self._senders if other is not cell)
                self._avoided_until.pop(cell, None)
                return True
            if self._has_lost_a_party():
                return True
        return False

    def _give_up(self, error: Exception) -> bool:
        """Handle an update that no removal can fix: raise UpdateKeepsFailing to restart the run, or return False.

        A restart is worthwhile only if earlier updates have worked, because they may then work again with new
        processes.
        """
        if self._cells.version:
            what = "the trainer cannot send" if _is_the_trainers(error) else "no server accepts"
            details = f"({first_line(error)}). Most failures: {self._recovery.most_failures()}"
            raise UpdateKeepsFailing(f"{what} the weights any more {details}") from error
        return False

    def _a_server_is_updated(self) -> bool:
        return not _live_numbers(self._pool.engines()).isdisjoint(self._updated)

    def _has_lost_a_party(self) -> bool:
        return not all(cell.alive for cell in self._senders) or self._pool.has_lost_a_server()

    def _try_alone(self, senders: Sequence[Cell], servers: Sequence[RolloutServer]) -> dict[int, Exception]:
        """Run `try_alone` until a cell or server dies, and return the errors of the servers that cannot be updated."""
        refusals, outdone = try_alone(
            senders, servers, lambda *pair: None if self._has_lost_a_party() else self._probe(*pair)
        )
        self._avoid(() if self._has_lost_a_party() else outdone)
        return refusals

    def _probe(self, sender: Cell, receivers: Sequence[RolloutServer]) -> Exception | None:
        """Send the weights only to `receivers`, and return the error or None. The next attempt reconnects everything.

        This is part of a diagnosis, which ends by itself, so the recovery timeout leaves it out.
        """
        with self._recovery.paused():
            servers, numbers = self._pool.engines(), _live_numbers(receivers)
            self._done.clear()
            self._connections = dict.fromkeys(self._connections)
            if error := self._disconnect(self._cells.live, servers):
                return error
            chosen = [server for server in servers if server.number in numbers or self._is_on(sender, server)]
            chosen = [server if server.number in numbers else replace(server, handle=None) for server in chosen]
            return self._send(self._assign([sender], chosen)).get(sender.index)
