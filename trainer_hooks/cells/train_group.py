"""The driver of all trainer cells of one role: heals, quorums and optimizer steps.

One attempt of `TrainGroup.train` works as follows:
    1. The live cells form a quorum, the batch is split among them, and every rank starts on its shard.
    2. After the cross-cell all-reduce of a step's gradient, each rank votes and waits (`CellRank.commit`).
    3. If no rank objects or dies, the driver commits the step. It logs the decision before sending it.
    4. The next vote reports what each rank has applied. A cell that missed a committed step is killed and healed.
    5. After a discarded step, a new attempt starts from that step.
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
from trainer_hooks.cells.integrity import NonFiniteGradients, diverged
from trainer_hooks.cells.quorum import Arbiter, Attempt, NoLiveCells, Step, Vote
from trainer_hooks.cells.stragglers import Stragglers

logger = logging.getLogger(__name__)


#: The maximum number of attempts at one step.
_ATTEMPTS = 30
#: Identical failures of the same quorum after which a step is not retried.
_SAME_CAUSE = 3
#: How often forming a quorum or healing a cell may fail before a cell is killed.
_TRIES = 3
#: Seconds after a rank's exception at which the unfinished ranks of its cell count as blocked.
_GRACE_S = 10.0


class StepFailed(RuntimeError):
    """A step was not committed within the allowed attempts; the message holds the last cause."""


@dataclass(frozen=True)
class Share:
    """One cell's part of a batch.

    Attributes:
        data: What the cell's ranks receive.
        samples: The IDs of the samples that it trains, one list per step.
        tokens: The total number of tokens, for straggler detection. 0 if unknown.
    """

    data: Any
    samples: Sequence[Sequence[Any]]
    tokens: int = 0


#: Starts the training call, given (actor, reference to the cell's data, attempt number).
Work = Callable[[Any, Any, int], Any]
#: Starts a remote call, given (cell, actor of one of its ranks).
Call = Callable[[Cell, Any], Any]
#: Receives the first failure in a cell and its cause.
Failed = Callable[[Cell, str], None]


class TrainGroup(Fleet):
    """Trains one model in several cells, any of which may fail.

    Args:
        make_actors: Creates the `CellRank` actors of a cell.
        split: `split(data, cells)` returns one `Share` per cell.
        store: The "host:port" of a rendezvous store outside all cells.
        wait: Wait for replacements instead of training with the surviving cells.
        rebalance: Give stragglers smaller shares. `split` then gets the relative sizes as a third argument.
        **fleet: See `Fleet`.

    Attributes:
        version: The weight version.
        members: The cells of the current quorum.
        quorum_id: Grows whenever the membership changes, also across restarts of the driver.
        results: `Vote.result` of the last attempt's first votes, by cell and rank.
        on_split: Called before each attempt.
        on_heal: Called with (cell, source) before each state transfer.
        on_up: Called when a cell has received the run's state.
        on_down: Called with (cell, reason) before a cell is killed.
        on_gone: Called with the index of a cell that was suspended or given up.
    """

    def __init__(
        self,
        role: str,
        make_actors: Callable[[int], Sequence[Any]],
        *,
        num_cells: int,
        split: Callable[..., Sequence[Share]],
        arbiter: Arbiter,
        store: str,
        wait: bool = False,
        rebalance: bool = False,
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
        self._rebalance = rebalance
        self._stragglers: Stragglers[Cell] = Stragglers()
        self._nonfinite: NonFiniteGradients[Cell] = NonFiniteGradients()
        self._rotation = 0
        self._attempts = 0
        self._link = 0  # The number of the latest cross-cell process group.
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

    @property
    def live(self) -> list[Cell]:
        """Cells that hold the run's state, by index."""
        return self.those(State.READY)

    def leaving(self, cell: Cell, why: str) -> None:
        if cell in self.members:
            self._abort(f"cell {cell.index} is dead: {why}")
        self.on_down(cell, why)

    def gone(self, index: int) -> None:
        self.on_gone(index)

    def needed_for(self, index: int) -> str:
        return "that holds the run's state" if [cell.index for cell in self.live] == [index] else ""

    def irreplaceable(self) -> Sequence[Cell]:
        live = self.live
        responsive = [cell for cell in live if cell.heartbeat is not None and cell.heartbeat.responsive]
        return () if len(responsive) > 1 else responsive or live

    def holds_state(self, cell: Cell, source: Cell | None = None, **transfer: Any) -> None:
        """Admit a cell to the next quorum. `source` is the cell that it healed from, if any."""
        if self.set_ready(cell):
            giver = None if source is None else source.index
            self._note("heal", cell, source=giver, version=self.version, start_seconds=cell.start_seconds, **transfer)
            self.on_up(cell)

    def heal_replacements(self) -> None:
        """Heal all empty cells in parallel, each from a different live cell. Call this only between steps."""
        while (waiting := self.those(State.EMPTY)) and (sources := self.live):
            sources.sort(key=lambda cell: self._served[cell.index])
            with Threads(len(waiting)) as pool:
                list(pool.map(self._heal, waiting, sources))

    def _heal(self, cell: Cell, source: Cell) -> None:
        """Transfer the state in a process group of two, so that a failure does not break the quorum."""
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

    def gather(self, *, wait: bool | None = None, soon: bool = False) -> None:
        """Heal the replacements that have started.

        Args:
            wait: Also wait for replacements that are still starting. Defaults to the group's setting.
            soon: Do not wait for cells that have no hardware.

        Raises:
            NoLiveCells: No cell holds the run's state.
        """
        while True:
            self.heal_replacements()
            self.settle()
            if not self.live:
                raise NoLiveCells(f"no {self.role} cell holds the run's state any more (quorum {self.quorum_id})")
            with self.changed:
                missing = self.coming(soon=soon) or self.those(State.EMPTY)  # One may have just started.
                if not (missing and (self.wait if wait is None else wait)):
                    return
                self.changed.wait(0.5)

    @property
    def quorum(self) -> dict[str, Any]:
        """The current quorum in the format of the event log and the control API."""
        return {"quorum_id": self.quorum_id, "members": [[cell.index, cell.incarnation] for cell in self.members]}

    def form_quorum(self) -> None:
        """Connect the live cells in cross-cell process groups. Raises NoLiveCells."""
        failures = 0
        while True:
            self.gather()
            with self.changed:
                live = self.live
                if not live or any(cell.ending for cell in self.cells.values()):
                    continue  # Handle the new death first.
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
            first, cause = failed[0]  # The later failures are consequences of the first.
            if failures >= _TRIES and all(cell.alive for cell, _ in failed):
                self.mark_dead(first, DeathCause(DeathKind.EXCEPTION, f"forming a quorum: {cause}"))

    def _form_link(self) -> list[tuple[Cell, str]]:
        """Form new cross-cell process groups. Return (cell, cause) of each failure, earliest first."""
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
        """Make the next quorum form new process groups even if its members are unchanged."""
        self._linked = False

    def _abort(self, reason: str) -> None:
        """Abort the current cross-cell process groups once, so that no rank waits for a failed member."""
        with self.changed:
            if not self._linked:
                return
            self._linked = False
            members, number = self.members, self._link
        for cell in members:
            for actor in cell.actors if cell.alive else ():
                actor.abort_cross_cell.remote(reason, number)

    def _call(
        self,
        cells: Sequence[Cell],
        call: Call,
        timeout_s: float,
        *,
        failed: Failed,
        objection: Callable[[Any], str] = lambda answer: "",
    ) -> dict[Cell, list[Any]]:
        """Run a call on all ranks of `cells` in parallel, and return each rank's result or exception.

        A cell is declared dead if one of its ranks died or stays blocked after another one failed. `failed` is
        called as soon as the first rank of a cell fails.
        """
        deadline = time.monotonic() + timeout_s

        def one(cell: Cell) -> list[Any]:
            calls = {rank: call(cell, actor) for rank, actor in enumerate(cell.actors)}
            causes: list[str] = []

            def first(rank: int, cause: str) -> None:
                causes.append(f"rank {rank}: {cause}" if len(cell.actors) > 1 else cause)
                failed(cell, causes[0])

            found = answers_of(
                calls, deadline, first, grace_s=_GRACE_S, objection=objection, strands_peers=_strands_peers
            )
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
        """Run a call on all ranks of `cells`. Return ({cell: results by rank}, {cell: first error})."""
        results, errors = {}, {}
        for cell, answers in self._call(cells, call, timeout_s, failed=failed).items():
            if raised := [answer for answer in answers if isinstance(answer, Exception)]:
                errors[cell.index] = next((e for e in raised if death_of(e) is None), raised[0])
            else:
                results[cell.index] = answers
        return results, errors

    def work(self, cells: Sequence[Cell], call: Call, timeout_s: float) -> dict[int, list[Any]]:
        """Run a call on all ranks of `cells`, and return the results of the cells that survived it.

        An error that is not a death is raised, because it would recur on every cell.
        """
        results, failed = self.by_cell(cells, call, timeout_s)
        for cell in cells:
            if cell.index not in failed:
                continue
            error = failed[cell.index]
            if cell.cause and cell.cause.kind is DeathKind.EXCEPTION and death_of(error) is None:
                raise error  # The cell was killed because its other ranks waited for this one.
            # The error may be the consequence of another rank dying after it had replied.
            if cell.alive and (len(cell.actors) == 1 or not self.died(cell)):
                raise error
        return results

    def died(self, cell: Cell) -> bool:
        """Ping every rank after a failed call, and return whether the cell is dead."""
        self.by_cell([cell], lambda _, actor: actor.beat.remote(), self.timeouts.attempt_s)
        self.settle()
        return not cell.alive

    def on_all(self, call: Callable[[Any], Any], timeout_s: float) -> dict[int, list[Any]]:
        """Run `call(actor)` on every live cell, and return the survivors' results by cell and rank."""
        return self.work(self.live, lambda _, actor: call(actor), timeout_s)

    def on_one(self, call: Callable[[Any], Any], timeout_s: float) -> tuple[Cell, list[Any]]:
        """Run `call(actor)` on one live cell, or on the next if it dies. Return (cell, results by rank).

        Raises NoLiveCells if none is left.
        """
        while live := self.live:
            if found := self.work(live[:1], lambda _, actor: call(actor), timeout_s):
                return live[0], found[live[0].index]
        raise NoLiveCells(f"no {self.role} cell holds the run's state any more")

    def split(self, data: Any) -> dict[int, tuple[Share, Any]]:
        """Split `data` among the quorum and return {cell: (share, [object reference])}.

        The list keeps Ray from resolving the reference, so that a rank can report a failed fetch in its vote.
        """
        import ray

        count = len(self.members)
        weights = self._stragglers.weights(self.members) if self._rebalance else None
        shares = list(self._split(data, count) if weights is None else self._split(data, count, weights))
        shares = shares[self._rotation % count :] + shares[: self._rotation % count]
        return {cell.index: (share, [ray.put(share.data)]) for cell, share in zip(self.members, shares, strict=True)}

    def on_shares(self, data: Any, call: Callable[[Any, Any], Any]) -> list[tuple[Share, list[Any]]]:
        """Run `call(actor, shard)` on each member's share, and return (share, results by rank) per cell.

        If a cell dies, the data is split again among the survivors. Raises NoLiveCells.
        """
        self.form_quorum()
        shares = self.split(data)
        results = self.work(
            self.members, lambda cell, actor: call(actor, shares[cell.index][1]), self.timeouts.attempt_s
        )
        if len(results) < len(shares):
            return self.on_shares(data, call)
        return [(share, results[cell]) for cell, (share, _) in shares.items()]

    def train(self, steps: Sequence[Step], data: Any, work: Work) -> dict[int, list[Any]]:
        """Take the optimizer steps `steps` on `data`, and return the results of `work` by cell and rank.

        `work` runs inside `CellRank.attempt` and calls `CellRank.commit` once per step. After a discarded step, the
        batch is split again and the ranks skip the steps that they have applied.

        Raises:
            StepFailed: A step was discarded too often, or repeatedly for the same cause without any death.
            NoLiveCells: No cell holds the run's state.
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
            if taken:
                seen.clear()
            if not left:
                self._rotation = 0
                return answers
            self._rotation += self._nonfinite.rotate_shares
            self.disconnect()
            kind = (self.quorum_id, re.sub(r"\d+", "#", cause))  # Ignore attempt numbers in the message.
            seen[kind] += 1
            if seen[kind] >= _SAME_CAUSE:
                raise StepFailed(f"{left[0]} fails whenever it is tried: {cause}")
        raise StepFailed(f"{left[0]} was discarded {_ATTEMPTS} times; last cause: {cause}")

    def _attempt(
        self, steps: Sequence[Step], shares: Mapping[int, tuple[Share, Any]], work: Work, *, first: int
    ) -> tuple[int, dict[int, list[Any]], str]:
        """Run one attempt. Return (number of committed steps, results if all were committed, cause of the discard)."""
        self._attempts += 1
        members = self.members
        quorum = self.quorum_id, [cell.index for cell in members]
        running = {a: work(a, shares[cell.index][1], self._attempts) for cell in members for a in cell.actors}
        attempt = self.arbiter.begin(steps[0], *quorum)
        votes, causes = self._ask(members, None, steps[0])
        self.results = {cell.index: [vote.result for vote in found] for cell, found in votes.items()}
        finished = members
        seconds = dict.fromkeys(members, 0.0)
        for taken, step in enumerate(steps):
            samples = {c.index: list(shares[c.index][0].samples[step.step_index - first]) for c in members}
            causes = self._check_integrity(step, votes, causes)
            for member, cast in votes.items():
                seconds[member] += max((vote.compute_s for vote in cast), default=0.0)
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
        if steps[0].step_index == first:  # Otherwise the times cover only part of the shares.
            self._report_stragglers({cell: shares[cell.index][0].tokens for cell in members}, seconds)
        return len(steps), answers, ""

    def _check_integrity(self, step: Step, votes: Mapping[Cell, list[Vote]], causes: dict[int, str]) -> dict[int, str]:
        """Kill cells with diverged weights or faulty GPUs, and return `causes` with the resulting objections."""
        if any([vote.position for vote in cast] != [step.position] * len(cell.actors) for cell, cast in votes.items()):
            return causes  # The step is discarded anyway, and the next attempt is checked.
        by_trust = sorted(votes, key=lambda cell: (any(vote.nonfinite for vote in votes[cell]), cell.ready_at))
        wrong = diverged({cell: tuple(vote.fingerprint for vote in votes[cell]) for cell in by_trust})
        deaths = dict.fromkeys(wrong, DeathCause(DeathKind.DIVERGED, f"its weights differ from the others' at {step}"))
        flagged = [cell for cell, cast in votes.items() if any(vote.nonfinite for vote in cast)]
        for cell in () if wrong else self._nonfinite.observe(flagged, votes):
            ranks = [rank for rank, vote in enumerate(votes[cell]) if vote.nonfinite]
            cell.faulty_ranks = ranks or range(len(cell.actors))
            deaths[cell] = DeathCause(DeathKind.NON_FINITE, "other cells computed finite ones from the same samples")
        for cell, death in deaths.items():
            self.mark_dead(cell, death)
        suspects = [cell for cell in flagged if self._nonfinite.rotate_shares and not causes[cell.index]]
        retry = {cell.index: "a gradient is not finite" for cell in suspects}
        return causes | retry | {cell.index: str(death) for cell, death in deaths.items()}

    def _report_stragglers(self, tokens: Mapping[Cell, int], seconds: Mapping[Cell, float]) -> None:
        for cell in self._stragglers.observe(tokens, seconds):
            speed, gpus = self._stragglers.speeds[cell], self.describe(cell)
            action = "It gets a smaller share of each batch" if self._rebalance else "The other cells wait for it"
            logger.warning(
                "%s cell %d (%s) is a straggler at %.0f %% of the median throughput. %s.",
                self.role, cell.index, gpus, 100 * speed, action,
            )  # fmt: skip
            self._note("straggler", cell, gpus=gpus, speed=speed)

    def _ask(
        self, members: Sequence[Cell], commit: bool | None, step: Step | None
    ) -> tuple[dict[Cell, list[Vote]], dict[int, str]]:
        """Send the previous decision and collect the votes on `step`, or the closing votes if it is None.

        Return the votes of the live ranks by cell, and each cell's objection or "", earliest objection first.
        """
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
        """Return the cells that applied a committed step, and kill the others. Raises NoLiveCells.

        After the `last` step, a cell whose work ended with an error is killed as well.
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


def _strands_peers(answer: Any) -> bool:
    """Return whether a rank's failure can leave the other ranks of its cell blocked in a collective.

    A rank that votes on a step has passed all collectives of its cell, and a `GroupError` concerns only other cells.
    Its peers may then be arbitrarily late, as pipeline stages are.
    """
    if isinstance(answer, Vote):
        return answer.position is None
    return not any(kind.__name__ == "GroupError" for kind in type(answer).__mro__)  # Importing it would load torch.
