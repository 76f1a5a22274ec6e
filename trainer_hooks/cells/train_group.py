"""All trainer cells of one role, as the driver drives them: healed from each other, joined in a quorum, at work.

An attempt at some optimizer steps (`TrainGroup.train`):
    1. The live cells form a quorum, the batch is split for them, and every rank begins to work on its shard.
    2. With the gradient of a step, summed over cells, a rank votes and waits (`CellRank.commit`).
    3. The driver has asked each rank for its vote. If nobody objects or dies, the step counts. The decision is on disk
       before the driver hands it over, with its question for the next vote.
    4. The next vote says what a rank has applied. A cell that has not applied a step that counts is killed and heals.
    5. A step that does not count is begun again at 1, and so are those after it, never those before it.
"""

from __future__ import annotations

import itertools
import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from megatron_rollout.threads import Threads
from trainer_hooks.cells.fleet import Cell, Fleet, State
from trainer_hooks.cells.health import DeathCause, DeathKind, answers_of, death_of, first_line
from trainer_hooks.cells.quorum import Arbiter, Attempt, NoLiveCells, Step, Vote

logger = logging.getLogger(__name__)


#: Attempts at one step.
_ATTEMPTS = 30
#: Attempts that fail alike, by the same processes, after which another one is not worth it.
_SAME_CAUSE = 3
#: Formings of one quorum, and heals of one cell, that may fail although nobody died.
_TRIES = 3
#: Seconds in which the ranks of a cell follow one that failed, before they are taken to wait for it.
_GRACE_S = 10.0


class StepFailed(RuntimeError):
    """A step was not committed within the allowed attempts; the message holds the last cause."""


@dataclass(frozen=True)
class Share:
    """What one cell gets of a batch. data: columns by name. samples: ids of the samples that it trains, a list a
    step."""

    data: Any
    samples: Sequence[Sequence[Any]]


#: (actor of a rank, reference to the cell's data, number of the attempt) → the remote call that works on it
Work = Callable[[Any, Any, int], Any]
#: (cell, actor of one of its ranks) → a remote call
Call = Callable[[Cell, Any], Any]
#: hears of the first failure in a cell, and its cause
Failed = Callable[[Cell, str], None]


class TrainGroup(Fleet):
    """make_actors(cell): new `CellRank`s. split(data, cells): a `Share` for each of that many cells.
    arbiter: decides on the steps. store: "host:port" of a store outside every cell. wait: `gather` waits until every
    cell that can come back is back in its position.

    Hooks, to be set: on_split(), before each attempt at a step; on_heal(cell, source), before each transfer;
    on_up(cell), on_down(cell, why), on_gone(index), when a replacement holds the run's state, when a cell's processes
    are about to be ended, and when it will not come back by itself (a colocated cell also generates).

    version: of the weights. members: the quorum, whose cells train the present attempt. quorum_id: grows iff they are others
    (the replacement of one is another), also across restarts of the driver. results: what the ranks gave with their first
    votes in the last attempt, {cell: by rank}; it is complete, whoever died after that.
    """

    def __init__(
        self,
        role: str,
        make_actors: Callable[[int], Sequence[Any]],
        *,
        num_cells: int,
        split: Callable[[Any, int], Sequence[Share]],
        arbiter: Arbiter,
        store: str,
        wait: bool = False,
        **fleet: Any,
    ) -> None:
        self.store = store
        self.arbiter = arbiter
        self.wait = wait
        self.version = 0
        self.results: dict[int, list[Any]] = {}
        self.on_split: Callable[[], None] = lambda: None
        self.on_heal: Callable[[Cell, Cell], None] = lambda cell, source: None
        self.on_up: Callable[[Cell], None] = lambda cell: None
        self.on_down: Callable[[Cell, str], None] = lambda cell, why: None
        self.on_gone: Callable[[int], None] = lambda index: None
        self.quorum_id = arbiter.quorum_ids.get(role, 0)
        self.members: list[Cell] = []
        self._split = split
        self._attempts = 0
        self._link = 0  # number of the cross-cell group that the members formed last
        self._linked = False
        self._heals = itertools.count(1)
        self._served: Counter[int] = Counter()
        super().__init__(
            "trainer",
            range(num_cells),
            make_actors,
            step=lambda: max(0, arbiter.committed.get(role, (0, 0))[0]),
            role=role,
            **fleet,
        )
        try:
            self.start_all()
        except BaseException:
            self.shutdown()
            raise
        for cell in self.those(State.EMPTY):
            self.holds_state(cell)

    # -- who holds the run's state -----------------------------------------------------------------------------------

    @property
    def live(self) -> list[Cell]:
        """Cells that hold the run's state, by index."""
        return self.those(State.READY)

    def leaving(self, cell: Cell, why: str) -> None:
        if cell in self.members:  # nobody waits for who was no member yet
            self._abort(f"cell {cell.index} is dead: {why}")
        self.on_down(cell, why)

    def gone(self, index: int) -> None:
        self.on_gone(index)

    def needed_for(self, index: int) -> str:
        return "that holds the run's state" if [cell.index for cell in self.live] == [index] else ""

    def holds_state(self, cell: Cell, source: Cell | None = None, **transfer: Any) -> None:
        """The cell is one of those that train from now on. source: which it has healed from."""
        if self.set_ready(cell):
            giver = None if source is None else source.index
            self._note("heal", cell, source=giver, version=self.version, start_seconds=cell.start_seconds, **transfer)
            self.on_up(cell)

    def heal_replacements(self) -> None:
        """Between two pieces of work: heal the replacements that wait for it, each from a live cell of its own."""
        while (waiting := self.those(State.EMPTY)) and (sources := self.live):
            sources.sort(key=lambda cell: self._served[cell.index])
            with Threads(len(waiting)) as pool:
                list(pool.map(self._heal, waiting, sources))

    def _heal(self, cell: Cell, source: Cell) -> None:
        """In a group of two, so that a failure breaks no quorum."""
        number, began = next(self._heals), time.monotonic()
        self._served[source.index] += 1
        self.on_heal(cell, source)

        def transfer(side: Cell, actor: Any) -> Any:
            return (actor.receive_heal if side is cell else actor.send_heal).remote(self.store, number)

        def free(failed: Cell, cause: str) -> None:
            for actor in (*cell.actors, *source.actors):
                actor.abort_heal.remote(f"cell {failed.index}: {cause}", number)

        limit = self.timeouts.configure_s + self.timeouts.heal_s
        moved, errors = self.by_cell([cell, source], transfer, limit, failed=free)
        if not errors:
            nbytes = sum(moved[cell.index])
            seconds = time.monotonic() - began
            logger.warning(
                "%s cell %d healed from cell %d: %d bytes in %.1f s",
                self.role, cell.index, source.index, nbytes, seconds,
            )  # fmt: skip
            self.holds_state(cell, source, seconds=seconds, bytes=nbytes)
            return
        cause = "; ".join(f"cell {index}: {first_line(error)}" for index, error in errors.items())
        logger.warning("cell %d did not heal from cell %d: %s", cell.index, source.index, cause)
        self._note("heal_failed", cell, source=source.index, cause=cause)
        cell.misses += 1
        if cell.misses >= _TRIES:
            self.mark_dead(cell, DeathCause(DeathKind.FAILED_HEAL, cause))

    def gather(self, *, wait: bool | None = None) -> None:
        """Heal who waits for it; with `wait` (default: the group's), wait for everybody who can come back. Every start
        has its own deadline and budget, so this ends. Raises NoLiveCells: nobody is left who holds the run's state."""
        while True:
            self.heal_replacements()
            self.settle()
            if not self.live:
                raise NoLiveCells(f"no {self.role} cell holds the run's state any more (quorum {self.quorum_id})")
            with self.changed:
                missing = self.coming() or self.those(State.EMPTY)  # one may have come up since the heals
                if not (missing and (self.wait if wait is None else wait)):
                    return
                self.changed.wait(0.5)

    # -- the quorum --------------------------------------------------------------------------------------------------

    @property
    def quorum(self) -> dict[str, Any]:
        """As events and the control server name it."""
        return {"quorum_id": self.quorum_id, "members": [[cell.index, cell.incarnation] for cell in self.members]}

    def form_quorum(self) -> None:
        """Of the cells alive now, linked by their cross-cell groups. Raises NoLiveCells."""
        failures = 0
        while True:
            self.gather()
            with self.changed:
                live = self.live
                if not live or any(cell.ending for cell in self.cells.values()):
                    continue  # another death, which comes first
                changed = live != self.members
                if self._linked and not changed:
                    return
                self.quorum_id += changed
                self._link += 1
                self.members, self._linked = live, True
            if changed:
                self.log.append("quorum", role=self.role, **self.quorum)
            failed = self._form_link()
            if not failed:
                return
            failures += 1
            first, cause = failed[0]  # the others only followed it
            if failures >= _TRIES and all(cell.alive for cell, _ in failed):
                self.mark_dead(first, DeathCause(DeathKind.EXCEPTION, f"forming a quorum: {cause}"))

    def _form_link(self) -> list[tuple[Cell, str]]:
        """Let the members join a new cross-cell group: (cell, cause) of those that failed, the first first."""
        failed = []
        rank = {cell: rank for rank, cell in enumerate(self.members)}
        place = self.store, self._link

        def free(cell: Cell, cause: str) -> None:
            failed.append((cell, cause))
            self._abort(f"cell {cell.index}: {cause}")

        self._call(
            self.members,
            lambda cell, actor: actor.configure.remote(*place, rank[cell], len(rank)),
            self.timeouts.configure_s + self.timeouts.heartbeat_s,
            failed=free,
        )
        return failed

    def disconnect(self) -> None:
        """The cells have left their cross-cell groups: the next quorum forms them anew, whoever is in it."""
        self._linked = False

    def _abort(self, reason: str) -> None:
        """A member is dead or gave up: the others need not wait for it in a collective. Once is enough for a link."""
        with self.changed:
            if not self._linked:
                return
            self._linked = False
            members, number = self.members, self._link
        for cell in members:
            for actor in cell.actors if cell.alive else ():
                actor.abort_cross_cell.remote(reason, number)

    # -- calls -------------------------------------------------------------------------------------------------------

    def _call(
        self,
        cells: Sequence[Cell],
        call: Call,
        timeout_s: float,
        *,
        failed: Failed,
        objection: Callable[[Any], str] = lambda answer: "",
    ) -> dict[Cell, list[Any]]:
        """Let all ranks of `cells` do something at once: what each answered, or the exception it raised.

        If one fails, the other ranks of its cell get a short time to come back; a
        cell of which a rank is dead, or waits for the one that failed, is declared dead. failed(cell, cause): hears of
        the first failure in each cell, at once.
        """
        deadline = time.monotonic() + timeout_s

        def one(cell: Cell) -> list[Any]:
            calls = {rank: call(cell, actor) for rank, actor in enumerate(cell.actors)}
            causes: list[str] = []

            def first(rank: int, cause: str) -> None:
                causes.append(f"rank {rank}: {cause}" if len(cell.actors) > 1 else cause)
                failed(cell, causes[0])

            found = answers_of(calls, deadline, first, grace_s=_GRACE_S, objection=objection)
            answers = [found[rank] for rank in sorted(found)]
            deaths = [death for a in answers if isinstance(a, Exception) and (death := death_of(a))]
            if deaths:
                hangs = deaths[0].kind is DeathKind.HANG
                cause = DeathCause(DeathKind.EXCEPTION, causes[0]) if hangs else deaths[0]
                self.mark_dead(cell, cause)
            return answers

        with Threads(max(1, len(cells))) as pool:
            return dict(zip(cells, pool.map(one, cells), strict=True))

    def by_cell(
        self, cells: Sequence[Cell], call: Call, timeout_s: float, failed: Failed = lambda cell, cause: None
    ) -> tuple[dict[int, list[Any]], dict[int, Exception]]:
        """As `_call`: ({cell: answers by rank}, {cell: the first error})."""
        results, errors = {}, {}
        for cell, answers in self._call(cells, call, timeout_s, failed=failed).items():
            if raised := [answer for answer in answers if isinstance(answer, Exception)]:
                errors[cell.index] = next((e for e in raised if death_of(e) is None), raised[0])
            else:
                results[cell.index] = answers
        return results, errors

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> dict[int, list[Any]]:
        """As `by_cell`: {cell: answers by rank} of those that did not die of it. Raises what is no death: it would
        happen again on every cell."""
        results, failed = self.by_cell(cells, call, timeout_s)
        for cell in cells:
            if cell.index not in failed:
                continue
            error = failed[cell.index]
            if cell.cause and cell.cause.kind is DeathKind.EXCEPTION and death_of(error) is None:
                raise error  # the cell died of ranks that waited for the one with the error
            # where one rank of a cell dies, another may have complained while that one had answered already
            if cell.alive and (len(cell.actors) == 1 or not self.died(cell)):
                raise error
        return results

    def died(self, cell: Cell) -> bool:
        """Whether the cell is dead, after a call of it failed: its heartbeats know within `detection_s` and a turn of all
        its ranks."""
        limit = self.timeouts.detection_s + self.timeouts.heartbeat_s * len(cell.actors)
        with self.changed:
            self.changed.wait_for(lambda: not cell.alive, limit)
        self.settle()
        return not cell.alive

    def on_all(self, call: Callable[[Any], Any], timeout_s: float) -> dict[int, list[Any]]:
        """Let every live cell do something: {cell: answers by rank} of those that did not die of it, whose replacements
        heal from them. call(actor) → a remote call."""
        return self.work(self.live, lambda _, actor: call(actor), timeout_s)

    def on_one(self, call: Callable[[Any], Any], timeout_s: float) -> tuple[Cell, list[Any]]:
        """Let one live cell do it (all hold the same state); if it dies, another: (cell, answers by rank).

        Raises NoLiveCells.
        """
        while live := self.live:
            if found := self.work(live[:1], lambda _, actor: call(actor), timeout_s):
                return live[0], found[live[0].index]
        raise NoLiveCells(f"no {self.role} cell holds the run's state any more")

    # -- a step ------------------------------------------------------------------------------------------------------

    def split(self, data: Any) -> dict[int, tuple[Share, Any]]:
        """Shares of `data` for the quorum's cells: {cell: (share, its data in the object store)}. The reference travels
        in a list: so a rank fetches the data itself, and a failure to do so is its vote."""
        import ray

        shares = self._split(data, len(self.members))
        return {cell.index: (share, [ray.put(share.data)]) for cell, share in zip(self.members, shares, strict=True)}

    def on_shares(self, data: Any, call: Callable[[Any, Any], Any]) -> list[tuple[Share, list[Any]]]:
        """Let the quorum's cells compute something of their shares of `data`: (share, answers by rank) of each.
        call(actor, reference to its data) → a remote call. Split and done again if a cell dies meanwhile. Raises
        NoLiveCells."""
        self.form_quorum()
        shares = self.split(data)
        results = self.work(
            self.members, lambda cell, actor: call(actor, shares[cell.index][1]), self.timeouts.attempt_s
        )
        if len(results) < len(shares):
            return self.on_shares(data, call)
        return [(share, results[cell]) for cell, (share, _) in shares.items()]

    def train(self, steps: Sequence[Step], data: Any, work: Work) -> dict[int, list[Any]]:
        """Take the optimizer steps `steps` on `data`, by whoever is alive; returns what `work` returned, {cell: by
        rank}.

        `work` runs in `CellRank.attempt` and comes to `CellRank.commit` once a step. Where a step is discarded,
        everything is split and begun again for the cells that are left; ranks skip the steps that they have applied.

        Raises StepFailed: discarded too often, or for the same cause again and again although nobody died; NoLiveCells.
        """
        left = list(steps)
        seen: Counter[tuple[int, str]] = Counter()
        cause = ""
        for _ in range(_ATTEMPTS + len(steps)):
            self.form_quorum()
            shares = self.split(data)
            self.on_split()
            taken, answers, cause = self._attempt(left, shares, work, first=steps[0].step_index)
            del left[:taken]
            if not left:
                return answers
            self.disconnect()  # whatever failed
            kind = (self.quorum_id, re.sub(r"\d+", "#", cause))  # but for the attempt's number
            seen[kind] += 1
            if seen[kind] >= _SAME_CAUSE:
                raise StepFailed(f"{left[0]} fails whenever it is tried: {cause}")
        raise StepFailed(f"{left[0]} was discarded {_ATTEMPTS} times; last cause: {cause}")

    def _attempt(
        self, steps: Sequence[Step], shares: Mapping[int, tuple[Share, Any]], work: Work, *, first: int
    ) -> tuple[int, dict[int, list[Any]], str]:
        """(how many of `steps` count now, the answers of the cells that took them all, why the next one does not)."""
        self._attempts += 1
        members = self.members
        quorum = self.quorum_id, [cell.index for cell in members]
        running = {a: work(a, shares[cell.index][1], self._attempts) for cell in members for a in cell.actors}
        attempt = self.arbiter.begin(steps[0], *quorum)
        votes, causes = self._ask(members, None, steps[0])
        self.results = {cell.index: [vote.result for vote in found] for cell, found in votes.items()}
        finished = members
        for taken, step in enumerate(steps):
            samples = {c.index: list(shares[c.index][0].samples[step.step_index - first]) for c in members}
            for cell, trained in samples.items():
                if not causes[cell]:
                    self.log.append("trained", **attempt.to_dict(), cell=cell, samples=trained)
            if cause := self.arbiter.decide(attempt, causes):
                self._ask(members, False, None)
                return taken, {}, cause
            gradient = next((vote.gradient for vote in votes[members[0]] if vote.gradient is not None), None)
            following = steps[taken + 1] if taken + 1 < len(steps) else None
            done, attempt = attempt, self.arbiter.begin(following, *quorum) if following else attempt
            votes, causes = self._ask(members, True, following)
            finished = self._applied(done, votes, causes, last=following is None)
            extra = {} if gradient is None else {"gradient": list(gradient)}
            everything = [sample for trained in samples.values() for sample in trained]
            self.log.append("committed", **done.to_dict(), samples=everything, **extra)
        answers = self.work(finished, lambda _, actor: running[actor], self.timeouts.progress_s)
        if not answers:
            raise NoLiveCells(f"{attempt} was committed, and then every cell died")
        return len(steps), answers, ""

    def _ask(
        self, members: Sequence[Cell], commit: bool | None, step: Step | None
    ) -> tuple[dict[Cell, list[Vote]], dict[int, str]]:
        """Hand over the last decision and collect the next votes, on `step` (None: the work ends): ({cell: votes of its
        ranks that live}, {cell: why the step must not count, "" if it may}, the first to object first)."""
        position = None if step is None else step.position
        causes: dict[int, str] = {}

        def objection(vote: Vote) -> str:
            return vote.cause or ("" if vote.position == position else f"it is at step {vote.position}, not {position}")

        def failed(cell: Cell, cause: str) -> None:
            causes[cell.index] = cause
            self._abort(f"cell {cell.index}: {cause}")

        answers = self._call(
            members,
            lambda _, actor: actor.next_vote.remote(self._attempts, commit),
            self.timeouts.attempt_s,
            failed=failed,
            objection=objection,
        )
        votes = {cell: [vote for vote in found if isinstance(vote, Vote)] for cell, found in answers.items()}
        return votes, causes | {cell.index: "" for cell in members if cell.index not in causes}

    def _applied(
        self, attempt: Attempt, votes: Mapping[Cell, list[Vote]], causes: Mapping[int, str], *, last: bool
    ) -> list[Cell]:
        """The cells that have applied a committed step. One that has not is out of step for good: it is killed, and
        heals.

        last: the work is over, so that whatever it failed with is a failure to finish. Raises NoLiveCells.
        """
        finished = []
        for cell, found in votes.items():
            everywhere = len(found) == len(cell.actors) and all(
                vote.applied is not None and vote.applied >= attempt.step.position for vote in found
            )
            if everywhere and not (last and causes[cell.index]):
                self.was_useful(cell)
                finished.append(cell)
            else:
                why = causes[cell.index] or f"it has not applied {attempt.step}"
                self.mark_dead(cell, DeathCause(DeathKind.FAILED_COMMIT, why))
        if not finished:
            raise NoLiveCells(f"{attempt} was committed, but no cell could apply it: {next(iter(causes.values()))}")
        return finished
