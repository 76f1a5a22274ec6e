"""The driver of all trainer cells of one role: it splits batches and commits optimizer steps.

One attempt of `TrainGroup.train` works as follows:
    1. The live cells form a quorum, the batch is split among them, and every rank starts on its shard.
    2. After the cross-cell all-reduce of a step's gradient, each rank votes and waits (`CellRank.commit`).
       The first rank of each cell collects its cell's votes for the driver.
    3. If no rank objects or dies, the driver commits the step. It logs the decision before sending it.
    4. The next vote reports what each rank has applied. A cell that missed a committed step is killed and healed.
    5. After a discarded step, a new attempt starts from that step. If an error repeats, the shares rotate. An error
       that then stays with its cell gets that cell replaced, and one that follows the samples ends the run.

If a replacement comes up early in the first step, the driver may discard that step to share it among more cells.
"""

from __future__ import annotations

import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

from megatron_rollout.ray_utils import ray
from trainer_hooks.cells.integrity import NonFiniteGradients, diverged
from trainer_hooks.cells.membership import Membership, last_result
from trainer_hooks.cells.quorum import Arbiter, Attempt, NoLiveCells, Step, Vote
from trainer_hooks.cells.rejoin import Rejoin
from trainer_hooks.cells.stragglers import Stragglers
from trainer_hooks.cells.supervision.calls import Call as Call
from trainer_hooks.cells.supervision.calls import Failed as Failed
from trainer_hooks.cells.supervision.calls import Requests, blame, collect
from trainer_hooks.cells.supervision.fleet import Cell, State
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind

logger = logging.getLogger(__name__)


#: The maximum number of attempts at one step.
_ATTEMPTS = 30
#: Identical failures of the same quorum after which a step is not retried.
_SAME_CAUSE = 3


class StepFailed(RuntimeError):
    """A step was not committed within the allowed attempts; the message holds the last cause."""


@dataclass(frozen=True)
class Share:
    """One cell's part of a batch.

    Attributes:
        data: What the cell's ranks receive.
        samples: The IDs of the samples that it trains, one list per step.
        tokens: The total number of tokens, for straggler detection. 0 if unknown.
        stop_points: How often the cell can abandon its share while it trains on it (see `early_stop`). 0 if unknown.
    """

    data: Any
    samples: Sequence[Sequence[Any]]
    tokens: int = 0
    stop_points: int = 0


#: Starts the training call, given (actor, reference to the cell's data, attempt number).
Work = Callable[[Any, Any, int], Any]


class TrainGroup(Membership):
    """Trains one model in several cells, any of which may fail.

    Args:
        make_actors: Creates the `CellRank` actors of a cell.
        split: `split(data, cells)` returns one `Share` per cell.
        rebalance: Let measured speeds change the shares. Stragglers get smaller ones, whose relative sizes `split` gets
            as a third argument, and a batch waits for a replacement or starts over with one if it then ends sooner.
        **fleet: See `Membership`, which also describes the other arguments, and `Fleet`.

    Attributes:
        results: `Vote.result` of the last attempt's first votes, by cell and rank.
        on_split: Called before each attempt.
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
        self.results: dict[int, list[Any]] = {}
        self.on_split: Callable[[], None] = lambda: None
        self._split = split
        self._rebalance = rebalance
        self._stragglers: Stragglers[Cell] = Stragglers()
        self._rejoin = Rejoin()
        #: The start time and the shares of an attempt that may still start over with more cells.
        self._may_start_over: tuple[float, list[Share]] | None = None
        self._started_over = False
        #: Since when a batch could have used a replacement that has not come up yet.
        self._missed_since: float | None = None
        self._nonfinite: NonFiniteGradients[Cell] = NonFiniteGradients()
        self._rotation = 0
        self._attempts = 0
        self._turn = 0  # The number of questions for votes in this attempt.
        self._link_failures = 0
        #: The cells that have raised an error of their own in the last attempt, each with its cause and its samples.
        self._raised: dict[Cell, tuple[DeathCause, Sequence[Any]]] = {}
        super().__init__(role, make_actors, num_cells=num_cells, arbiter=arbiter, store=store, wait=wait, **fleet)

    def split(self, data: Any) -> dict[int, tuple[Share, Any]]:
        """Split `data` among the quorum and return {cell: (share, [object reference])}.

        The list keeps Ray from resolving the reference, so that a rank can report a failed fetch in its vote.
        """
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
        cause, self._started_over = "", False
        waited = False
        suspects: set[Cell] = set()
        replaced: set[int] = set()
        attempts = 0
        while attempts < _ATTEMPTS + len(steps):
            self.form_quorum()
            shares = self.split(data)
            if len(left) == len(steps) and not waited and (waited := self._await_replacements(shares)):
                self.form_quorum()
                shares = self.split(data)
            self.on_split()
            with self._waiting_for(self.members):
                taken, answers, cause = self._attempt(left, shares, work, first=steps[0].step_index)
            del left[:taken]
            if taken:
                seen.clear()
                suspects.clear()
            if not left:
                self._rotation = 0
                return answers
            attempts += not (self.wait and self._recently_lost())  # That wait has a limit of its own.
            self._rotation += self._nonfinite.rotate_shares
            self.disconnect()
            if self._link_failures:
                self._link_failures = self._isolate(self._link_failures, cause)
                continue
            kind = (self.quorum_id, re.sub(r"\d+", "#", cause))  # Ignore attempt numbers in the message.
            # After a death, or with rotated shares, the next attempt may still find the cell that is at fault.
            seen[kind] += all(cell.alive for cell in self.members) and not self._nonfinite.rotate_shares
            is_partial = set() < set(self._raised) < set(self.live)
            if worn := [cell for cell in self._raised if cell in suspects and cell.index not in replaced]:
                self._rotation = 0  # With `wait`, the replacement gets the share of a run without faults.
                for cell in worn:
                    replaced.add(cell.index)
                    self.mark_dead(cell, self._raised[cell][0])
            elif seen[kind] >= _SAME_CAUSE and (suspects or not is_partial):
                samples = [sample for _, own in self._raised.values() for sample in own] if suspects else []
                named = f" (the error follows the samples {', '.join(map(str, samples))})" if samples else ""
                raise StepFailed(f"{left[0]} fails whenever it is tried: {cause}{named}")
            # The first retry keeps the shares, because other ones would change the bits after a passing error.
            suspects = set(self._raised) if seen[kind] > 1 and is_partial and not worn else set()
            self._rotation += bool(suspects) and not self._nonfinite.rotate_shares  # Two moves could undo each other.
        raise StepFailed(f"{left[0]} was discarded {_ATTEMPTS} times; last cause: {cause}")

    def _attempt(
        self, steps: Sequence[Step], shares: Mapping[int, tuple[Share, Any]], work: Work, *, first: int
    ) -> tuple[int, dict[int, list[Any]], str]:
        """Run one attempt. Return (number of committed steps, results if all were committed, cause of the discard)."""
        self._attempts += 1
        self._turn = 0
        members = self.members
        quorum = self.quorum_id, [cell.index for cell in members]
        running = {a: work(a, shares[cell.index][1], self._attempts) for cell in members for a in cell.actors}
        attempt = self.arbiter.begin(steps[0], *quorum)
        whole_batch = steps[0].step_index == first
        with self._open_to_replacements([share for share, _ in shares.values()]) if whole_batch else nullcontext():
            votes, causes = self._ask(members, None, steps[0])
        self.results = {cell.index: [vote.result for vote in found] for cell, found in votes.items()}
        finished = members
        seconds = dict.fromkeys(members, 0.0)
        for taken, step in enumerate(steps):
            samples = {c.index: list(shares[c.index][0].samples[step.step_index - first]) for c in members}
            causes = self._check_integrity(step, votes, causes)
            for member, cast in votes.items():  # The others also count the time in which a peer waited for other cells.
                seconds[member] += min((vote.compute_s for vote in cast), default=0.0)
            for cell, trained in samples.items():
                if not causes[cell]:
                    self.log.append("trained", **attempt.to_dict(), cell=cell, samples=trained)
            # After any other failure, the driver aborts the links itself.
            only_links = {vote.link_failed for cast in votes.values() for vote in cast if vote.cause} == {True}
            cut = only_links and len(members) > 1 and all(cell.alive for cell in members)
            self._link_failures = self._link_failures + 1 if cut else 0
            if cause := self.arbiter.decide(attempt, causes):
                self._ask(members, False, None)
                self._kill_on_gpu_faults(votes, causes)
                self._note_errors(votes, causes, samples)
                return taken, {}, cause
            gradient = next((vote.gradient for vote in votes[members[0]] if vote.gradient is not None), None)
            following = steps[taken + 1] if taken + 1 < len(steps) else None
            done, attempt = attempt, self.arbiter.begin(following, *quorum) if following else attempt
            votes, causes = self._ask(members, True, following)
            finished = self._applied(done, votes, causes, last=following is None)
            extra: dict[str, Any] = {} if gradient is None else {"gradient": list(gradient)}
            if self.wait and self._rotation % len(members):
                extra["inexact"] = True
            everything = [sample for trained in samples.values() for sample in trained]
            self.log.append("committed", **done.to_dict(), samples=everything, **extra)
        answers = self.work(finished, lambda _, actor: running[actor], self.timeouts.progress_s, again=last_result)
        if not answers:
            raise NoLiveCells(f"{attempt} was committed, and then every cell died")
        if whole_batch:  # Otherwise the times cover only part of the shares.
            tokens = {cell: shares[cell.index][0].tokens for cell in members}
            self._rejoin.observe(sum(tokens.values()), sum(seconds.values()))
            self._report_stragglers(tokens, seconds)
        return len(steps), answers, ""

    def _await_replacements(self, shares: Mapping[int, tuple[Share, Any]]) -> bool:
        """Wait briefly for the replacements that are starting if the batch then ends sooner. Return whether it may."""
        with self.changed:
            if not self._rebalance or self._missed_since is not None:  # An earlier attempt has waited in vain.
                return False
            if coming := self.coming(soon=True):
                self._missed_since = time.monotonic()
            patience_s = self._rejoin.patience_s(
                tokens=sum(share.tokens for share, _ in shares.values()),
                cells=len(shares),
                joining=len(coming) + len(self.those(State.EMPTY)),
            )
            if patience_s:
                self.changed.wait_for(lambda: not self.coming(soon=True), patience_s)
            return bool(patience_s)

    @contextmanager
    def _open_to_replacements(self, shares: list[Share]) -> Iterator[None]:
        """Let a replacement make the running attempt start over. Once per batch bounds the cost of one that keeps dying."""
        if self._rebalance and not self._started_over:
            self._may_start_over = time.monotonic(), shares
        try:
            self._start_over_if_faster()  # One may have come up since the quorum was formed.
            yield
        finally:
            with self.changed:
                self._may_start_over = None

    def up(self, cell: Cell) -> None:
        with self.changed:
            if self._missed_since is not None:
                self._rejoin.observe_arrival(time.monotonic() - self._missed_since)
                self._missed_since = None
        self._start_over_if_faster()

    def _start_over_if_faster(self) -> None:
        with self.changed:
            # A cell that was given up will probably fail again.
            joining = [cell for cell in self.those(State.EMPTY) if not self.restarts[cell.index].retries]
            if self._may_start_over is None or not self._linked or not joining:
                return
            began, shares = self._may_start_over
            gain_s = self._rejoin.gain_s(
                tokens=sum(share.tokens for share in shares),
                cells=len(shares),
                joining=len(joining),
                elapsed_s=time.monotonic() - began,
                stop_points=min(share.stop_points for share in shares),
            )
            if gain_s:
                self._may_start_over, self._started_over = None, True
                reason = f"starting over with cell {joining[0].index}, which has come up, saves about {gain_s:.0f} s"
                logger.warning("%s: %s", self.role, reason)
                self._abort(reason)

    def _check_integrity(self, step: Step, votes: Mapping[Cell, list[Vote]], causes: dict[int, str]) -> dict[int, str]:
        """Kill cells with diverged weights or faulty GPUs, and return `causes` with the resulting objections."""
        if any([vote.position for vote in cast] != [step.position] * len(cell.actors) for cell, cast in votes.items()):
            self._nonfinite.observe((), ())  # The step is discarded anyway, so the search begins anew.
            return causes
        by_trust = sorted(votes, key=lambda cell: (any(vote.nonfinite for vote in votes[cell]), cell.ready_at))
        wrong = diverged({cell: tuple(vote.fingerprint for vote in votes[cell]) for cell in by_trust})
        deaths = dict.fromkeys(wrong, DeathCause(DeathKind.DIVERGED, f"its weights differ from the others' at {step}"))
        flagged = [cell for cell, cast in votes.items() if any(vote.nonfinite for vote in cast)]
        for cell in self._nonfinite.observe(flagged, () if wrong else votes):  # Wrong weights end any suspicion.
            ranks = [rank for rank, vote in enumerate(votes[cell]) if vote.nonfinite]
            cell.faulty_ranks = ranks or range(len(cell.actors))
            deaths[cell] = DeathCause(DeathKind.NON_FINITE, "other cells computed finite ones from the same samples")
        for cell, death in deaths.items():
            self.mark_dead(cell, death)
        suspects = [cell for cell in flagged if self._nonfinite.rotate_shares and not causes[cell.index]]
        retry = {cell.index: "a gradient is not finite" for cell in suspects}
        return causes | retry | {cell.index: str(death) for cell, death in deaths.items()}

    def _kill_on_gpu_faults(self, votes: Mapping[Cell, list[Vote]], causes: Mapping[int, str]) -> None:
        """Replace the cells that have lost their GPU, unless all have. Their processes would fail every attempt."""
        broken = [cell for cell in votes if any(one.diagnosis.needs_new_process for one in votes[cell])]
        if any(cell not in broken for cell in self.live):
            for cell in broken:
                self.mark_dead(cell, blame(DeathKind.EXCEPTION, causes[cell.index], dict(enumerate(votes[cell]))))

    def _note_errors(
        self, votes: Mapping[Cell, list[Vote]], causes: Mapping[int, str], samples: Mapping[int, Sequence[Any]]
    ) -> None:
        """Set `_raised`, unless a death explains the discarded step. Non-finite gradients spoil all votes on it."""
        is_spoiled = any(one.nonfinite for cast in votes.values() for one in cast)
        self._raised = {}
        for cell, cast in votes.items() if all(cell.alive for cell in votes) else ():
            if any(one.cause and not (one.link_failed or (is_spoiled and one.position)) for one in cast):
                death = blame(DeathKind.EXCEPTION, causes[cell.index], dict(enumerate(cast)))
                self._raised[cell] = death, samples[cell.index]

    def _report_stragglers(self, tokens: Mapping[Cell, int], seconds: Mapping[Cell, float]) -> None:
        for cell in self._stragglers.observe(tokens, seconds):
            speed, gpus = self._stragglers.speeds[cell], self.describe(cell)
            action = "It gets a smaller share of each batch" if self._rebalance else "The other cells wait for it"
            logger.warning(
                "%s cell %d (%s) is a straggler at %.0f %% of the median throughput. %s.",
                self._name, cell.index, gpus, 100 * speed, action,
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

        def request(cell: Cell) -> Requests:
            leader = cell.actors[0]
            if len(cell.actors) == 1:
                return {0: leader.next_vote.remote(self._attempts, commit, self._turn)}
            ranks = None if cell in self._relaying else cell.actors
            return {None: leader.cell_votes.remote(self._attempts, commit, position, ranks, self._turn)}

        def failed(cell: Cell, cause: str) -> None:
            causes[cell.index] = cause
            self._abort(f"cell {cell.index}: {cause}")

        answers = collect(
            members,
            request,
            self.timeouts.attempt_s,
            failed=failed,
            died=self.mark_dead,
            objection=lambda vote: vote.objection(position),
            request_rest=lambda cell: {None: cell.actors[0].remaining_votes.remote(position)},
            repeat=True,
        )
        self._turn += 1
        votes = {cell: [vote for vote in found if isinstance(vote, Vote)] for cell, found in answers.items()}
        self._relaying.update(cell for cell, cast in votes.items() if len(cast) > 1)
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
                self.mark_dead(cell, blame(DeathKind.FAILED_COMMIT, why, dict(enumerate(found))))
        if not finished:
            raise NoLiveCells(f"{attempt} was committed, but no cell could apply it: {next(iter(causes.values()))}")
        return finished
